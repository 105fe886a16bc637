//! The cache's entry point for requests: serve, forward or reject.

mod attempt;
mod authorize;
mod forward;
mod list;
mod observe;
mod plan;
mod relay;
mod respond;
mod wait;
mod watch;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use http::{HeaderMap, Response, StatusCode};
use sluice_core::body::Body;
use sluice_core::context::RequestContext;
use sluice_core::mode::Mode;
use sluice_core::request::{RequestInfo, Verb};
use sluice_core::runtime::clock;
use sluice_core::status::{Refusal, Stage};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use crate::access::{AccessRequest, is_anonymous};
use crate::aggregation::Origin;
use crate::cache::Cache;
use crate::codec::Encoding;
use crate::feed::{CountedRead, Feed, FeedKey};
use crate::read::{Read, Version, client_timeout};
use crate::selector::is_narrow;
use crate::status::{Miss, ReadResult};
use attempt::{Attempt, Served};
use wait::{Wait, count_until_sent};

pub use forward::Forwarding;
pub use observe::Observation;
pub(crate) use observe::Sampler;
pub use relay::Relay;

/// The size of one piece of a body. A response in flight holds about two.
const FRAME_BYTES: usize = 64 * 1024;

/// A page of at most so many items is not a large list. kubectl and client-go ask for this size.
const PAGE_ITEMS: u64 = 500;

/// No list of a resource of this size is large.
const SMALL_RESOURCE_BYTES: u64 = 1 << 20;

/// How long a large list waits for a permit, and how often it tries the cache meanwhile.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(20);
const QUEUE_RETRY: Duration = Duration::from_millis(250);

/// What became of a read of a cached resource.
#[non_exhaustive]
pub enum Outcome {
    /// The cache's response, and whether it is stale.
    Served(Response<Body>, bool),
    /// The caller must forward it.
    Forward(Forwarding),
    /// It waited too long to be forwarded.
    Rejected(Refusal),
}

impl Outcome {
    /// `hit`, `stale`, `rejected`, or the reason for forwarding.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.result().name()
    }

    fn result(&self) -> ReadResult {
        match self {
            Outcome::Served(_, false) => ReadResult::Hit,
            Outcome::Served(_, true) => ReadResult::Stale,
            Outcome::Forward(forwarding) => ReadResult::Forwarded(forwarding.miss),
            Outcome::Rejected(_) => ReadResult::Rejected,
        }
    }
}

enum Queued {
    Served(Served),
    Permitted(OwnedSemaphorePermit),
    TimedOut,
}

impl Cache {
    /// Whether a request reads a resource that the policy names.
    #[must_use]
    pub fn covers(&self, info: &RequestInfo) -> bool {
        matches!(info.verb(), Verb::Get | Verb::List | Verb::Watch)
            && info.is_resource()
            && info.subresource().is_empty()
            && self.counts(info.group(), info.resource()).is_some()
    }

