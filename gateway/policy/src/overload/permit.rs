//! The seats of one request, from its arrival to the end of the apiserver's work.

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::quality::FixedState;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{Response, StatusCode};
use parking_lot::Mutex;
use sluice_core::body::Body;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;

use super::body::{ListBody, Sending};
use super::limit::Sample;
use super::pool::{Outcome, Pool};
use super::scanner::Scanner;
use sluice_core::cost::{ListCost, Price};

/// The right to send one request to an apiserver. Dropping it frees its seats or its queue entry.
#[derive(Debug)]
pub struct Permit {
    pub(super) pool: Arc<Mutex<Pool>>,
    /// `None` if it takes no seats, or once the pool has been told that it is over.
    pub(super) id: Option<u64>,
    pub(super) list: Option<ListCost>,
    pub(super) started: Instant,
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
        let request = (
            info.verb_name(),
            info.group(),
            info.resource(),
            info.subresource(),
        );
        let encoding = (headers.get(CONTENT_TYPE), headers.get(CONTENT_ENCODING));
        let kind = FixedState::default().hash_one((request, list.as_ref().map(|_| encoding)));

        let mut pool = self.pool.lock();
        let is_placed = endpoint.is_some_and(|url| pool.place(id, url));
        let kind = (is_placed && response.status().is_success()).then_some(kind);
        let Some(list) = list else {
            let sample = kind.map(|kind| Sample {
                kind,
                took: self.running_for(now),
                units: 1,
            });
            let cost = Some(1);
            pool.finish(id, Outcome { sample, cost }, now);
            drop(pool);
            self.id = None;
            return (response, price);
        };
        let progress = Arc::default();
        pool.follow(id, Arc::clone(&progress));
        drop(pool);
        let sending = Sending {
            permit: self,
            list,
            price,
            kind,
            scanner,
            progress,
        };
        (
            response.map(|it| Body::boxed(ListBody::new(it, sending))),
            price,
        )
    }

    pub(super) fn running_for(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.started)
    }

    pub(super) fn finish(mut self, outcome: Outcome, now: Instant) {
        if let Some(id) = self.id.take() {
            self.pool.lock().finish(id, outcome, now);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.pool
                .lock()
                .finish(id, Outcome::default(), clock::now());
        }
    }
}
