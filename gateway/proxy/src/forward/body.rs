//! An upstream's response body on its way to the client.
//!
//! Frames pass as they come, at the client's pace. A body that breaks is reset, never ended: half
//! a list must not look whole. A watch that breaks ends cleanly between two events, so that the
//! client watches on from its last resource version; so does one that has to end for a drain, or
//! is wanted at another endpoint.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::HeaderMap;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http_body::{Body as HttpBody, Frame, SizeHint};
use hyper::body::Incoming;
use sluice_core::body::{Body, BodyError};
use sluice_core::context::Names;
use sluice_core::runtime::clock;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::beginning::Opened;
use super::blame;
use super::framing::{Framer, Framing};
use super::patience::Patience;
use super::shape::Shape;
use super::youth::Youth;
use crate::upstream::{Company, Estimates, Lease, Outcome, Ticket, View, WatchHandle};

/// What a response occupies upstream; free again when dropped.
pub(super) struct Hold {
    view: Arc<View>,
    ticket: Ticket,
    /// Tunnels' connections are their own and need none.
    _lease: Option<Lease>,
    company: Company,
    /// The apiserver itself writes the response, so a stall counts against it.
    is_own: bool,
    size: Option<Size>,
    names: Names,
}

/// How large an answer is, for those who want to know in the end.
pub(super) struct Size {
    pub(super) estimates: Arc<Estimates>,
    pub(super) kind: u64,
    pub(super) bytes: u64,
}

impl Hold {
    pub(super) fn new(
        view: &Arc<View>,
        ticket: Ticket,
        (lease, shape): (Lease, &Shape),
        size: Option<Size>,
        names: Names,
    ) -> Self {
        Hold {
            view: Arc::clone(view),
            ticket,
            _lease: Some(lease),
            company: shape.company(),
            is_own: shape.is_own,
            size,
            names,
        }
    }

    /// The address of the endpoint that responds.
    pub(super) fn authority(&self) -> &http::uri::Authority {
        &self.ticket.endpoint.address.authority
    }

    /// The answer has ended whole.
    fn finish(self) {
        if let Some(size) = &self.size {
            size.estimates.note(size.kind, size.bytes);
        }
    }

    fn count(&mut self, frame: &Frame<Bytes>) {
        if let (Some(size), Some(data)) = (&mut self.size, frame.data_ref()) {
            size.bytes += data.len() as u64;
        }
    }

    pub(super) fn without_lease(view: &Arc<View>, ticket: Ticket, names: Names) -> Self {
        Hold {
            view: Arc::clone(view),
            ticket,
            _lease: None,
            company: Company::Proxied,
            is_own: false,
            size: None,
            names,
        }
    }

    fn observe_break(&self, error: &hyper::Error) {
        let endpoint = &self.ticket.endpoint;
        let (request, trace_id) = (self.names.id, self.names.trace_id());
        tracing::debug!(%request, trace_id, endpoint = &*endpoint.id, %error, "response body failed");
        endpoint.observe(
            blame::of_break(self.company, error),
            &self.view.spec,
            clock::now(),
        );
    }
}

/// The body of any answer that is not a stream of events.
pub(super) fn plain(opened: Opened, mut hold: Hold, patience: Patience) -> Body {
    if let Some(size) = &mut hold.size {
        size.bytes = opened.beginning.bytes() as u64;
    }
    let mut plain = Plain {
        opened,
        hold: Some(hold),
        patience,
    };
    if plain.opened.is_over() {
        plain.finish(); // the endpoint is done with what is at hand whole
    }
    if plain.opened.is_spent() {
        return Body::Empty;
    }
    Body::boxed(plain)
}

/// The body of a watch.
pub(super) fn watch(
    incoming: Incoming,
    hold: Hold,
    headers: &HeaderMap,
    ending: CancellationToken,
    youth: Youth,
) -> Body {
    Body::boxed(Events {
        incoming,
        seat: hold.ticket.endpoint.watches.register(),
        hold: Some(hold),
        framer: Framer::new(framing(headers)),
        trailers: None,
        youth,
        ending: Some(Box::pin(ending.cancelled_owned())),
        is_ending: false,
        is_over: false,
    })
}

