//! A TCP proxy on loopback that delays, pauses or freezes what it relays.
//!
//! Unlike with packet loss, the kernel still acknowledges data. Each direction of a connection
//! buffers a bounded amount, so a peer that does not read slows the other one down.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// The most that one read takes: a TLS record.
const CHUNK_BYTES: usize = 16 * 1024;
/// Reads of the server's data that may be in transit: up to 4 MiB, the window of Go's HTTP/2.
const CHUNKS_IN_TRANSIT: usize = 256;
/// How long a client may take to read up to a pause.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A running proxy. Dropping it closes its port and all of its connections.
#[derive(Debug)]
pub struct TcpProxy {
    address: SocketAddr,
    faults: watch::Sender<Faults>,
    frozen: CancellationToken,
    _accepting: AbortOnDropHandle<()>,
}

#[derive(Debug, Default)]
struct Faults {
    connection_delay: Duration,
    server_delay: Duration,
    /// The server's bytes that may still pass, over all connections. `None` is no limit.
    bytes_until_pause: Option<usize>,
}

impl TcpProxy {
    /// Starts relaying to a port of 127.0.0.1.
    pub fn to(port: u16) -> TcpProxy {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        listener.set_nonblocking(true).expect("a socket option");
        let listener = TcpListener::from_std(listener).expect("a runtime");
        let address = listener.local_addr().expect("a bound socket");
        let faults = watch::Sender::new(Faults::default());
        let frozen = CancellationToken::new();
        let accepting = tokio::spawn(accept(listener, port, faults.clone(), frozen.clone()));
        TcpProxy {
            address,
            faults,
            frozen,
            _accepting: AbortOnDropHandle::new(accepting),
        }
    }

    /// Starts relaying to `http://127.0.0.1:PORT`.
    pub fn to_url(url: &str) -> TcpProxy {
        let port = url.strip_prefix("http://127.0.0.1:");
        let port = port.and_then(|port| port.parse().ok());
        TcpProxy::to(port.unwrap_or_else(|| panic!("{url} is not http://127.0.0.1:PORT")))
    }

    /// The proxy's port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.address.port()
    }

    /// The proxy's `http://` URL.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Delivers what the server sends from now on `delay` later, on all connections. As on a long
    /// link, the delays of consecutive writes overlap.
    pub fn delay_server_data(&self, delay: Duration) {
        self.faults
            .send_modify(|faults| faults.server_delay = delay);
    }

    /// Makes each new connection wait before it is relayed, which slows its TLS handshake down.
    pub fn delay_new_connections(&self, delay: Duration) {
        self.faults
            .send_modify(|faults| faults.connection_delay = delay);
    }

    /// Holds the server's data back after `bytes` more, counted over all connections.
    pub fn pause_after(&self, bytes: usize) {
        self.faults
            .send_modify(|faults| faults.bytes_until_pause = Some(bytes));
    }

    /// Waits until the bytes of [`TcpProxy::pause_after`] have passed.
    pub async fn wait_until_paused(&self) {
        let mut faults = self.faults.subscribe();
        let paused = faults.wait_for(|faults| faults.bytes_until_pause == Some(0));
        let has_paused = timeout(PAUSE_TIMEOUT, paused).await.is_ok();
        assert!(has_paused, "the client did not read up to the pause");
    }

    /// Ends a pause.
    pub fn resume(&self) {
        self.faults
            .send_modify(|faults| faults.bytes_until_pause = None);
    }

    /// Stops relaying for good, but closes no socket, so that each side sees a silent peer.
    pub fn freeze(&self) {
        self.frozen.cancel();
    }
}

async fn accept(
    listener: TcpListener,
    port: u16,
    faults: watch::Sender<Faults>,
    frozen: CancellationToken,
) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        let faults = faults.clone();
        let frozen = frozen.clone();
        connections.spawn(async move {
            // Outlives the select, so that a frozen connection keeps its sockets.
            let mut relaying = std::pin::pin!(relay(client, port, &faults));
            tokio::select! {
                biased; // nothing passes after a freeze
                () = frozen.cancelled() => std::future::pending().await,
                result = &mut relaying => result,
            }
        });
    }
}

