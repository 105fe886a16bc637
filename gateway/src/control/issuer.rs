//! Fetches the keys that tokens are judged by: from a cluster, or from an issuer by discovery.
//!
//! One short HTTPS exchange a document, bounded in time and size, without following redirects: an
//! answer from elsewhere would decide who may come in. The caller bounds how often.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode, Uri, header};
use serde::Deserialize;
use sluice_core::net::http_client::{HttpClient, Limits};
use sluice_core::net::tls::{self, Pem};
use sluice_policy::authn::jwt::{KeySource, KeysFuture, KeysOutage};
use sluice_proxy::upstream::{CallOptions, Cluster};

#[cfg(test)]
mod tests;

/// The largest document read: key sets have a few KiB.
const DOCUMENT_MAX: usize = 256 * 1024;

const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(5),
    body_bytes: DOCUMENT_MAX,
};

/// kube-apiserver serves its key set only as the second type.
const ACCEPTED: &str = "application/json, application/jwk-set+json";

const CLUSTER_KEYS: &str = "/openid/v1/jwks";
const DISCOVERY: &str = "/.well-known/openid-configuration";

/// The keys of a cluster's service accounts, read with the gateway's own credential.
pub(super) struct ClusterKeys(pub(super) Arc<Cluster>);

impl KeySource for ClusterKeys {
    fn fetch(&self) -> KeysFuture<'_> {
        Box::pin(async {
            let options = CallOptions {
                answer_max: DOCUMENT_MAX,
                ..CallOptions::default()
            };
            match self.0.read(CLUSTER_KEYS, options).await {
                Ok((status, keys)) if status.is_success() => Ok(keys),
                Ok((status, _)) => Err(KeysOutage(format!("{CLUSTER_KEYS} returned {status}"))),
                Err(error) => Err(KeysOutage(error.to_string())),
            }
        })
    }
}

/// Why an issuer cannot be asked.
#[derive(Debug, thiserror::Error)]
pub enum DiscoveryFault {
    /// Its name is no URL.
    #[error("it is not an https URL; write one, or give its keys in a file")]
    Url,
    /// The authorities of its certificate.
    #[error("its caFile contains no usable certificates: {0}")]
    Authorities(String),
}

/// The keys of an issuer that says where they are.
pub(super) struct DiscoveredKeys {
    issuer: String,
    document: Uri,
    client: HttpClient,
}

#[derive(Deserialize)]
struct Document {
    issuer: String,
    jwks_uri: String,
}

type Fetched = Result<Bytes, Box<dyn std::error::Error + Send + Sync>>;

impl DiscoveredKeys {
    /// Asks `issuer`, whose certificate has to be of one of the CAs in `ca`.
    pub(super) fn new(issuer: &str, ca: Pem<'_>) -> Result<Self, DiscoveryFault> {
        let document = format!("{}{DISCOVERY}", issuer.trim_end_matches('/'));
        let document = https(&document).ok_or(DiscoveryFault::Url)?;
        let tls = tls::client_config(ca, None)
            .map_err(|error| DiscoveryFault::Authorities(error.to_string()))?;
        Ok(DiscoveredKeys {
            issuer: issuer.to_owned(),
            document,
            client: HttpClient::https(tls, LIMITS),
        })
    }

    async fn fetch_all(&self) -> Result<Bytes, KeysOutage> {
        let outage = |uri: &Uri, why: String| KeysOutage(format!("{uri}: {why}"));
        let text = self.get(&self.document).await;
        let text = text.map_err(|error| outage(&self.document, error.to_string()))?;
        let document: Document = serde_json::from_slice(&text)
            .map_err(|error| outage(&self.document, error.to_string()))?;
        // Else one issuer's server could speak for another's tokens.
        if document.issuer != self.issuer {
            let why = format!("the discovery document is for issuer {:?}", document.issuer);
            return Err(outage(&self.document, why));
        }
        let Some(keys) = https(&document.jwks_uri) else {
            let why = format!("jwks_uri {:?} is not an https URL", document.jwks_uri);
            return Err(outage(&self.document, why));
        };
        let text = self.get(&keys).await;
        text.map_err(|error| outage(&keys, error.to_string()))
    }

    async fn get(&self, uri: &Uri) -> Fetched {
        let request = Request::get(uri).header(header::ACCEPT, ACCEPTED);
        let response = self.client.send(request.body(Bytes::new())?).await?;
        match response.status() {
            StatusCode::OK => Ok(response.into_body()),
            status => Err(format!("it returned {status}").into()),
        }
    }
}

impl KeySource for DiscoveredKeys {
    fn fetch(&self) -> KeysFuture<'_> {
        Box::pin(self.fetch_all())
    }
}

fn https(text: &str) -> Option<Uri> {
    let uri: Uri = text.parse().ok()?;
    let is_https = uri.scheme_str() == Some("https") && uri.host().is_some();
    is_https.then_some(uri)
}
