//! `GET /admin/v1/tap`: a filtered stream of requests, one JSON object per line.
//!
//! The live tap is an audit sink, so requests do no work for it, and without a listener the audit
//! thread reads one flag per event. A listener that is slow, or whose filter matches too much, loses
//! entries and is told how many. With `since` or `until`, the requests come from the audit log.

mod entry;
mod filter;
mod search;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use bytes::Bytes;
use parking_lot::Mutex;
use sluice_admin_api::tap::TapLine;
use sluice_core::runtime::log_limit::LogRateLimit;
use sluice_core::status::Refusal;
use sluice_observe::audit::{self, Event, EventView};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use self::entry::{encode, entry_of};
use self::filter::Filter;
use super::AdminHandles;
use super::answer::{bad_request, refusal, refuse};

pub(crate) use search::{Log, Searches};

/// Each listener costs the audit thread one filter per event.
const LISTENERS_MAX: usize = 8;

/// For one listener. More would take the audit thread's time from the audit log.
const ENTRIES_PER_SECOND: u64 = 500;

/// Entries that wait for one listener: two seconds at the full rate.
const QUEUE_MAX: usize = 1024;

const REPORT_EVERY: Duration = Duration::from_secs(1);

struct Listener {
    filter: Filter,
    queue: mpsc::Sender<Bytes>,
    rate: LogRateLimit,
    dropped: Arc<AtomicU64>,
}

/// The listeners of one process. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Tap(Arc<Shared>);

#[derive(Default)]
struct Shared {
    has_listeners: AtomicBool,
    listeners: Mutex<Vec<Listener>>,
}

impl Tap {
    /// The response body of a new listener, which ends at `stop`.
    fn listen(&self, filter: Filter, stop: CancellationToken) -> Result<Body, Refusal> {
        let mut listeners = self.0.listeners.lock();
        listeners.retain(|it| !it.queue.is_closed());
        if listeners.len() >= LISTENERS_MAX {
            let message = format!("{LISTENERS_MAX} taps are open already; close one");
            let code = StatusCode::TOO_MANY_REQUESTS;
            return Err(refuse(code, "TooManyRequests", message));
        }
        let (queue, entries) = mpsc::channel(QUEUE_MAX);
        let dropped = Arc::<AtomicU64>::default();
        listeners.push(Listener {
            filter,
            queue,
            rate: LogRateLimit::per_second(ENTRIES_PER_SECOND),
            dropped: Arc::clone(&dropped),
        });
        self.0.has_listeners.store(true, Ordering::Relaxed);
        let mut reports = tokio::time::interval(REPORT_EVERY);
        reports.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let lines = Lines {
            entries,
            dropped,
            reports,
            stop,
        };
        let lines = futures_util::stream::unfold(lines, |mut lines| async move {
            Some((Ok::<_, Infallible>(lines.next().await?), lines))
        });
        Ok(Body::from_stream(lines))
    }
}

impl audit::Sink for Tap {
    fn event(&mut self, event: &Event) {
        if !self.0.has_listeners.load(Ordering::Relaxed) {
            return;
        }
        let event = &EventView::from(event);
        let mut listeners = self.0.listeners.lock();
        listeners.retain(|it| !it.queue.is_closed());
        let has_listeners = !listeners.is_empty();
        self.0.has_listeners.store(has_listeners, Ordering::Relaxed);
        let mut line = None;
        let entry = || encode(&TapLine::Request(Box::new(entry_of(event))));
        for listener in listeners.iter().filter(|it| it.filter.matches(event)) {
            match listener.queue.try_reserve() {
                Ok(slot) if listener.rate.take(1) => {
                    slot.send(line.get_or_insert_with(entry).clone())
                }
                _ => {
                    listener.dropped.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    }

    fn admin(&mut self, _change: &audit::AdminChange) {}

    fn flush(&mut self) {}
}

struct Lines {
    entries: mpsc::Receiver<Bytes>,
    dropped: Arc<AtomicU64>,
    reports: tokio::time::Interval,
    stop: CancellationToken,
}

impl Lines {
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            tokio::select! {
                biased; // a full queue must not delay shutdown or the report
                () = self.stop.cancelled() => return None,
                _ = self.reports.tick() => match self.dropped.swap(0, Ordering::Relaxed) {
                    0 => {}
                    dropped => return Some(encode(&TapLine::Dropped { dropped })),
                },
                entry = self.entries.recv() => return entry,
            }
        }
    }
}

pub(crate) fn routes(
    tap: Tap,
    searches: Searches,
    stop: CancellationToken,
) -> Router<AdminHandles> {
    let stream = async move |State(handles): State<AdminHandles>, request: Request| -> Response {
        let open = || {
            let filter = Filter::parse(request.uri())?;
            filter.ensure_matchable(&handles)?;
            let unknown_endpoint = filter.unknown_endpoint(&handles);
            match (filter.period.clone(), unknown_endpoint) {
                // The log may name an apiserver that has been removed since.
                (Some(period), doubt) => searches.start(period, filter, doubt, stop.clone()),
                (None, Some(problem)) => Err(bad_request(problem)),
                (None, None) => tap.listen(filter, stop.clone()),
            }
        };
        match open() {
            Ok(body) => ([(header::CONTENT_TYPE, "application/x-ndjson")], body).into_response(),
            Err(error) => refusal(error, request.headers()),
        }
    };
    Router::new().route("/admin/v1/tap", get(stream))
}

#[cfg(test)]
mod tests;
