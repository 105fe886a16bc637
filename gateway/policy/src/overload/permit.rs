//! The seats of one request, from its arrival to the end of the apiserver's work.

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::time::Instant;

use foldhash::quality::FixedState;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, RETRY_AFTER};
use http::{Response, StatusCode};
use parking_lot::Mutex;
use sluice_core::body::Body;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;

use super::body::{ListBody, Sending};
use super::pool::Pool;
use super::scanner::Scanner;
use super::transfers::Transfer;
use sluice_core::cost::{ListCost, Price};

/// The right to send one request to an apiserver. Dropping it frees its seats or its queue entry.
#[derive(Debug)]
pub struct Permit {
    pub(super) pool: Arc<Mutex<Pool>>,
    /// `None` if it takes no seats, or once the pool has been told that it is over.
    pub(super) id: Option<u64>,
    pub(super) list: Option<ListCost>,
    pub(super) preferred: Option<Arc<str>>,
}

impl Permit {
    /// The endpoint that has room, while another is at its limit.
    #[must_use]
    pub fn preferred_endpoint(&self) -> Option<&Arc<str>> {
        self.preferred.as_ref()
    }

    /// Takes the response that `endpoint` gave. A list keeps its seats until it has been sent; any
    /// other request is over for the apiserver.
    #[must_use]
    pub fn respond(
        mut self,
        info: &RequestInfo,
        endpoint: Option<&str>,
        response: Response<Body>,
        now: Instant,
    ) -> (Response<Body>, Price) {
        let list = self.list.take();
        let price = Price::of(list.as_ref(), &response);
        let Some(id) = self.id else {
            return (response, price);
        };
        let headers = response.headers();
        let scanner = (list.is_some() && info.is_watch() && info.allow_watch_bookmarks())
            .then(|| Scanner::of(headers))
            .flatten();
        let has_end = !info.is_watch() || scanner.is_some();
        let list = list.filter(|_| has_end && response.status() == StatusCode::OK);

        let mut pool = self.pool.lock();
        if let Some(url) = endpoint {
            pool.place(id, url, is_throttled(&response));
        }
        let Some(list) = list else {
            pool.finish(id, Some(1), now);
            drop(pool);
            self.id = None;
            return (response, price);
        };
        let progress = Arc::default();
        pool.follow(id, Arc::clone(&progress));
        drop(pool);
        let resource = (info.group(), info.version(), info.resource());
        let encoding = (headers.get(CONTENT_TYPE), headers.get(CONTENT_ENCODING));
        // A streaming list is converted while it is sent, so a webhook can slow it down.
        let kind = (endpoint.is_some() && !info.is_watch())
            .then(|| FixedState::default().hash_one((resource, encoding)));
        let sending = Sending {
            permit: self,
            list,
            price,
            kind,
            started: now,
            scanner,
            progress,
        };
        (
            response.map(|it| Body::boxed(ListBody::new(it, sending))),
            price,
        )
    }

    pub(super) fn finish(mut self, cost: u64, transfer: Option<Transfer>, now: Instant) {
        if let Some(id) = self.id.take() {
            let mut pool = self.pool.lock();
            if let Some(transfer) = transfer {
                pool.record_transfer(id, transfer, now);
            }
            pool.finish(id, Some(cost), now);
        }
    }
}

/// Whether the apiserver had no room for the request. It says so in plain text, while the 429 of a
/// webhook, a disruption budget or a cache that is not ready is a `Status`.
fn is_throttled(response: &Response<Body>) -> bool {
    let headers = response.headers();
    response.status() == StatusCode::TOO_MANY_REQUESTS
        && headers.contains_key(RETRY_AFTER)
        && headers
            .get(CONTENT_TYPE)
            .is_some_and(|it| it.as_bytes().starts_with(b"text/plain"))
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.pool.lock().finish(id, None, clock::now());
        }
    }
}
