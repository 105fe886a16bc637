//! Finds the NetworkPolicies that would cut pods off once the `kubernetes` Service lists gateways.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde_json::Value;
use sluice_core::net::Networks;
use sluice_kube::{Error, Path};

use super::service::each_object;
use crate::direct_api::{Api, items, strings, text};

const POLICIES: &str = "/apis/networking.k8s.io/v1/networkpolicies";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PolicyName {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl fmt::Display for PolicyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// The policies that allow egress to an apiserver, and not to every gateway. Each is judged alone,
/// although another one may allow the rest for the same pods.
pub(crate) async fn blocking(
    api: &Api,
    apiservers: &[SocketAddr],
    gateways: &[SocketAddr],
) -> Result<Vec<PolicyName>, Error> {
    let mut found = Vec::new();
    each_object(api, Path::fixed(POLICIES), |policy| {
        if blocks(policy, apiservers, gateways) {
            found.push(PolicyName {
                namespace: text(policy, "/metadata/namespace").to_owned(),
                name: text(policy, "/metadata/name").to_owned(),
            });
        }
    })
    .await?;
    Ok(found)
}

fn blocks(policy: &Value, apiservers: &[SocketAddr], gateways: &[SocketAddr]) -> bool {
    let rules = items(policy, "/spec/egress");
    let is_allowed = |address: &SocketAddr| rules.iter().any(|rule| allows(rule, *address));
    // Pods reach the Service in its own IP family only.
    let is_used = |gateway: &&SocketAddr| {
        let mut all = apiservers.iter();
        all.any(|apiserver| apiserver.is_ipv4() == gateway.is_ipv4())
    };
    strings(policy, "/spec/policyTypes").contains(&"Egress")
        && apiservers.iter().any(is_allowed)
        && !gateways.iter().filter(is_used).all(is_allowed)
}

/// An empty list of peers or ports allows all.
fn allows(rule: &Value, address: SocketAddr) -> bool {
    let peers = items(rule, "/to");
    let ports = items(rule, "/ports");
    (peers.is_empty() || peers.iter().any(|peer| has_host(peer, address.ip())))
        && (ports.is_empty() || ports.iter().any(|range| has_port(range, address.port())))
}

/// A selector matches pods, and so no address of a host.
fn has_host(peer: &Value, ip: IpAddr) -> bool {
    let contains = |cidr: &str| Networks::new(cidr.parse().ok()).contains(ip);
    let mut exceptions = strings(peer, "/ipBlock/except").into_iter();
    contains(text(peer, "/ipBlock/cidr")) && !exceptions.any(contains)
}

/// A named port is that of a pod.
fn has_port(range: &Value, port: u16) -> bool {
    let is_in_range = range.get("port").is_none_or(|first| {
        let last = range.get("endPort").unwrap_or(first);
        let bounds = first.as_u64().zip(last.as_u64());
        bounds.is_some_and(|(first, last)| (first..=last).contains(&u64::from(port)))
    });
    matches!(text(range, "/protocol"), "" | "TCP") && is_in_range
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_blocks_if_it_allows_an_apiserver_and_not_every_gateway() {
        let apiservers = ["10.0.0.1:6443".parse().unwrap()];
        let gateways = ["10.0.0.1:8443", "10.0.1.2:8443", "[fd00::2]:8443"];
        let gateways = gateways.map(|address| address.parse().unwrap());
        for (egress, expected) in [
            ("[{ports: [{port: 6443}]}]", true),
            ("[{ports: [{port: 6443}, {port: 8443}]}]", false),
            (
                "[{ports: [{port: 6443}, {port: 8443, protocol: UDP}]}]",
                true,
            ),
            ("[{ports: [{port: 6000, endPort: 7000}]}]", true),
            ("[{ports: [{port: 6000, endPort: 8443}]}]", false),
            (
                "[{ports: [{port: 6443}]}, {ports: [{protocol: TCP}]}]",
                false,
            ),
            ("[{ports: [{port: 6443}]}, {to: [{podSelector: {}}]}]", true),
            ("[{ports: [{port: 53}, {port: https}]}]", false),
            ("[{to: [{ipBlock: {cidr: 10.0.0.0/24}}]}]", true),
            ("[{to: [{ipBlock: {cidr: 10.0.0.0/16}}]}]", false),
            (
                "[{to: [{ipBlock: {cidr: 10.0.0.0/16, except: [10.0.1.0/24]}}]}]",
                true,
            ),
            ("[{}]", false),
            ("[]", false),
        ] {
            for (kind, expected) in [("Egress", expected), ("Ingress", false)] {
                let policy = format!("spec: {{policyTypes: [{kind}], egress: {egress}}}");
                let parsed = serde_saphyr::from_str(&policy).unwrap();
                assert_eq!(
                    blocks(&parsed, &apiservers, &gateways),
                    expected,
                    "{policy}"
                );
            }
        }
    }
}
