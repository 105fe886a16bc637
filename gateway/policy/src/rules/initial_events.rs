//! Releases the in-flight permits of a streaming list when its initial events have been sent.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use http_body::Frame;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use sluice_core::body::Body;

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
        let mut scanner = Scanner::of(response.headers());
        if scanner.is_none() || response.status() != StatusCode::OK {
            return response;
        }
        let tickets = Arc::downgrade(&self.0);
        let inspect = move |frame: &Frame<Bytes>| {
            if let Some(data) = frame.data_ref()
                && scanner.take_if(|scanner| scanner.finds_end(data)).is_some()
            {
                release(&tickets);
            }
        };
        response.map(|body| Body::boxed(body.inspect_frame(inspect)))
    }
}

fn release(tickets: &Weak<Tickets>) {
    if let Some(tickets) = tickets.upgrade() {
        let released = std::mem::take(&mut *tickets.lock());
        drop(released);
    }
}
