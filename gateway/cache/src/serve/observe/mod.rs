//! Observe mode: every read is forwarded, and the cache notes what it would have done.
//!
//! Nothing here makes a request wait. The apiserver's status stands in for the review, and a proof
//! is assumed to arrive in time. Tasks compare a bounded sample of the responses (`sample`) with
//! the cache's own results (`results`) and decisions.

mod copy;
mod results;
mod sample;
mod takeovers;

use std::sync::Arc;

use futures_util::FutureExt as _;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Response, StatusCode};
use sluice_core::body::Body;
use sluice_core::context::RequestContext;
use sluice_core::mode::Mode;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;

use super::attempt::Attempt;
use super::automatic::Meter;
use super::plan::Plan;
use super::wait::count_until_sent;
use crate::access::AccessRequest;
use crate::cache::Cache;
use crate::codec::Encoding;
use crate::comparisons::ObservingStatus;
use crate::feed::{CountedRead, Feed, FeedKey};
use crate::read::Operation;
use crate::status::{Miss, ReadResult};
use results::Expected;

pub(crate) use sample::Sampler;

/// A read that the caller must forward, and whose response it passes to [`Observation::finish`].
pub struct Observation {
    cache: Arc<Cache>,
    /// Why the cache would have forwarded it even if the caller has the right.
    miss: Option<Miss>,
    access_request: Option<Arc<AccessRequest>>,
    feed: Option<Arc<Feed>>,
    /// The feed that is missing.
    start: Option<FeedKey>,
    meter: Option<Box<Meter>>,
    counted: Option<CountedRead>,
    /// For a watch, the feed that could take it over after an apiserver has started it.
    takeover: Option<FeedKey>,
    /// Set if a result may be compared next.
    expected: Option<Box<Expected>>,
}

impl Cache {
    /// The totals of its comparisons, if it is in observe mode.
    #[must_use]
    pub fn observing(&self) -> Option<ObservingStatus> {
        (self.mode() == Mode::Observe).then(|| ObservingStatus {
            cluster: self.shared.cluster.name(),
            comparisons: self.comparisons(),
        })
    }

    /// The open watches that observe mode did not count as `would_hit`, but that a feed would have
    /// taken over.
    #[must_use]
    pub fn observed_takeovers(&self) -> u64 {
        let feeds = self.feeds.load();
        let ready = feeds.iter().filter(|feed| feed.is_ready());
        ready
            .map(|feed| self.sampler.takeovers.count(&feed.key))
            .sum()
    }

    /// Takes the place of [`Cache::read`] in observe mode.
    #[must_use]
    pub fn observe(
        self: &Arc<Self>,
        context: &RequestContext,
        info: &RequestInfo,
        headers: &HeaderMap,
    ) -> Observation {
        let mut observation = Observation {
            cache: Arc::clone(self),
            miss: None,
            access_request: None,
            feed: None,
            start: None,
            meter: None,
            counted: None,
            takeover: None,
            expected: None,
        };
        let is_local = self
            .aggregation
            .is_local(&self.shared, info.group(), info.version());
        let attempt = match is_local.now_or_never() {
            Some(true) => self.attempt(context, info, headers, None),
            Some(false) | None => Err(Miss::Aggregated),
        };
        let result = attempt.and_then(|it| observation.predict(it));
        observation.miss = result.err();
        observation
    }
}

impl Attempt<'_> {
    fn could_be_taken_over(&self) -> bool {
        let contents = || self.feed()?.contents();
        matches!(self.read.operation, Operation::Watch(options) if options.shows_progress())
            && contents().is_none_or(|contents| self.selector(&contents).is_some())
    }
}

impl Observation {
    fn predict(&mut self, mut attempt: Attempt<'_>) -> Result<(), Miss> {
        if !attempt.could_be_served() {
            return Err(Miss::Narrow);
        }
        self.takeover = attempt.could_be_taken_over().then(|| attempt.feed_key());
        self.access_request = Some(Arc::clone(&attempt.access_request));
        self.meter = Meter::new(&self.cache, &attempt);
        let Some(feed) = attempt.feed() else {
            let info = attempt.info;
            if !self.cache.is_named(info.group(), info.resource()) {
                return Err(Miss::Uncached);
            }
            self.start = Some(attempt.feed_key());
            return Err(Miss::Cold);
        };
        let feed = self.feed.insert(feed);
        (attempt.wait, self.counted) = attempt.choose_wait(feed);
        // Also for a read that would be forwarded, since the comparisons need a feed that is checked.
        feed.usage.note_read(clock::now());
        let sampler = &self.cache.sampler;
        if sampler.wants_result() {
            self.expected = Expected::of(&attempt, feed).map(Box::new);
        }
        let link = feed.link.borrow().clone();
        let (plan, _) = attempt.plan(feed, &link, false);
        match plan {
            Plan::Serve(_) => Ok(()),
            Plan::ServeIfQuick => {
                let is_quick = sampler.is_quiet(feed) || attempt.expects_brief_proof(feed);
                is_quick.then_some(()).ok_or(Miss::Small)
            }
            Plan::WaitForFeed => Err(Miss::Lagging),
            Plan::Forward(miss) => Err(miss),
        }
    }

    /// Counts the read, and returns `would_hit` or the reason for forwarding. The client gets the
    /// same response as without this.
    pub fn finish(self, info: &RequestInfo, response: &mut Response<Body>) -> &'static str {
        let cache = self.cache;
        let status = response.status();
        let miss = self.miss.or(match status {
            StatusCode::OK => cache
                .sampler
                .are_reviews_failing()
                .then_some(Miss::Unreviewed),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Some(Miss::Access),
            StatusCode::NOT_FOUND => Some(Miss::NotFound),
            // The client tries again, and the cache would have served only one of the attempts.
            _ => Some(Miss::Failed),
        });
        if let Some(access_request) = self.access_request {
            sample::compare_decision(&cache, access_request, info, status);
        }
        if status == StatusCode::OK {
            if let Some(meter) = self.meter {
                meter.finish(miss, response);
            }
            // As when enforcing, only a successful read starts a feed.
            let encoding = response.headers().get(CONTENT_TYPE).and_then(Encoding::of);
            let started = self
                .start
                .zip(encoding)
                .and_then(|(key, encoding)| cache.start_feed(FeedKey { encoding, ..key }));
            if let Some(feed) = started.or(self.feed) {
                feed.usage.note_use(info.is_watch());
            }
            if let Some((key, encoding)) = self.takeover.zip(encoding).filter(|_| miss.is_some()) {
                let takeover = cache.sampler.takeovers.add(FeedKey { encoding, ..key });
                *response = std::mem::take(response).map(|body| body.watched(takeover));
            }
            if let Some(expected) = self.expected {
                sample::compare_result(&cache, *expected, response);
            }
            *response = count_until_sent(self.counted, info.is_watch(), std::mem::take(response));
        }
        let result = miss.map_or(ReadResult::WouldHit, ReadResult::Forwarded);
        if let Some(counts) = cache.counts(info.group(), info.resource()) {
            counts.add(result);
        }
        result.name()
    }
}
