//! Serves the probes before the rest of the admin API exists.
//!
//! An embedded metastore can take minutes to load. A restart would not help, so `/livez`
//! must pass meanwhile. Other requests wait, as they do on every listener of a starting process.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use rustls::ServerConfig;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use super::{Source, health, serve};

/// The admin listener of a process that is starting.
pub(crate) enum StartingListener {
    /// Connections wait in the backlog.
    Bound(TcpListener),
    /// This task serves the probes, and everything else once it is sent the router.
    Probing(JoinHandle<()>, watch::Sender<Option<Router>>),
}

impl StartingListener {
    /// Starts to serve the probes.
    pub(crate) fn probing(
        listener: TcpListener,
        tls: Source<Arc<ServerConfig>>,
        stop: CancellationToken,
    ) -> Self {
        let (sender, api) = watch::channel(None);
        let router = Router::new().fallback(move |request: Request| respond(api.clone(), request));
        StartingListener::Probing(tokio::spawn(serve(listener, tls, router, stop)), sender)
    }

    /// Serves the whole API, also on the connections that are open already.
    pub(crate) fn serve(
        self,
        tls: Source<Arc<ServerConfig>>,
        router: Router,
        stop: CancellationToken,
    ) -> JoinHandle<()> {
        match self {
            StartingListener::Bound(listener) => tokio::spawn(serve(listener, tls, router, stop)),
            StartingListener::Probing(task, api) => {
                api.send_replace(Some(router));
                task
            }
        }
    }
}

async fn respond(mut api: watch::Receiver<Option<Router>>, request: Request) -> Response {
    let is_starting = api.borrow().is_none();
    if is_starting && let Some(response) = health::while_starting(request.uri()) {
        return response;
    }
    let router = api
        .wait_for(Option::is_some)
        .await
        .ok()
        .and_then(|router| router.clone());
    match router {
        Some(router) => router.oneshot(request).await.into_response(),
        // The start has failed, and the process is exiting.
        None => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}
