//! The load balancers in front of the replicas, as an extension of a kubeconfig's cluster.

mod unverified;

use std::error::Error;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Request, Response};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sluice_core::net::http_client::{HttpClient, Limits};
use sluice_core::net::tls::{Pem, client_config};
use sluice_core::text_file;

use super::replicas::{admin_cluster, is_named};

/// A different format needs a different name.
pub(super) const EXTENSION: &str = "sluice.io/balancers/v1";

/// Outlasts HAProxy's retries. No body is read.
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(10),
    body_bytes: 0,
};

/// A site's load balancers, and how to verify a replica through them.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Balancers {
    /// Where they listen for Kubernetes clients.
    pub addresses: Vec<SocketAddr>,
    /// The CA of the replicas' serving certificate, or that certificate.
    pub certificate_authority: PathBuf,
    /// A name in that certificate.
    pub tls_server_name: String,
}

impl Balancers {
    pub(super) fn read(extension: &Value, file: &Path) -> serde_json::Result<Self> {
        let mut read = Balancers::deserialize(extension)?;
        read.certificate_authority = file.with_file_name("").join(&read.certificate_authority);
        Ok(read)
    }

    /// The text of a kubeconfig that has these balancers too. `None` if it is malformed.
    pub fn add_to(mut self, text: &str) -> Option<String> {
        let mut config: Value = serde_saphyr::from_str(text).ok()?;
        let extensions = admin_cluster(&mut config)?.entry("extensions");
        let extensions = extensions.or_insert(json!([])).as_array_mut()?;
        for old in extensions.extract_if(.., |entry| is_named(entry, EXTENSION)) {
            let old = Balancers::deserialize(old.get("extension")?).ok()?;
            self.addresses.extend(old.addresses);
        }
        // The sort is stable, so a new port replaces the old one.
        self.addresses.sort_by_key(SocketAddr::ip);
        self.addresses.dedup_by_key(|address| address.ip());
        extensions.push(json!({"name": EXTENSION, "extension": self}));
        serde_saphyr::to_string(&config).ok()
    }

    /// Whether the CA's file is absent, as in a clone of the site or beside a flattened kubeconfig.
    pub(crate) fn lacks_authority(&self) -> bool {
        matches!(self.certificate_authority.try_exists(), Ok(false))
    }

    /// Sends one anonymous request through a balancer. Without the CA, any certificate is accepted.
    pub(crate) async fn request(
        &self,
        address: &str,
        header: Option<(HeaderName, HeaderValue)>,
    ) -> Result<Response<()>, Box<dyn Error + Send + Sync>> {
        let file = &self.certificate_authority;
        let tls = if self.lacks_authority() {
            unverified::client_config()?
        } else {
            let text = text_file::read(file);
            let text = text.map_err(|error| format!("{}: {error}", file.display()))?;
            let text = text.as_bytes();
            client_config(Pem { file, text }, None)?
        };
        let client = HttpClient::https_named(tls, self.tls_server_name.clone().try_into()?, LIMITS);
        let mut request = Request::get(format!("https://{address}/version")).body(Bytes::new())?;
        request.headers_mut().extend(header);
        Ok(client.stream(request).await?.map(drop))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_read_with_paths_relative_to_its_file() {
        let stored = json!({"addresses": ["[fd00::9]:7443"], "certificate-authority": "tls/ca.crt", "tls-server-name": "a"});
        let read = Balancers::read(&stored, Path::new("site/admin.kubeconfig")).unwrap();
        assert_eq!(read.certificate_authority, Path::new("site/tls/ca.crt"));
        assert_eq!(read.addresses[0].port(), 7443);
    }
}
