//! The cache's entry point for requests: serve, forward or reject.

mod attempt;
mod forward;
mod list;
mod watch;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, Response, StatusCode};
use sluice_core::body::Body;
use sluice_core::context::RequestContext;
use sluice_core::request::{RequestInfo, Verb};
use sluice_core::runtime::clock;
use sluice_core::status::{Refusal, Stage};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use crate::access::Question;
use crate::cache::Cache;
use crate::codec::Encoding;
use crate::feed::FeedKey;
use crate::read::Read;
use crate::selector::is_narrow;
use crate::status::{Miss, ReadResult};
use attempt::{Attempt, Served};

pub use forward::Forwarding;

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
    /// feed, and checks neither the caller's rights nor the resource version.
    #[must_use]
    pub fn predict(&self, info: &RequestInfo) -> &'static str {
        let is_ready = |encoding| {
            let feed = self.feed(info.group(), info.version(), info.resource(), encoding);
            feed.is_some_and(|it| it.is_ready())
        };
        let miss = match Read::parse(info, &HeaderMap::new()) {
            _ if !FeedKey::is_supported(info.group(), info.resource()) => Miss::Unsupported,
            Err(miss) => miss,
            Ok(_) if is_ready(Encoding::Json) || is_ready(Encoding::Protobuf) => {
                return ReadResult::Hit.name();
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
        let outcome = self.decide(context, info, headers).await;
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
    ) -> Outcome {
        let served = |(response, is_stale): Served| Outcome::Served(response, is_stale);
        let attempt = self.attempt(context, info, headers);
        let miss = match &attempt {
            Ok(attempt) => match attempt.serve().await {
                Ok(response) => return served(response),
                Err(miss) => miss,
            },
            Err(miss) => *miss,
        };
        let attempt = attempt.ok();
        let mut permit = None;
        // A caller without rights must not occupy the queue.
        if miss != Miss::Access && self.is_large_list(info) {
            match Box::pin(self.queue(attempt.as_ref(), miss)).await {
                Queued::Served(response) => return served(response),
                Queued::Permitted(it) => permit = Some(it),
                Queued::TimedOut => return Outcome::Rejected(queue_timeout(context, info)),
            }
        }
        let start = attempt.filter(|it| it.feed().is_none()).map(|attempt| {
            let key = FeedKey {
                group: info.group().to_owned(),
                version: info.version().to_owned(),
                resource: info.resource().to_owned(),
                encoding: attempt.read.encoding,
            };
            (Arc::clone(self), key)
        });
        Outcome::Forward(Forwarding {
            miss,
            permit,
            is_watch: info.is_watch(),
            start,
        })
    }

    fn attempt<'a>(
        &'a self,
        context: &'a RequestContext,
        info: &'a RequestInfo,
        headers: &HeaderMap,
    ) -> Result<Attempt<'a>, Miss> {
        let mode = self.shared.cluster.identity_mode();
        let question = Question::new(&context.user, info, headers, mode).ok_or(Miss::Access)?;
        if !FeedKey::is_supported(info.group(), info.resource()) {
            return Err(Miss::Unsupported);
        }
        Ok(Attempt {
            cache: self,
            context,
            info,
            read: Read::parse(info, headers)?,
            question: Arc::new(question),
            is_narrow: info.verb() == Verb::Get || is_narrow(info.field_selector()),
        })
    }

    fn is_large_list(&self, info: &RequestInfo) -> bool {
        // An apiserver ignores the limit of a list at version 0.
        let is_page =
            info.resource_version() != "0" && info.limit().is_some_and(|it| it.get() <= PAGE_ITEMS);
        let is_streaming = info.send_initial_events() == Some(true) && info.allow_watch_bookmarks();
        let is_small = |encoding| {
            let feed = self.feed(info.group(), info.version(), info.resource(), encoding);
            let data = feed.and_then(|it| it.link.borrow().data.clone());
            data.is_some_and(|(contents, _)| contents.sizes().raw_bytes < SMALL_RESOURCE_BYTES)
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

    /// Waits for a permit. If the feed becomes ready first, the cache serves the list after all.
    async fn queue(&self, attempt: Option<&Attempt<'_>>, miss: Miss) -> Queued {
        let mut attempt = attempt.filter(|_| matches!(miss, Miss::Cold | Miss::Lagging));
        let deadline = clock::now() + QUEUE_TIMEOUT;
        let mut acquiring = pin!(self.forwarded_lists.load_full().acquire_owned());
        while clock::now() < deadline {
            let permit = timeout(QUEUE_RETRY, &mut acquiring)
                .await
                .ok()
                .and_then(Result::ok);
            let is_ready = |it: &mut &Attempt<'_>| it.feed().is_some_and(|feed| feed.is_ready());
            if let Some(attempt) = attempt.take_if(is_ready)
                && let Ok(served) = attempt.serve().await
            {
                return Queued::Served(served);
            }
            if let Some(permit) = permit {
                return Queued::Permitted(permit);
            }
        }
        Queued::TimedOut
    }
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