    /// How a request that it covers would probably end, as [`Outcome::name`] says it. This starts no
    /// feed, and considers neither the caller's rights, the resource version nor the result's size.
    #[must_use]
    pub fn predict(&self, info: &RequestInfo) -> &'static str {
        let is_ready = |encoding| {
            let feed = self.feed(info.group(), info.version(), info.resource(), encoding);
            feed.is_some_and(|it| it.is_ready())
        };
        let miss = match Read::parse(info, &HeaderMap::new()) {
            _ if !FeedKey::is_supported(info.group(), info.resource()) => Miss::Unsupported,
            _ if self.aggregation.origin(info.group(), info.version()) == Origin::Aggregated => {
                Miss::Aggregated
            }
            Err(miss) => miss,
            Ok(_) if is_ready(Encoding::Json) || is_ready(Encoding::Protobuf) => {
                return match self.mode() {
                    Mode::Observe => ReadResult::WouldHit.name(),
                    Mode::Enforce | Mode::Off => ReadResult::Hit.name(),
                };
            }
            Ok(_) => Miss::Cold,
        };
        ReadResult::Forwarded(miss).name()
    }

    /// Handles a GET request that it [covers](Cache::covers).
    pub async fn read(
        self: &Arc<Self>,
        context: &RequestContext,
        info: &RequestInfo,
        headers: &HeaderMap,
    ) -> Outcome {
        self.read_with(context, info, headers, || false).await
    }

    /// As [`Cache::read`]. While `is_short_of_capacity` holds for the apiservers, consistent reads
    /// wait for the cache although forwarding them might be quicker.
    pub async fn read_with(
        self: &Arc<Self>,
        context: &RequestContext,
        info: &RequestInfo,
        headers: &HeaderMap,
        is_short_of_capacity: impl Fn() -> bool,
    ) -> Outcome {
        let outcome = self
            .decide(context, info, headers, is_short_of_capacity)
            .await;
        if let Some(counts) = self.counts(info.group(), info.resource()) {
            counts.add(outcome.result());
        }
        outcome
    }

    async fn decide(
        self: &Arc<Self>,
        context: &RequestContext,
        info: &RequestInfo,
        headers: &HeaderMap,
        is_short_of_capacity: impl Fn() -> bool,
    ) -> Outcome {
        let (group, version) = (info.group(), info.version());
        if !self
            .aggregation
            .is_local(&self.shared, group, version)
            .await
        {
            return Outcome::Forward(Forwarding::new(Miss::Aggregated, info.is_watch()));
        }
        let mut attempt = self.attempt(context, info, headers);
        let feed = attempt.as_ref().ok().and_then(Attempt::feed);
        let mut counted = None;
        if let (Ok(attempt), Some(feed)) = (&mut attempt, &feed) {
            (attempt.wait, counted) = attempt.choose_wait(feed, is_short_of_capacity);
        }
        let mut outcome = match (&attempt, &feed) {
            (Ok(attempt), _) if !attempt.could_be_served() => {
                Outcome::Forward(Forwarding::new(Miss::Narrow, false))
            }
            (Ok(attempt), Some(feed)) => serve(attempt, feed).await,
            (Ok(_), None) => Outcome::Forward(Forwarding::new(Miss::Cold, info.is_watch())),
            (Err(miss), _) => Outcome::Forward(Forwarding::new(*miss, info.is_watch())),
        };
        let attempt = attempt.ok().map(Attempt::for_queue);
        // A caller without rights must not occupy the queue.
        if let Outcome::Forward(forwarding) = &mut outcome
            && !matches!(forwarding.miss, Miss::Access | Miss::Small)
            && self.is_large_list(info)
        {
            let waiting = self.queue(
                attempt.as_ref(),
                forwarding.miss,
                queue_deadline(context, info),
            );
            match Box::pin(waiting).await {
                Queued::Served((response, is_stale)) => {
                    outcome = Outcome::Served(response, is_stale)
                }
                Queued::Permitted(permit) => forwarding.permit = Some(permit),
                Queued::TimedOut => outcome = Outcome::Rejected(queue_timeout(context, info)),
            }
        }
        if let (Outcome::Forward(forwarding), Some(attempt)) = (&mut outcome, &attempt)
            && !matches!(
                forwarding.miss,
                Miss::Parameters | Miss::TooLarge | Miss::Unavailable
            )
        {
            forwarding.relay = Relay::new(self, attempt);
        }
        match (feed, attempt) {
            (Some(feed), Some(attempt)) => account(feed, &attempt, counted, outcome),
            (None, Some(attempt)) if attempt.could_be_served() => {
                if let Outcome::Forward(forwarding) = &mut outcome {
                    forwarding.start = Some((Arc::clone(self), attempt.feed_key()));
                }
                outcome
            }
            _ => outcome,
        }
    }

    fn attempt<'a>(
        &'a self,
        context: &'a RequestContext,
        info: &'a RequestInfo,
        headers: &HeaderMap,
    ) -> Result<Attempt<'a>, Miss> {
        let mode = self.shared.cluster.identity_mode();
        if is_anonymous(&context.user) {
            return Err(Miss::Access);
        }
        let access_request =
            AccessRequest::new(&context.user, info, headers, mode).ok_or(Miss::Unreviewed)?;
        if !FeedKey::is_supported(info.group(), info.resource()) {
            return Err(Miss::Unsupported);
        }
        Ok(Attempt {
            cache: self,
            context,
            info,
            read: Read::parse(info, headers)?,
            access_request: Arc::new(access_request),
            is_narrow: info.verb() == Verb::Get || is_narrow(info.field_selector()),
            wait: Wait::Allowed,
            timeout: client_timeout(info),
        })
    }

    fn is_large_list(&self, info: &RequestInfo) -> bool {
        // An apiserver ignores the limit of a list at version 0.
        let is_page =
            info.resource_version() != "0" && info.limit().is_some_and(|it| it.get() <= PAGE_ITEMS);
        let is_streaming = info.send_initial_events() == Some(true) && info.allow_watch_bookmarks();
        let is_small = |encoding| {
            let feed = self.feed(info.group(), info.version(), info.resource(), encoding);
            let contents = feed.and_then(|it| it.contents());
            contents.is_some_and(|it| it.sizes().raw_bytes < SMALL_RESOURCE_BYTES)
        };
        (if info.is_watch() {
            is_streaming
        } else {
            info.is_list() && !is_page
        }) && !is_narrow(info.field_selector())
            && ![Encoding::Json, Encoding::Protobuf]
                .into_iter()
                .any(is_small)
    }

    /// Waits for a permit. If the cause of the miss goes away first, the cache serves it after all.
    async fn queue(
        &self,
        attempt: Option<&Attempt<'_>>,
        mut miss: Miss,
        deadline: Instant,
    ) -> Queued {
        let mut acquiring = pin!(self.forwarded_lists.load_full().acquire_owned());
        loop {
            let wait = QUEUE_RETRY.min(deadline.saturating_duration_since(clock::now()));
            let permit = timeout(wait, &mut acquiring)
                .await
                .ok()
                .and_then(Result::ok);
            // A list that has its permit does not wait for another review or proof.
            let is_retried = matches!(miss, Miss::Cold | Miss::Lagging)
                || (matches!(miss, Miss::Unreviewed | Miss::Barrier) && permit.is_none());
            if let Some(attempt) = attempt.filter(|_| is_retried)
                && let Some(feed) = attempt.feed().filter(|it| it.is_ready())
            {
                match attempt.serve(&feed).await {
                    Ok(served) => return Queued::Served(served),
                    Err(again) => miss = again,
                }
            }
            match permit {
                Some(permit) => return Queued::Permitted(permit),
                None if clock::now() >= deadline => return Queued::TimedOut,
                None => {}
            }
        }
    }
}

