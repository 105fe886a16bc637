//! Releases the in-flight permits of a streaming list when its initial events have been sent.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use sluice_core::body::{Body, BodyError};

use super::admission::Ticket;
use crate::overload::scanner::Scanner;

/// How long a list keeps its permits if the bookmark is never seen: the client did not allow
/// bookmarks, stopped reading, or uses WebSocket or CBOR. An apiserver ends a plain list after
/// the same time.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);

type Tickets = Mutex<Vec<Ticket>>;

/// What a streaming list holds as a list. Dropping it releases the permits as well.
#[derive(Debug, Default)]
pub(super) struct ListPermits(Arc<Tickets>);

impl ListPermits {
    pub(super) fn add(&self, ticket: Ticket) {
        self.0.lock().push(ticket);
    }

    pub(super) fn release_after(&self, response: Response<Body>) -> Response<Body> {
        if self.0.lock().is_empty() {
            return response;
        }
        // A task, because a body that nobody reads is not polled.
        let tickets = Arc::downgrade(&self.0);
        tokio::spawn(async move {
            tokio::time::sleep(LIST_TIMEOUT).await;
            release(&tickets);
        });
        let scanner = Scanner::of(response.headers());
        let Some(scanner) = scanner.filter(|_| response.status() == StatusCode::OK) else {
            return response;
        };
        response.map(|inner| {
            Body::boxed(StreamingList {
                inner,
                scanner: Some(scanner),
                tickets: Arc::downgrade(&self.0),
            })
        })
    }
}

fn release(tickets: &Weak<Tickets>) {
    if let Some(tickets) = tickets.upgrade() {
        let released = std::mem::take(&mut *tickets.lock());
        drop(released);
    }
}

struct StreamingList {
    inner: Body,
    /// `None` after the bookmark.
    scanner: Option<Scanner>,
    tickets: Weak<Tickets>,
}

impl HttpBody for StreamingList {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.inner).poll_frame(cx));
        if let (Some(scanner), Some(Ok(frame))) = (&mut this.scanner, &frame)
            && frame.data_ref().is_some_and(|data| scanner.finds_end(data))
        {
            this.scanner = None;
            release(&this.tickets);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
