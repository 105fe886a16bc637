//! Finds the address under which other machines reach this one, from the routing table. It sends
//! nothing to the addresses that it tries.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use super::Slice;
use crate::direct_api::Api;

/// The local address from which one of the apiservers at `urls` is reached. If they are all on
/// loopback, the one from which the current endpoints of the Service are reached.
pub(crate) async fn node_address(
    api: &Api,
    urls: &[impl AsRef<str> + Sync],
) -> Result<Option<IpAddr>, sluice_kube::Error> {
    for url in urls {
        if let Some(ip) = local_address(url.as_ref()).await {
            return Ok(Some(ip));
        }
    }
    let slice = Slice::read(api).await?;
    Ok(slice.listed.into_iter().find_map(source_address))
}

/// The local address from which `url` is reached, unless that is loopback.
pub(crate) async fn local_address(url: &str) -> Option<IpAddr> {
    let url: http::Uri = url.parse().ok()?;
    let host = url.host()?.trim_matches(['[', ']']);
    let remote = tokio::net::lookup_host((host, url.port_u16().unwrap_or(443))).await;
    source_address(remote.ok()?.next()?)
}

fn source_address(remote: SocketAddr) -> Option<IpAddr> {
    let any = match remote {
        SocketAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(remote).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|it| !it.is_loopback())
}
