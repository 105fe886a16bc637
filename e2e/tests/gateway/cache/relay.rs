//! A relay between one apiserver and etcd that can lose watch events, and nothing else.

use std::sync::Arc;

use bytes::Bytes;
use http::Request;
use http_body_util::BodyExt as _;
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

#[derive(Clone, Copy, Default)]
pub(super) enum Loses {
    #[default]
    Nothing,
    /// The next message that contains this text.
    Once(&'static str),
    Everything,
}

pub(super) struct Relay {
    pub(super) url: String,
    loses: Arc<Mutex<Loses>>,
    task: JoinHandle<()>,
}

impl Relay {
    pub(super) async fn start(etcd_url: &str) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let etcd = etcd_url.replace("http://", "");
        let loses = Arc::default();
        let shared = Arc::clone(&loses);
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((apiserver, _)) = listener.accept().await {
                let etcd = TcpStream::connect(&etcd).await.unwrap();
                connections.spawn(relay(apiserver, etcd, Arc::clone(&shared)));
            }
        });
        Relay { url, loses, task }
    }

    pub(super) fn set(&self, loses: Loses) {
        *self.loses.lock() = loses;
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn relay(apiserver: TcpStream, etcd: TcpStream, loses: Arc<Mutex<Loses>>) {
    apiserver.set_nodelay(true).unwrap();
    etcd.set_nodelay(true).unwrap();
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(etcd));
    let (sender, connection) = handshake.await.unwrap();
    let service = service_fn(move |request: Request<Incoming>| {
        let is_watch = request.uri().path().ends_with("/Watch");
        let response = sender.clone().send_request(request);
        let loses = Arc::clone(&loses);
        let filter = move |frame: Frame<Bytes>| {
            frame.map_data(|data| {
                if is_watch && is_lost(&loses, &data) {
                    Bytes::new()
                } else {
                    data
                }
            })
        };
        async move {
            response
                .await
                .map(|response| response.map(|body| body.map_frame(filter)))
        }
    });
    let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    // Either ends with an error when its peer is killed.
    tokio::select! {
        _ = server.serve_connection(TokioIo::new(apiserver), service) => {}
        _ = connection => {}
    }
}

/// etcd writes a small message as one frame.
fn is_lost(loses: &Mutex<Loses>, data: &[u8]) -> bool {
    let mut loses = loses.lock();
    match *loses {
        Loses::Once(text) if String::from_utf8_lossy(data).contains(text) => {
            *loses = Loses::Nothing;
            true
        }
        Loses::Everything => true,
        Loses::Nothing | Loses::Once(_) => false,
    }
}