fn framing(headers: &HeaderMap) -> Framing {
    if headers.contains_key(CONTENT_ENCODING) {
        return Framing::Opaque;
    }
    let media = headers.get(CONTENT_TYPE).map(|v| v.as_bytes());
    let media = media.and_then(|media| media.split(|&b| b == b';').next());
    match media.map(<[u8]>::trim_ascii) {
        Some(b"application/json") => Framing::Lines,
        Some(b"application/vnd.kubernetes.protobuf") => Framing::Lengths,
        _ => Framing::Opaque,
    }
}

struct Plain {
    opened: Opened,
    hold: Option<Hold>,
    patience: Patience,
}

impl HttpBody for Plain {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = &mut *self;
        let opened = &mut this.opened;
        if let Some(data) = opened.beginning.pop() {
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        if opened.is_over() {
            let trailers = opened.beginning.trailers().map(Frame::trailers);
            return Poll::Ready(trailers.map(Ok));
        }
        let Poll::Ready(next) = Pin::new(&mut opened.incoming).poll_frame(cx) else {
            let why = ready!(this.patience.poll_over(cx));
            return Poll::Ready(Some(Err(this.give_up(why))));
        };
        this.patience.renew();
        match next {
            Some(Ok(frame)) => {
                if let Some(hold) = &mut this.hold {
                    hold.count(&frame);
                }
                // A transport that knows this to be the end does not ask again.
                if opened.incoming.is_end_stream() {
                    this.finish();
                }
                Poll::Ready(Some(Ok(frame)))
            }
            None => {
                this.finish();
                Poll::Ready(None)
            }
            // Only its end is missing.
            Some(Err(_)) if opened.is_whole() => {
                this.finish();
                Poll::Ready(None)
            }
            Some(Err(error)) => {
                if let Some(hold) = this.hold.take() {
                    hold.observe_break(&error);
                }
                // Without the cause: its reset code is between us and the upstream.
                Poll::Ready(Some(Err(BodyError::Cut("upstream body failed"))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.opened.is_spent()
    }

    fn size_hint(&self) -> SizeHint {
        let held = self.opened.beginning.bytes() as u64;
        match self.opened.incoming.size_hint().exact() {
            Some(left) => SizeHint::with_exact(held + left),
            // The upstream has told no length, and neither do we.
            None => SizeHint::default(),
        }
    }
}

impl Plain {
    /// The upstream's part is reset with the hold's end.
    fn give_up(&mut self, why: &'static str) -> BodyError {
        if let Some(hold) = self.hold.take()
            && !self.patience.is_for_ever()
        {
            let endpoint = &hold.ticket.endpoint;
            let (request, trace_id) = (hold.names.id, hold.names.trace_id());
            tracing::debug!(%request, trace_id, endpoint = &*endpoint.id, why, "response aborted");
            if hold.is_own {
                endpoint.observe(Outcome::Failure, &hold.view.spec, clock::now());
            }
        }
        BodyError::Cut(why)
    }

    fn finish(&mut self) {
        if let Some(hold) = self.hold.take() {
            hold.finish();
        }
    }
}

struct Events {
    incoming: Incoming,
    /// Whether it is wanted elsewhere.
    seat: Arc<WatchHandle>,
    hold: Option<Hold>,
    framer: Framer,
    youth: Youth,
    trailers: Option<Frame<Bytes>>,
    ending: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    is_ending: bool,
    is_over: bool,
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
                this.youth.observe(&data);
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            if this.is_over {
                ready!(this.youth.poll_over(cx));
                return Poll::Ready(this.trailers.take().map(Ok));
            }
            if this.poll_ending(cx) && !this.framer.is_torn() {
                this.finish();
                continue;
            }
            match ready!(Pin::new(&mut this.incoming).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => this.framer.push(data),
                    Err(trailers) => this.trailers = Some(trailers),
                },
                None => {
                    this.framer.release();
                    this.finish();
                }
                Some(Err(error)) => {
                    if let Some(hold) = &this.hold {
                        hold.observe_break(&error);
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
        if !self.is_ending && self.seat.poll_asked(cx).is_ready() {
            self.is_ending = true;
        }
        self.is_ending && self.youth.poll_over(cx).is_ready()
    }

    fn finish(&mut self) {
        self.is_over = true;
        self.hold = None;
    }
}
