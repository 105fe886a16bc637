//! TCP options of both sides of the gateway: small writes leave at once, and a peer that is gone
//! without a word is noticed by the kernel, too.

use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;

/// A silent peer is asked after this long; HTTP/2 pings ask sooner, tunnels have only this.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 3;

/// Bytes that wait in the kernel for their turn to be sent. What was sent and is not acknowledged
/// comes on top, so that a long way takes no less; a client that does not read would else have the
/// kernel grow its buffer to megabytes, which count as memory of the gateway's.
const UNSENT_MAX: u32 = 128 * 1024;

/// Sets the options. `unacknowledged_max` is how long sent bytes may stay unacknowledged.
///
/// A socket that refuses an option still carries bytes, so that is logged and no error.
pub fn tune(socket: &TcpStream, unacknowledged_max: Duration) {
    if let Err(error) = try_tune(socket, unacknowledged_max) {
        tracing::debug!(%error, "socket option not set");
    }
}

/// Lets the peer of a tunnel take its time.
///
/// Linux counts a window that stays shut as bytes that are not acknowledged, though the peer answers
/// each probe of it: a container or a pager that pauses would end its session. A peer that is gone is
/// then found by keepalive, or, with bytes on their way, when the kernel stops sending them again.
pub fn allow_pauses(socket: &TcpStream) {
    if let Err(error) = set_unacknowledged_max(socket, Duration::ZERO) {
        tracing::debug!(%error, "socket option not set");
    }
}

/// Has the close of a connection that is given up be a reset.
///
/// A client that writes behind an orderly close meets "broken pipe", for which client-go's informers
/// list again; after "connection reset by peer" they go on (apimachinery's `IsProbableEOF`).
pub fn reset_on_close(socket: &TcpStream) {
    if let Err(error) = sockopt::set_socket_linger(socket, Some(Duration::ZERO)) {
        tracing::debug!(%error, "socket option not set");
    }
}

fn try_tune(socket: &TcpStream, unacknowledged_max: Duration) -> std::io::Result<()> {
    socket.set_nodelay(true)?;
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES)?;
    set_unsent_max(socket)?;
    set_unacknowledged_max(socket, unacknowledged_max)
}

#[cfg(any(target_os = "linux", target_os = "macos"))]
fn set_unsent_max(socket: &TcpStream) -> std::io::Result<()> {
    socket2::SockRef::from(socket).set_tcp_notsent_lowat(UNSENT_MAX)
}

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
fn set_unsent_max(_socket: &TcpStream) -> std::io::Result<()> {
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
    use super::*;

    #[tokio::test]
    async fn who_may_pause_is_still_asked_whether_it_is_there() {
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