async fn serve(attempt: &Attempt<'_>, feed: &Arc<Feed>) -> Outcome {
    match attempt.serve(feed).await {
        Ok((response, is_stale)) => Outcome::Served(response, is_stale),
        Err(miss) => Outcome::Forward(Forwarding::new(miss, attempt.info.is_watch())),
    }
}

/// Counts a read for its feed, and keeps it among the concurrent reads for as long as it lasts.
fn account(
    feed: Arc<Feed>,
    attempt: &Attempt<'_>,
    counted: Option<CountedRead>,
    mut outcome: Outcome,
) -> Outcome {
    let is_watch = attempt.info.is_watch();
    if let Outcome::Served(response, is_stale) = outcome {
        feed.counts.hits.fetch_add(1, Ordering::Relaxed);
        feed.usage.note_use(is_watch);
        return Outcome::Served(count_until_sent(counted, is_watch, response), is_stale);
    }
    feed.counts.misses.fetch_add(1, Ordering::Relaxed);
    if let Outcome::Forward(forwarding) = &mut outcome {
        forwarding.counted = counted;
        // A loaded feed takes watches over, but would forward most consistent lists too.
        let is_missing = matches!(forwarding.miss, Miss::Cold | Miss::TooLarge);
        let would_be_saved = is_watch || (is_missing && attempt.read.version != Version::Latest);
        forwarding.missed = would_be_saved.then_some(feed);
    }
    outcome
}

/// A client with a timeout gets its 429 in time to retry.
fn queue_deadline(context: &RequestContext, info: &RequestInfo) -> Instant {
    let latest = clock::now() + QUEUE_TIMEOUT;
    client_timeout(info).map_or(latest, |it| latest.min(context.received + it / 2))
}

fn queue_timeout(context: &RequestContext, info: &RequestInfo) -> Refusal {
    let message = format!(
        "too many large lists of {} cannot be served from the cache; try again later, or list in pages of {PAGE_ITEMS}",
        info.resource()
    );
    let mut refusal = Refusal::new(
        Stage::Limit,
        StatusCode::TOO_MANY_REQUESTS,
        "TooManyRequests",
        message,
    );
    // Request ids are consecutive, which spreads the retries.
    refusal.retry_after = u32::try_from(context.id.0 % 5 + 1).ok();
    refusal
}
