//! TCP options for client and upstream sockets: no Nagle delay, and detection of dead peers.

use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt;
use tokio::net::TcpStream;

/// The idle time before keepalive probes. With `TCP_USER_TIMEOUT`, Linux probes until that expires.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 3;

/// `TCP_NOTSENT_LOWAT`. Without it, a client that does not read makes the kernel buffer megabytes,
/// which count as the gateway's memory. Bytes in flight are not limited, so throughput over slow
/// links is unaffected.
const UNSENT_MAX: u32 = 128 * 1024;

/// Sets the options. `unacknowledged_max` is `TCP_USER_TIMEOUT`.
///
/// A failure is only logged, because the socket still works.
pub fn tune(socket: &TcpStream, unacknowledged_max: Duration) {
    if let Err(error) = try_tune(socket, unacknowledged_max) {
        tracing::debug!(%error, "socket option not set");
    }
}

/// Disables `TCP_USER_TIMEOUT`, so that a tunnel's peer can stop reading.
///
/// Linux applies that timeout to a zero receive window even if the peer answers the probes, so a
/// paused container or pager would lose its session. Keepalive and the retransmission limit still
/// detect a dead peer.
pub fn allow_pauses(socket: &TcpStream) {
    if let Err(error) = set_unacknowledged_max(socket, Duration::ZERO) {
        tracing::debug!(%error, "socket option not set");
    }
}

/// Makes closing the socket send a reset.
///
/// A client that writes after a normal close gets "broken pipe", which makes client-go informers
/// relist. After "connection reset by peer" they resume their watch (apimachinery's
/// `IsProbableEOF`).
pub fn reset_on_close(socket: &TcpStream) {
    if let Err(error) = sockopt::set_socket_linger(socket, Some(Duration::ZERO)) {
        tracing::debug!(%error, "socket option not set");
    }
}

/// Whether the kernel still holds bytes that it has not sent. Always false after a shutdown.
/// Outside Linux, only a full send buffer counts.
#[must_use]
pub fn has_unsent(socket: &TcpStream) -> bool {
    // With a limit of one byte, only an empty socket is writable. `SIOCOUTQNSD` would need unsafe code.
    let _ = set_unsent_max(socket, 1);
    let mut sockets = [PollFd::new(socket, PollFlags::OUT)];
    let writable = poll(&mut sockets, Some(&Timespec::default()));
    let _ = set_unsent_max(socket, UNSENT_MAX);
    writable == Ok(0)
}

fn try_tune(socket: &TcpStream, unacknowledged_max: Duration) -> std::io::Result<()> {
    socket.set_nodelay(true)?;
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES)?;
    set_unsent_max(socket, UNSENT_MAX)?;
    set_unacknowledged_max(socket, unacknowledged_max)
}

#[cfg(target_os = "linux")]
fn set_unsent_max(socket: &TcpStream, bytes: u32) -> std::io::Result<()> {
    socket2::SockRef::from(socket).set_tcp_notsent_lowat(bytes)
}

#[cfg(not(target_os = "linux"))]
fn set_unsent_max(_socket: &TcpStream, _bytes: u32) -> std::io::Result<()> {
    Ok(())
}

#[cfg(target_os = "linux")]
fn set_unacknowledged_max(socket: &TcpStream, max: Duration) -> std::io::Result<()> {
    let millis = u32::try_from(max.as_millis()).unwrap_or(u32::MAX);
    Ok(sockopt::set_tcp_user_timeout(socket, millis)?)
}

#[cfg(not(target_os = "linux"))]
fn set_unacknowledged_max(_socket: &TcpStream, _max: Duration) -> std::io::Result<()> {
    Ok(())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[tokio::test]
    async fn bytes_are_unsent_until_the_peer_has_space_for_them() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        sockopt::set_socket_recv_buffer_size(&listener, 4096).unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await;
        let socket = socket.unwrap();
        let mut peer = listener.accept().unwrap().0;
        socket.writable().await.unwrap();
        assert!(!has_unsent(&socket));
        let written = socket.try_write(&vec![0; 20_000]).unwrap();
        assert!(has_unsent(&socket));
        peer.read_exact(&mut vec![0; written]).unwrap();
        assert!(!has_unsent(&socket));
    }

    #[tokio::test]
    async fn allow_pauses_keeps_keepalive_on() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await;
        let socket = socket.unwrap();
        tune(&socket, Duration::from_secs(5));
        assert_eq!(sockopt::tcp_user_timeout(&socket), Ok(5_000));
        allow_pauses(&socket);
        assert_eq!(sockopt::tcp_user_timeout(&socket), Ok(0));
        assert_eq!(sockopt::socket_keepalive(&socket), Ok(true));
        assert_eq!(sockopt::tcp_keepidle(&socket), Ok(KEEPALIVE_IDLE));
    }
}
