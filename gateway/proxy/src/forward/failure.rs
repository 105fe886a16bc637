//! Why an attempt failed, and the error that the client gets if it was the last one.
//!
//! `Retry-After` is set only if the request cannot have been executed, because client-go then
//! retries any verb.

use std::time::Duration;

use http::{Method, StatusCode};
use sluice_core::context::Names;
use sluice_core::status::{Refusal, Stage};

use crate::upstream::{ConnectError, SendFailure};

/// Why an attempt got no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// No connection.
    #[error(transparent)]
    Connect(ConnectError),
    /// The connection closed before it took the request.
    #[error("the connection closed before the request was sent")]
    NeverSent,
    /// The endpoint says that it did not process the request.
    #[error("the endpoint refused the request without processing it")]
    Refused,
    /// The connection broke before the response started.
    #[error("the connection failed: {0}")]
    Broken(hyper::Error),
    /// The response has more header names than the gateway passes on.
    #[error("the response has too many headers")]
    TooManyHeaders,
    /// The response headers timed out.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The response headers of a watch timed out; a healthy apiserver sends them at once.
    #[error("the watch did not start within {0:?}")]
    WatchNotStarted(Duration),
    /// The endpoint turned unready while a read waited for it.
    #[error("the endpoint turned unready before it responded")]
    Unready,
    /// The request body is truncated or malformed.
    #[error("the request body failed")]
    BadBody,
    /// The client did not send its whole body in time.
    #[error("the request body did not arrive within {0:?}")]
    SlowBody(Duration),
    /// A retry needs the request body, which is no longer buffered.
    #[error("the request body is no longer buffered")]
    BodyNotBuffered,
}

impl From<SendFailure> for Failure {
    fn from(failure: SendFailure) -> Self {
        match failure {
            SendFailure::NeverSent => Failure::NeverSent,
            SendFailure::Refused { .. } => Failure::Refused,
            SendFailure::BodyFailed => Failure::BadBody,
            SendFailure::TooManyHeaders => Failure::TooManyHeaders,
            SendFailure::Broken(error) => Failure::Broken(error),
        }
    }
}

impl Failure {
    /// The `error.type` in traces.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Failure::Connect(_) => "connect",
            Failure::NeverSent => "never sent",
            Failure::Refused => "refused unseen",
            Failure::Broken(_) | Failure::TooManyHeaders => "broken",
            Failure::Timeout(_) | Failure::WatchNotStarted(_) => "timeout",
            Failure::Unready => "unready",
            Failure::BadBody => "bad content",
            Failure::SlowBody(_) => "slow content",
            Failure::BodyNotBuffered => "content gone",
        }
    }

    pub(super) fn log(&self, endpoint: &str, names: Names) {
        let trace_id = names.trace_id();
        tracing::debug!(request = %names.id, trace_id, endpoint, failure = %self, "attempt failed");
    }

    pub(super) fn into_refusal(self, endpoint: &str) -> Refusal {
        match self {
            Failure::Connect(error) => Refusal::unavailable(
                Stage::Forward,
                format!("no upstream can be reached: {error}"),
            ),
            Failure::NeverSent | Failure::Refused => {
                let message =
                    "every upstream is shutting down; the request was not executed, try again";
                Refusal::unavailable(Stage::Forward, message)
            }
            Failure::BodyNotBuffered => {
                let message = "the upstream closed the connection without processing the request, and the body \
                 is too large to buffer for a retry; the request was not executed, try again";
                Refusal::unavailable(Stage::Forward, message)
            }
            // The outcome is unknown, as after a timeout. Clients handle that reason, and
            // kube-apiserver never returns 502.
            Failure::Broken(_) => Refusal::new(
                Stage::Forward,
                StatusCode::GATEWAY_TIMEOUT,
                "Timeout",
                format!(
                    "the connection to upstream={endpoint} failed before it responded; the \
                     request may have been executed"
                ),
            ),
            Failure::TooManyHeaders => Refusal::new(
                Stage::Forward,
                StatusCode::BAD_GATEWAY,
                "InternalError",
                format!("the response of upstream={endpoint} has too many headers"),
            ),
            Failure::Timeout(after) => Refusal::new(
                Stage::Forward,
                StatusCode::GATEWAY_TIMEOUT,
                "Timeout",
                format!(
                    "upstream={endpoint} did not respond within {after:?}; the request may have been executed"
                ),
            ),
            Failure::WatchNotStarted(after) => Refusal::unavailable(
                Stage::Forward,
                format!("upstream={endpoint} did not start the watch within {after:?}"),
            ),
            Failure::Unready => Refusal::unavailable(
                Stage::Forward,
                format!("upstream={endpoint} turned unready before it responded"),
            ),
            Failure::BadBody => Refusal::bad_request(
                Stage::Forward,
                "request body is truncated or does not match Content-Length",
            ),
            Failure::SlowBody(after) => Refusal::new(
                Stage::Forward,
                StatusCode::REQUEST_TIMEOUT,
                "Timeout",
                format!("the request body did not arrive within {after:?}"),
            ),
        }
    }
}

pub(super) fn no_endpoint() -> Refusal {
    Refusal::unavailable(Stage::Route, "the cluster has no endpoint")
}

pub(super) fn no_path() -> Refusal {
    Refusal::bad_request(Stage::Forward, "the request has no path")
}

pub(super) fn headers_too_large(bytes: usize) -> Refusal {
    let message = format!(
        "with the caller's identity the request has {bytes} bytes of headers; an apiserver accepts 1 MiB"
    );
    crate::header_size::too_large(Stage::Forward, message)
}

pub(super) fn method_refused(method: &Method) -> Refusal {
    Refusal::new(
        Stage::Forward,
        StatusCode::METHOD_NOT_ALLOWED,
        "MethodNotAllowed",
        format!("method={method} is not forwarded"),
    )
}

pub(super) fn local_proxy() -> Refusal {
    Refusal::forbidden(
        Stage::Forward,
        "proxying to a loopback, link-local or metadata address is forbidden, unless the cluster \
         has `allowLocalProxy`",
    )
}

pub(super) fn foreign_redirect() -> Refusal {
    Refusal::new(
        Stage::Forward,
        StatusCode::BAD_GATEWAY,
        "InternalError",
        "the upstream's response would redirect the client, with its credentials, to another host",
    )
}

pub(super) fn too_many_tunnels(open: u64) -> Refusal {
    let message =
        format!("{open} tunnels to the cluster are open, as many as `tunnels.max` allows");
    Refusal::too_many_requests(Stage::Forward, message, Some(1))
}

pub(super) fn no_tunnel_sockets() -> Refusal {
    let message = "the gateway's limit of open files allows no more tunnels";
    Refusal::too_many_requests(Stage::Forward, message, Some(1))
}

pub(super) fn no_stream(is_watch: bool) -> Refusal {
    let message = "the gateway's upstream connections for watches and logs are full; if this lasts, raise its limit of open files";
    // An informer backs off by itself, but only after ten retries if it gets Retry-After.
    Refusal::too_many_requests(Stage::Forward, message, (!is_watch).then_some(1))
}
