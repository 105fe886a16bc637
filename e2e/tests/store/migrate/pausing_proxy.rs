//! A TCP proxy that pauses after a number of response bytes, so that a test can act while a client
//! is certain to be in the middle of a read.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// A running proxy. It stops with the test's runtime.
pub(crate) struct PausingProxy {
    pub(crate) url: String,
    /// Response bytes that may pass, over all connections.
    allowed: watch::Sender<u64>,
    passed: watch::Sender<u64>,
}

impl PausingProxy {
    /// Proxies an `http://` URL, and pauses after `bytes`.
    pub(crate) async fn new(url: &str, bytes: u64) -> PausingProxy {
        let target = url.strip_prefix("http://").unwrap().to_owned();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (allowed, passed) = (watch::Sender::new(bytes), watch::Sender::new(0));
        let (may, counter) = (allowed.clone(), passed.clone());
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let server = TcpStream::connect(&target).await.unwrap();
                let (mut from_client, to_client) = client.into_split();
                let (from_server, mut to_server) = server.into_split();
                tokio::spawn(async move {
                    let _ended = tokio::io::copy(&mut from_client, &mut to_server).await;
                });
                tokio::spawn(pass(
                    from_server,
                    to_client,
                    may.subscribe(),
                    counter.clone(),
                ));
            }
        });
        PausingProxy {
            url,
            allowed,
            passed,
        }
    }

    /// Waits until the proxy has paused.
    pub(crate) async fn wait_until_paused(&self) {
        let allowed = *self.allowed.borrow();
        let mut passed = self.passed.subscribe();
        let held = passed.wait_for(|passed| *passed >= allowed);
        let limit = std::time::Duration::from_secs(60);
        tokio::time::timeout(limit, held)
            .await
            .expect("the client to read up to the pause")
            .unwrap();
    }

    /// Lets everything pass from now on.
    pub(crate) fn open(&self) {
        self.allowed.send_replace(u64::MAX);
    }
}

async fn pass(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    mut allowed: watch::Receiver<u64>,
    passed: watch::Sender<u64>,
) {
    let mut buffer = vec![0; 4096];
    while let Ok(read) = from.read(&mut buffer).await {
        let so_far = *passed.borrow();
        let may = allowed
            .wait_for(|allowed| *allowed > so_far)
            .await
            .map(drop);
        if read == 0 || may.is_err() || to.write_all(&buffer[..read]).await.is_err() {
            return;
        }
        passed.send_modify(|passed| *passed += read as u64);
    }
}
