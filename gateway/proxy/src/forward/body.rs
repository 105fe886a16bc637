//! Streams an upstream response body to the client.
//!
//! Frames pass at the client's pace. A broken body is reset, so that half a list cannot look
//! complete. A watch ends cleanly between two events when it breaks, is drained or is rebalanced,
//! so that its client resumes from the last resource version.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::HeaderMap;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use http::response::Parts;
use http_body::{Body as HttpBody, Frame, SizeHint};
use hyper::body::Incoming;
use sluice_core::body::{Body, BodyError};
use sluice_core::context::Names;
use sluice_core::cost::{ListCost, Price};
use sluice_core::runtime::clock;
use sluice_kube::Encoding;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::attribution;
use super::body_timeout::BodyTimeout;
use super::framing::Framer;
use super::inflate::Inflater;
use super::min_watch_duration::MinWatchDuration;
use super::prefetch::UpstreamBody;
use super::shape::Shape;
use super::watch_stream::{Interruption, WatchStream};
use crate::gzip::CompressWatch;
use crate::upstream::{AttemptOutcome, Lease, PoolKind, Ticket, View, WatchHandle};

/// The upstream resources that a response occupies; released on drop.
pub(super) struct InFlight {
    view: Arc<View>,
    ticket: Ticket,
    /// `None` for upgrades, whose connections are not pooled.
    lease: Option<Lease>,
    pool_kind: PoolKind,
    /// The apiserver itself writes the response, so a stall counts against it.
    is_own: bool,
    size: Option<Size>,
    names: Names,
}

/// Counts the bytes of a list, for the cost estimate.
pub(super) struct Size {
    pub(super) list: ListCost,
    pub(super) price: Price,
    pub(super) bytes: u64,
}

impl InFlight {
    pub(super) fn new(
        view: &Arc<View>,
        ticket: Ticket,
        lease: Lease,
        shape: &Shape,
        size: Option<Size>,
        names: Names,
    ) -> Self {
        InFlight {
            view: Arc::clone(view),
            ticket,
            lease: Some(lease),
            pool_kind: shape.pool_kind(),
            is_own: shape.is_own,
            size,
            names,
        }
    }

    pub(super) fn authority(&self) -> &http::uri::Authority {
        &self.ticket.endpoint.address.authority
    }

    /// The response is complete.
    fn finish(self) {
        if let Some(size) = &self.size {
            size.list
                .record(size.price.uncompressed(size.bytes), clock::now());
        }
    }

    fn count(&mut self, frame: &Frame<Bytes>) {
        if let (Some(size), Some(data)) = (&mut self.size, frame.data_ref()) {
            size.bytes += data.len() as u64;
        }
    }

    pub(super) fn without_lease(view: &Arc<View>, ticket: Ticket, names: Names) -> Self {
        InFlight {
            view: Arc::clone(view),
            ticket,
            lease: None,
            pool_kind: PoolKind::Proxied,
            is_own: false,
            size: None,
            names,
        }
    }

    fn observe_body_error(&self, error: &hyper::Error) {
        let endpoint = &self.ticket.endpoint;
        let request = self.names.id;
        let trace_id = self.names.trace_id();
        tracing::debug!(%request, trace_id, endpoint = &*endpoint.id, %error, "response body failed");
        endpoint.observe(
            attribution::of_body_error(self.pool_kind, error),
            &self.view.spec,
            clock::now(),
        );
    }
}

/// The body of any response other than a watch.
pub(super) fn plain(upstream: UpstreamBody, mut in_flight: InFlight, timeout: BodyTimeout) -> Body {
    if let Some(size) = &mut in_flight.size {
        size.bytes = upstream.prefetched.bytes() as u64;
    }
    let mut plain = Plain {
        upstream,
        in_flight: Some(in_flight),
        timeout,
    };
    if plain.upstream.is_finished() {
        plain.finish(); // fully prefetched, so the endpoint is free
    }
    if plain.upstream.is_drained() {
        return Body::Empty;
    }
    Body::boxed(plain)
}

/// The body of a watch. One in gzip is decompressed, and marked to be compressed again.
pub(super) fn watch(
    incoming: Incoming,
    mut in_flight: InFlight,
    parts: &mut Parts,
    ending: CancellationToken,
    min_duration: MinWatchDuration,
) -> Body {
    let encoding = parts.headers.get(CONTENT_ENCODING);
    let is_gzip = encoding.is_some_and(|name| name == "gzip") && !incoming.is_end_stream();
    if is_gzip {
        parts.headers.remove(CONTENT_ENCODING);
        parts.headers.remove(CONTENT_LENGTH);
        parts.extensions.insert(CompressWatch);
    }
    let window = in_flight.lease.as_mut().and_then(Lease::take_window);
    Body::boxed(Events {
        incoming: WatchStream::Direct(incoming, window),
        handle: in_flight.ticket.endpoint.watches.register(),
        in_flight: Some(in_flight),
        inflater: is_gzip.then(Box::default),
        framer: Framer::new(event_encoding(&parts.headers)),
        trailers: None,
        min_duration,
        ending: Some(Box::pin(ending.cancelled_owned())),
        is_ending: false,
        is_finished: false,
    })
}

fn event_encoding(headers: &HeaderMap) -> Option<Encoding> {
    if headers.contains_key(CONTENT_ENCODING) {
        return None;
    }
    let media = headers.get(CONTENT_TYPE).map(|v| v.as_bytes());
    let media = media.and_then(|media| media.split(|&b| b == b';').next());
    match media.map(<[u8]>::trim_ascii) {
        Some(b"application/json") => Some(Encoding::Json),
        Some(b"application/vnd.kubernetes.protobuf") => Some(Encoding::Protobuf),
        _ => None,
    }
}

