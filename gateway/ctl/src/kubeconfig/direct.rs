//! Reads what the first `sluice init` has recorded in a site's `direct.kubeconfig`.

use std::path::Path;

use serde_json::Value;
use sluice_config::EndpointUrl;
use sluice_core::text_file;
use sluice_kube::fields::{items, text};

/// The apiservers of a site's cluster, and the load balancer in front of them.
#[derive(Default)]
pub struct RecordedApiservers {
    /// Their own addresses.
    pub urls: Vec<EndpointUrl>,
    /// As kubeadm has it. It is recorded only if the gateways can go behind it.
    pub control_plane_endpoint: Option<String>,
}

impl RecordedApiservers {
    /// The file's name.
    pub const FILE: &str = "direct.kubeconfig";

    /// The extension of its clusters. A different format needs a different name.
    pub const EXTENSION: &str = "sluice.io/swap/v1";

    /// Empty if the site has no such file, or it is malformed.
    #[must_use]
    pub fn read(site: &Path) -> Self {
        let file = text_file::read(site.join(Self::FILE)).unwrap_or_default();
        Self::of(&serde_saphyr::from_str(&file).unwrap_or_default())
    }

    fn of(config: &Value) -> Self {
        let clusters = items(config, "/clusters").iter();
        let servers = clusters.map(|entry| text(entry, "/cluster/server"));
        let mut extensions = items(config, "/clusters/0/cluster/extensions").iter();
        let extension = extensions.find(|entry| text(entry, "/name") == Self::EXTENSION);
        RecordedApiservers {
            urls: servers.filter_map(|url| url.parse().ok()).collect(),
            control_plane_endpoint: extension
                .map(|entry| text(entry, "/extension/controlPlaneEndpoint").to_owned()),
        }
    }

    /// Without a port of its own, kubeadm gives the endpoint that of the apiservers.
    pub(crate) fn control_plane_url(&self) -> Option<EndpointUrl> {
        let written = self.control_plane_endpoint.as_deref()?;
        let port = self.urls.first()?.port();
        let url = if written.parse::<std::net::Ipv6Addr>().is_ok() {
            format!("https://[{written}]:{port}")
        } else if written.contains(':') {
            format!("https://{written}")
        } else {
            format!("https://{written}:{port}")
        };
        url.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn version_1_gives_an_endpoint_without_a_port_that_of_the_apiservers() {
        for (written, host, port) in [
            ("lb", "lb", 6443),
            ("lb:443", "lb", 443),
            ("fd00::9", "fd00::9", 6443),
            ("[fd00::9]:1", "fd00::9", 1),
        ] {
            let extension = json!({"name": "sluice.io/swap/v1", "extension": {"controlPlaneEndpoint": written}});
            let cluster = json!({"server": "https://10.0.0.1:6443", "extensions": [extension]});
            let recorded = RecordedApiservers::of(&json!({"clusters": [{"cluster": cluster}]}));
            let url = recorded.control_plane_url().unwrap();
            assert_eq!((url.host(), url.port()), (host, port));
        }
    }
}
