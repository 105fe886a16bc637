//! Endpoints that are this gateway itself, as far as their address says so.
//!
//! Told by a start, a reload and `sluice check`, and no fault: other endpoints may serve, and a request
//! that comes back is refused anyway. No name is resolved.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use sluice_config::{EndpointUrl, GatewayConfig, RuleSet};

/// A sentence for each endpoint at the gateway's own address.
#[must_use]
pub fn looping(process: &GatewayConfig, rules: &RuleSet) -> Vec<String> {
    let own = process.listen.address.get();
    let mut found = Vec::new();
    for cluster in &rules.clusters {
        let name = &*cluster.metadata.name;
        let urls = cluster.spec.endpoints.iter().map(|it| &*it.url);
        found.extend(urls.filter(|url| leads_to(url, own)).map(|url| {
            format!("endpoint {url} of cluster {name} is this gateway itself; name an apiserver")
        }));
    }
    found
}

fn leads_to(url: &EndpointUrl, own: SocketAddr) -> bool {
    let address = match url.host() {
        "localhost" => Ok(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        host => host.parse(),
    };
    let is_own = |it: IpAddr| it == own.ip() || (own.ip().is_unspecified() && it.is_loopback());
    url.port() == own.port() && address.is_ok_and(is_own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_at_the_gateways_own_address_is_detected() {
        for (url, own, expected) in [
            ("https://10.0.0.1:6443", "10.0.0.1:6443", true),
            ("https://localhost:6443", "0.0.0.0:6443", true),
            ("https://[::1]", "[::]:443", true),
            ("https://127.0.0.1:6443", "10.0.0.1:6443", false),
            ("https://127.0.0.1:6444", "0.0.0.0:6443", false),
            ("https://10.0.0.2:6443", "0.0.0.0:6443", false),
        ] {
            let leads = leads_to(&url.parse().unwrap(), own.parse().unwrap());
            assert_eq!(leads, expected, "{url} and {own}");
        }
    }
}
