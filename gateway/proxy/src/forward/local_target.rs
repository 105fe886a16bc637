//! Detects `proxy` targets that name the apiserver's own host, its link or a cloud metadata
//! service.
//!
//! Only the name is checked, because no objects are known here. An object with another name and
//! such an address in its status passes; the apiserver or a rule on `*/proxy` has to reject it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Metadata services that are not link-local: Alibaba Cloud's, and that of AWS over IPv6.
const METADATA: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
];

/// Checked for nodes only: node names are host names, while a pod may have any name.
const HOSTS: [&str; 2] = ["localhost", "metadata.google.internal"];

/// Whether `[scheme:]name[:port]` names such a target.
pub(super) fn is_named(resource: &str, target: &str) -> bool {
    let rest = match target.split_once(':') {
        Some(("http" | "https" | "", rest)) => rest,
        _ => target,
    };
    // An IPv6 address makes the colons ambiguous, so every reading is checked.
    let readings = [target, without_port(target), rest, without_port(rest)];
    readings.into_iter().any(|name| {
        let name = name.trim_matches(['[', ']', '.']);
        let is_host = HOSTS.iter().any(|host| name.eq_ignore_ascii_case(host));
        (is_host && resource == "nodes") || name.parse().is_ok_and(is_local)
    })
}

fn without_port(name: &str) -> &str {
    name.rsplit_once(':').map_or(name, |(host, _)| host)
}

fn is_local(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_on_link = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    is_on_link || address.is_loopback() || address.is_unspecified() || METADATA.contains(&address)
}
