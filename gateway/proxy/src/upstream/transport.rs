//! Runs the Kubernetes client on the endpoint pools, with the gateway's own credential.
//!
//! The pools carry only reads and reviews, which are safe to retry. Writes use a
//! [`Direct`](super::Direct) connection.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use sluice_core::body::{Body, BodyError};
use sluice_kube::{Error, ResponseFuture, SendOptions, Transport};

use super::call::{BodyMode, Call, CallError, Opened};
use super::cluster::Cluster;
use super::endpoint::Endpoint;
use super::unserved::is_unserved;

/// In a response's extensions: the endpoint that sent it.
#[derive(Clone)]
pub(super) struct ServedBy(pub(super) Arc<Endpoint>);

/// One endpoint of a cluster as a [`Transport`], without retries.
#[derive(Clone, Copy)]
pub struct AtEndpoint<'a> {
    cluster: &'a Cluster,
    endpoint: &'a str,
}

impl Cluster {
    /// A transport to the endpoint with this URL. The cluster itself is a transport to any endpoint.
    #[must_use]
    pub fn at<'a>(&'a self, endpoint: &'a str) -> AtEndpoint<'a> {
        AtEndpoint {
            cluster: self,
            endpoint,
        }
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Timeout(timeout) => Error::Timeout(timeout),
            other => Error::Unreachable(other.to_string()),
        }
    }
}

impl Transport for Cluster {
    fn request(&self, request: Request<Bytes>, options: SendOptions) -> ResponseFuture<'_> {
        Box::pin(async move {
            let is_read = request.method() == Method::GET;
            // An attempt includes its body, so a response that breaks off is retried too.
            let mode = options.body_bytes_max.map(BodyMode::Buffered);
            let call = call(request, options, mode.unwrap_or(BodyMode::Streamed))?;
            let mut opened = self.send_call(options.timeout, &call).await?;
            let Some(limit) = options.body_bytes_max else {
                return Ok(streamed(opened, options));
            };
            if is_read && is_unserved(&opened) {
                opened = Box::pin(self.read_elsewhere(&call, opened)).await?;
            }
            let body = match opened.body.collect_up_to(limit).await {
                Ok(body) => body,
                Err(_) if !opened.status.is_success() => Bytes::new(),
                Err(BodyError::Cut(_)) => return Err(Error::TooLarge { limit }),
                Err(error) => return Err(Error::Unreachable(error.to_string())),
            };
            let mut response = Response::new(Body::from(body));
            *response.status_mut() = opened.status;
            *response.headers_mut() = opened.headers;
            Ok(response)
        })
    }
}

impl Transport for AtEndpoint<'_> {
    fn request(&self, request: Request<Bytes>, options: SendOptions) -> ResponseFuture<'_> {
        Box::pin(async move {
            let call = call(request, options, BodyMode::Streamed)?;
            let opened = self.cluster.call_at(self.endpoint, &call, options.timeout);
            Ok(streamed(opened.await?, options))
        })
    }
}

fn call(request: Request<Bytes>, options: SendOptions, mode: BodyMode) -> Result<Call, Error> {
    if options.is_repeatable {
        Ok(Call::of_request(request, mode))
    } else {
        Err(Error::InvalidRequest("a write needs a direct connection"))
    }
}

/// The response counts as load of its endpoint until its body is dropped.
fn streamed(mut opened: Opened, options: SendOptions) -> Response<Body> {
    // Only a watch ends with a retired connection. A list would have to start again.
    if options.body_bytes_max.is_none() {
        let retired = Box::pin(opened.lease.retired().cancelled_owned());
        let frames = BodyStream::new(opened.body).take_until(retired);
        opened.body = Body::boxed(StreamBody::new(frames));
    }
    let served_by = ServedBy(Arc::clone(&opened.ticket.endpoint));
    let held = (opened.ticket, opened.lease);
    let body = opened.body.map_frame(move |frame| {
        let _held = &held;
        frame
    });
    let mut response = Response::new(Body::boxed(body));
    *response.status_mut() = opened.status;
    *response.headers_mut() = opened.headers;
    response.extensions_mut().insert(served_by);
    response
}
