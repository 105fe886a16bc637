//! Finds the address under which other machines reach this one, from the routing table. It sends
//! nothing to the addresses that it tries.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// The local addresses from which the apiservers at `urls` are reached, in any IP family.
pub(super) async fn local_addresses(urls: &[impl AsRef<str> + Sync]) -> Vec<IpAddr> {
    let mut found = Vec::new();
    for url in urls {
        let remotes = lookup(url.as_ref()).await.unwrap_or_default();
        found.extend(remotes.into_iter().filter_map(source_address));
    }
    found
}

/// Whether pods could reach `ip`. An apiserver rejects a slice with some of the other addresses.
pub(super) fn is_routable(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_link_local || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}

/// The local address from which `url` is reached, unless that is loopback.
pub(crate) async fn local_address(url: &str) -> Option<IpAddr> {
    source_address(*lookup(url).await?.first()?)
}

/// The addresses that the host of `url` resolves to.
pub(crate) async fn lookup(url: &str) -> Option<Vec<SocketAddr>> {
    let url: http::Uri = url.parse().ok()?;
    let host = url.host()?.trim_matches(['[', ']']);
    let remote = tokio::net::lookup_host((host, url.port_u16().unwrap_or(443))).await;
    Some(remote.ok()?.collect())
}

/// The local address from which `remote` is reached, by the routing table. No packet is sent.
pub(crate) fn source_address(remote: SocketAddr) -> Option<IpAddr> {
    let any = match remote {
        SocketAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(remote).ok()?;
    let ip = socket.local_addr().ok()?.ip();
    // A host's own name can resolve to a loopback or link-local address.
    is_routable(ip).then_some(ip)
}
