//! Responds to plain HTTP on the TLS port as a kube-apiserver does. Some load balancers expect that
//! response in their health check.

use std::io;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use super::linger::Linger;

/// The size of a TLS record header, by which Go's server recognizes a request.
pub(super) const PREFIX_BYTES: usize = 5;

const PREFIXES: [&[u8; PREFIX_BYTES]; 5] = [b"GET /", b"HEAD ", b"POST ", b"PUT /", b"OPTIO"];

const RESPONSE: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

/// How long the client gets to read the response: several round trips on any network.
const LINGER: Duration = Duration::from_secs(1);

pub(super) fn is_request(prefix: &[u8; PREFIX_BYTES]) -> bool {
    PREFIXES.contains(&prefix)
}

/// The response fits into the empty buffer of any socket, so the write does not wait.
pub(super) async fn reject(mut tcp: TcpStream) -> io::Result<()> {
    tcp.write_all(RESPONSE).await?;
    tcp.shutdown().await?;
    let mut linger = Linger::new(LINGER);
    std::future::poll_fn(|cx| linger.poll(&mut tcp, cx)).await;
    Ok(())
}
