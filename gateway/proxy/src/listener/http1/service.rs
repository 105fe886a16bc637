//! Between hyper and the handler: a request gets its connection's facts, an answer its pace.
//!
//! A refused tunnel closes the connection, since the guard has stopped looking at it.

use std::cell::Cell;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use http::header::{CONNECTION, UPGRADE};
use http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use hyper::service::Service;
use sluice_core::body::{Body, Overdue};
use sluice_core::context::Connection;
use tokio::sync::Notify;
use tower::ServiceExt as _;
use tower::util::{BoxCloneSyncService, Oneshot};

use super::parking::Parking;
use super::spooned::Spooned;
use crate::listener::Handler;

/// What is known of a connection of HTTP/1.1.
#[derive(Default)]
pub(super) struct Watched {
    pub(super) seen_request: AtomicBool,
    pub(super) first_request: Notify,
    /// The last request was of HTTP/1.0, which hyper goes by in what it says next.
    pub(super) is_old: AtomicBool,
}

/// hyper's view of the handler.
pub(super) struct PerConnection {
    pub(super) handler: Handler,
    pub(super) facts: Arc<Connection>,
    pub(super) watched: Arc<Watched>,
    pub(super) parking: Arc<Parking>,
    /// Of the next request.
    pub(super) is_overdue: Cell<bool>,
}

impl Service<Request<Incoming>> for PerConnection {
    type Response = Response<Spooned>;
    type Error = Infallible;
    type Future = Answering;

    fn call(&self, request: Request<Incoming>) -> Answering {
        if !self.watched.seen_request.load(Ordering::Relaxed) {
            self.watched.seen_request.store(true, Ordering::Relaxed);
            self.watched.first_request.notify_one();
        }
        let is_old = request.version() < Version::HTTP_11;
        self.watched.is_old.store(is_old, Ordering::Relaxed);
        // What comes after a request for a tunnel is looked at by nobody.
        let asks_tunnel = request.version() <= Version::HTTP_11
            && (request.headers().contains_key(UPGRADE) || request.method() == Method::CONNECT);
        let mut request = request.map(Body::from);
        request.extensions_mut().insert(Arc::clone(&self.facts));
        if self.is_overdue.take() {
            request.extensions_mut().insert(Overdue);
        }
        Answering {
            answer: self.handler.clone().oneshot(request),
            asks_tunnel,
            parking: Arc::clone(&self.parking),
        }
    }
}

type Answer =
    Oneshot<BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>, Request<Body>>;

pin_project_lite::pin_project! {
    /// A request being answered.
    pub(super) struct Answering {
        #[pin]
        answer: Answer,
        asks_tunnel: bool,
        parking: Arc<Parking>,
    }
}

impl Future for Answering {
    type Output = Result<Response<Spooned>, Infallible>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let mut answer = this.answer.poll(cx);
        if let (Poll::Ready(Ok(response)), true) = (&mut answer, *this.asks_tunnel) {
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                this.parking.grant_tunnel();
            } else {
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(CONNECTION, close);
            }
        }
        answer.map_ok(|response| {
            let parking = Arc::clone(this.parking);
            response.map(|body| Spooned { body, parking })
        })
    }
}