async fn relay(mut client: TcpStream, port: u16, faults: &watch::Sender<Faults>) -> io::Result<()> {
    let delay = faults.borrow().connection_delay;
    sleep(delay).await;
    let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, to_client) = client.split();
    let (from_server, mut to_server) = server.split();
    let (sender, receiver) = mpsc::channel(CHUNKS_IN_TRANSIT);
    let upload = async {
        // If the server has gone, its last data must still reach the client.
        let _ended = tokio::io::copy(&mut from_client, &mut to_server).await;
        let _closed = to_server.shutdown().await;
        Ok(())
    };
    tokio::try_join!(
        upload,
        receive(from_server, sender, faults),
        deliver(receiver, to_client, faults)
    )?;
    Ok(())
}

/// Queues the server's data, each chunk with the time at which it is due.
async fn receive(
    mut server: ReadHalf<'_>,
    in_transit: mpsc::Sender<(Instant, Bytes)>,
    faults: &watch::Sender<Faults>,
) -> io::Result<()> {
    loop {
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        let Ok(1..) = server.read_buf(&mut chunk).await else {
            return Ok(());
        };
        let due = Instant::now() + faults.borrow().server_delay;
        let sent = in_transit.send((due, chunk.freeze())).await;
        sent.map_err(io::Error::other)?;
    }
}

async fn deliver(
    mut in_transit: mpsc::Receiver<(Instant, Bytes)>,
    mut client: WriteHalf<'_>,
    faults: &watch::Sender<Faults>,
) -> io::Result<()> {
    let mut changes = faults.subscribe();
    while let Some((due, mut chunk)) = in_transit.recv().await {
        // Even an elapsed timer waits for the next millisecond.
        if due > Instant::now() {
            sleep_until(due).await;
        }
        while !chunk.is_empty() {
            let open = changes.wait_for(|faults| faults.bytes_until_pause != Some(0));
            open.await.map_err(io::Error::other)?;
            let mut allowed = chunk.len();
            faults.send_modify(|faults| {
                if let Some(left) = &mut faults.bytes_until_pause {
                    allowed = allowed.min(*left);
                    *left -= allowed;
                }
            });
            client.write_all(&chunk.split_to(allowed)).await?;
        }
    }
    client.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY: Duration = Duration::from_millis(50);

    async fn proxied() -> (TcpProxy, TcpListener) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        (TcpProxy::to(port), listener)
    }

    async fn connect(proxy: &TcpProxy, listener: &TcpListener) -> (TcpStream, TcpStream) {
        let client = TcpStream::connect(proxy.address).await.unwrap();
        (client, listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn delays_apply_to_new_connections_and_to_the_data_of_open_ones() {
        let (proxy, listener) = proxied().await;
        proxy.delay_new_connections(DELAY);
        let start = Instant::now();
        let (mut client, mut server) = connect(&proxy, &listener).await;
        assert!(start.elapsed() >= DELAY);

        proxy.delay_server_data(DELAY);
        let start = Instant::now();
        server.write_u8(7).await.unwrap();
        drop(server);
        assert_eq!(client.read_u8().await.unwrap(), 7);
        assert!(start.elapsed() >= DELAY);
    }

    #[tokio::test]
    async fn a_pause_splits_a_write_and_a_freeze_lasts_until_the_drop() {
        let (proxy, listener) = proxied().await;
        let (mut client, mut server) = connect(&proxy, &listener).await;
        proxy.pause_after(1);
        server.write_all(&[1, 2]).await.unwrap();
        proxy.wait_until_paused().await;
        assert_eq!(client.read_u8().await.unwrap(), 1);
        assert!(timeout(DELAY, client.read_u8()).await.is_err());
        proxy.resume();
        assert_eq!(client.read_u8().await.unwrap(), 2);

        proxy.freeze();
        server.write_u8(3).await.unwrap();
        assert!(timeout(DELAY, client.read_u8()).await.is_err());
        drop(proxy);
        assert!(client.read_u8().await.is_err());
    }
}