struct Plain {
    upstream: UpstreamBody,
    in_flight: Option<InFlight>,
    timeout: BodyTimeout,
}

impl HttpBody for Plain {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = &mut *self;
        let upstream = &mut this.upstream;
        if let Some(data) = upstream.prefetched.pop() {
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        if upstream.is_finished() {
            let trailers = upstream.prefetched.trailers().map(Frame::trailers);
            return Poll::Ready(trailers.map(Ok));
        }
        let Poll::Ready(next) = Pin::new(&mut upstream.incoming).poll_frame(cx) else {
            let why = ready!(this.timeout.poll_expired(cx));
            return Poll::Ready(Some(Err(this.abort(why))));
        };
        this.timeout.reset();
        match next {
            Some(Ok(frame)) => {
                if let Some(in_flight) = &mut this.in_flight {
                    in_flight.count(&frame);
                }
                // A transport that sees the end of the stream does not poll again.
                if upstream.incoming.is_end_stream() {
                    this.finish();
                }
                Poll::Ready(Some(Ok(frame)))
            }
            None => {
                this.finish();
                Poll::Ready(None)
            }
            // All declared bytes have arrived; only the end-of-stream flag is missing.
            Some(Err(_)) if upstream.is_complete() => {
                this.finish();
                Poll::Ready(None)
            }
            Some(Err(error)) => {
                if let Some(in_flight) = this.in_flight.take() {
                    in_flight.observe_body_error(&error);
                }
                // The cause is dropped: the upstream's reset code must not reach the client.
                Poll::Ready(Some(Err(BodyError::Cut("upstream body failed"))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.upstream.is_drained()
    }

    fn size_hint(&self) -> SizeHint {
        let prefetched = self.upstream.prefetched.bytes() as u64;
        match self.upstream.incoming.size_hint().exact() {
            Some(left) => SizeHint::with_exact(prefetched + left),
            // The upstream declared no length, so none is passed on.
            None => SizeHint::default(),
        }
    }
}

impl Plain {
    /// Dropping `in_flight` resets the upstream stream.
    fn abort(&mut self, why: &'static str) -> BodyError {
        if let Some(in_flight) = self.in_flight.take()
            && !self.timeout.is_unlimited()
        {
            let endpoint = &in_flight.ticket.endpoint;
            let request = in_flight.names.id;
            let trace_id = in_flight.names.trace_id();
            tracing::debug!(%request, trace_id, endpoint = &*endpoint.id, why, "response aborted");
            if in_flight.is_own {
                endpoint.observe(AttemptOutcome::Failure, &in_flight.view.spec, clock::now());
            }
        }
        BodyError::Cut(why)
    }

    fn finish(&mut self) {
        if let Some(in_flight) = self.in_flight.take() {
            in_flight.finish();
        }
    }
}

struct Events {
    incoming: WatchStream,
    /// Signals that the watch should move to another endpoint.
    handle: Arc<WatchHandle>,
    in_flight: Option<InFlight>,
    inflater: Option<Box<Inflater>>,
    framer: Framer,
    min_duration: MinWatchDuration,
    trailers: Option<Frame<Bytes>>,
    ending: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    is_ending: bool,
    is_finished: bool,
}

impl HttpBody for Events {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        loop {
            if let Some(data) = this.framer.pop() {
                this.min_duration.observe(&data);
                this.incoming.observe(&data);
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            if this.is_finished {
                ready!(this.min_duration.poll_elapsed(cx));
                return Poll::Ready(this.trailers.take().map(Ok));
            }
            if let Some(inflater) = &mut this.inflater {
                let invalid = |_| BodyError::Cut("upstream watch is not valid gzip");
                if let Some(plain) = inflater.pop().map_err(invalid)? {
                    this.framer.push_joined(plain);
                    continue;
                }
            }
            if this.poll_ending(cx) && !this.framer.is_torn() {
                this.finish();
                continue;
            }
            match ready!(this.incoming.poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => match &mut this.inflater {
                        Some(inflater) => inflater.push(data),
                        None => this.framer.push(data),
                    },
                    Err(trailers) => this.trailers = Some(trailers),
                },
                None => {
                    this.framer.release();
                    this.finish();
                }
                Some(Err(interruption)) => {
                    if let (Some(in_flight), Interruption::Failed(error)) =
                        (&this.in_flight, interruption)
                    {
                        in_flight.observe_body_error(&error);
                    }
                    this.finish();
                    if this.framer.is_torn() {
                        let cut = BodyError::Cut(
                            "upstream watch was interrupted in the middle of an event",
                        );
                        return Poll::Ready(Some(Err(cut)));
                    }
                }
            }
        }
    }
}

impl Events {
    fn poll_ending(&mut self, cx: &mut Context<'_>) -> bool {
        if let Some(ending) = &mut self.ending
            && ending.as_mut().poll(cx).is_ready()
        {
            self.ending = None;
            self.is_ending = true;
        }
        if !self.is_ending && self.handle.poll_close(cx).is_ready() {
            self.is_ending = true;
        }
        self.is_ending && self.min_duration.poll_elapsed(cx).is_ready()
    }

    fn finish(&mut self) {
        self.is_finished = true;
        self.incoming = WatchStream::Closed;
        self.in_flight = None;
    }
}
