//! One attempt to serve a read: find the contents, authorize, pass the barrier, respond.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, VARY, WARNING};
use http::{HeaderValue, Response};
use sluice_core::body::Body;
use sluice_core::context::RequestContext;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_core::status::ORIGIN_HEADER;
use tokio::time::{timeout, timeout_at};

use super::list::ListBody;
use super::wait::Wait;
use super::watch::{EXPIRED, REBUILT, WatchBody};
use crate::access::{Decision, Question};
use crate::barrier::Barrier;
use crate::cache::Cache;
use crate::codec::Encoding;
use crate::contents::{Contents, WatchStart};
use crate::feed::{Feed, FeedKey, History, Link, Phase, RECONNECT_GRACE};
use crate::object;
use crate::read::{Operation, Read, Version, WatchOptions};
use crate::selector::Selector;
use crate::status::Miss;

/// The kubelet gives the watch of a secret one second to sync, and forwarding it costs little.
const NARROW_WAIT: Duration = Duration::from_millis(250);

/// How long a watch in a crowd lets others gather for a probe.
const CROWD_PATIENCE: Duration = Duration::from_millis(500);

/// The same for the watch of one name, and its whole wait, which leaves time to forward it.
const NAMED_PATIENCE: Duration = Duration::from_millis(150);
pub(super) const NAMED_WAIT: Duration = Duration::from_millis(400);

/// How long any other read waits for a feed that is reconnecting or loading.
const RECONNECT_WAIT: Duration = Duration::from_secs(10);

/// How long a watch in a crowd waits for the events that it has missed. They take a second or two.
const HISTORY_WAIT: Duration = Duration::from_secs(5);

/// A response, and whether it is stale.
pub(super) type Served = (Response<Body>, bool);

/// What a read is served from, and whether it must pass the barrier first.
type Prepared<'a> = (&'a Arc<Contents>, &'a Arc<Barrier>, Selector, bool);

pub(super) struct Attempt<'a> {
    pub(super) cache: &'a Cache,
    pub(super) context: &'a RequestContext,
    pub(super) info: &'a RequestInfo,
    pub(super) read: Read<'a>,
    pub(super) question: Arc<Question>,
    /// It reads one name or one node.
    pub(super) is_narrow: bool,
    pub(super) wait: Wait,
    /// The client's `timeout`.
    pub(super) timeout: Option<Duration>,
}

impl Attempt<'_> {
    pub(super) fn feed(&self) -> Option<Arc<Feed>> {
        let info = self.info;
        let find = |encoding| {
            self.cache
                .feed(info.group(), info.version(), info.resource(), encoding)
        };
        let is_custom = |feed: &Arc<Feed>| {
            let link = feed.link.borrow();
            link.data.as_ref().is_some_and(|(it, _)| it.codec.is_custom)
        };
        find(self.read.encoding).or_else(|| {
            self.read
                .falls_back_to_json
                .then(|| find(Encoding::Json))?
                .filter(is_custom)
        })
    }

    pub(super) fn feed_key(&self) -> FeedKey {
        FeedKey {
            group: self.info.group().to_owned(),
            version: self.info.version().to_owned(),
            resource: self.info.resource().to_owned(),
            encoding: self.read.encoding,
        }
    }

    /// Whether it reads one name. That of a node is exempt: it is watched once, as the node starts.
    pub(super) fn is_urgent(&self) -> bool {
        let info = self.info;
        !info.name().is_empty() && (info.group(), info.resource()) != ("", "nodes")
    }

    pub(super) fn needs_barrier(&self, contents: &Contents) -> bool {
        match self.read.version {
            Version::Any => false,
            Version::Latest => true,
            Version::AtLeast(revision) | Version::Exact(revision) => revision > contents.revision(),
        }
    }

    /// Gives up after a quarter of the client's timeout, which leaves the rest for forwarding.
    async fn in_time<T>(&self, wait: impl Future<Output = T>) -> Option<T> {
        let duration = match self.read.operation {
            Operation::Watch(options) => options.timeout,
            Operation::List(_) | Operation::Get => None,
        };
        match self.timeout.into_iter().chain(duration).min() {
            Some(timeout) => {
                let deadline = self.context.received + timeout / 4;
                Box::pin(timeout_at(deadline.into(), wait)).await.ok()
            }
            None => Some(wait.await),
        }
    }

    /// Serves a lone consistent read if nothing at all has been written, which one probe shows.
    pub(super) async fn serve_if_quiet(&self, feed: &Arc<Feed>) -> Option<Served> {
        let (contents, barrier) = feed.link.borrow().data.clone()?;
        if !feed.is_ready() || !barrier.is_quiet() {
            return None;
        }
        feed.usage.note_read(clock::now());
        let serving = async {
            let selector = self.selector(&contents)?;
            self.authorize(None).await.ok()?;
            barrier.pass_at_once(&contents).await.then_some(())?;
            // A version in the future is the apiserver's error to report.
            let is_current = self.read.version == Version::Latest || !self.needs_barrier(&contents);
            is_current.then_some(())?;
            self.respond(feed, &contents, selector).await.ok()
        };
        let response = Box::pin(self.in_time(timeout(NARROW_WAIT, serving))).await;
        Some((response?.ok()??, false))
    }

    pub(super) async fn serve(&self, feed: &Arc<Feed>) -> Result<Served, Miss> {
        feed.usage.note_read(clock::now());
        let mut result = self.serve_from(feed).await;
        let has_moved = || !feed.is_ready() || feed.was_connected_since(self.context.received);
        // The feed has relisted meanwhile, or the barrier has lost its apiserver.
        if matches!(result, Err(None))
            || (matches!(result, Err(Some(Miss::Barrier))) && !self.is_narrow && has_moved())
        {
            result = Box::pin(self.serve_from(feed)).await;
        }
        result.map_err(|miss| miss.unwrap_or(Miss::Lagging))
    }

    /// The error is `None` if the contents were retired.
    async fn serve_from(&self, feed: &Arc<Feed>) -> Result<Served, Option<Miss>> {
        let mut link = feed.link.borrow().clone();
        if self.waits_for(&link) {
            Box::pin(self.in_time(self.wait_for_feed(feed, link.hopeful_since))).await;
            link = feed.link.borrow().clone();
        }
        let is_stale = link.serves_stale(self.cache.shared.settings.load().stale_for);
        let (contents, barrier, selector, needs_barrier) = self.prepare(feed, &link, is_stale)?;
        self.authorize(is_stale.then_some(link.since)).await?;
        if let Some(seen) = self.resumes_from().filter(|_| self.wait == Wait::InCrowd) {
            let filling = timeout(HISTORY_WAIT, feed.fill_back(contents, seen));
            Box::pin(self.in_time(filling)).await;
        }
        if needs_barrier {
            let passing = Box::pin(self.in_time(self.pass(contents, barrier)));
            let passed = contents.retired.run_until_cancelled(passing).await;
            if passed.ok_or(None)? != Some(true) {
                return Err(Some(Miss::Barrier));
            }
        }
        let response = self.respond(feed, contents, selector).await;
        let mut response =
            response.map_err(|miss| (!contents.retired.is_cancelled()).then_some(miss))?;
        if !is_stale {
            return Ok((response, false));
        }
        let seconds = clock::since(link.since).as_secs();
        let warning = format!(
            "299 - \"no apiserver is reachable; this response is from a cache that was last updated {seconds}s ago\""
        );
        let warning = HeaderValue::try_from(warning).expect("the text is ASCII");
        response.headers_mut().append(WARNING, warning);
        Ok((response, true))
    }

    /// The checks that need no apiserver.
    pub(super) fn prepare<'l>(
        &self,
        feed: &Feed,
        link: &'l Link,
        is_stale: bool,
    ) -> Result<Prepared<'l>, Miss> {
        let (contents, barrier) = match (link.phase, &link.data) {
            (Phase::Ready, Some(data)) if !data.1.is_behind() => data,
            (Phase::Reconnecting, Some(data)) if is_stale => data,
            (Phase::Ready | Phase::Reconnecting, _) => return Err(Miss::Lagging),
            (Phase::Loading, _) => return Err(Miss::Cold),
            (Phase::TooLarge, _) => return Err(Miss::TooLarge),
            (Phase::Unavailable, _) => return Err(Miss::Unavailable),
        };
        let selector = self.selector(contents).ok_or(Miss::Parameters)?;
        let needs_barrier = self.needs_barrier(contents);
        if needs_barrier && is_stale {
            return Err(Miss::Lagging);
        }
        if needs_barrier
            && self.is_narrow
            && self.wait != Wait::InCrowd
            && !barrier.uses_metastore()
        {
            return Err(Miss::Narrow);
        }
        // Before the review, which would be in vain.
        if let Some(seen) = self.resumes_from() {
            let can_respond = match feed.history_above(contents, seen) {
                History::Complete => true,
                History::Missing | History::Expired => self.wait == Wait::InCrowd && !is_stale,
                History::Unavailable => {
                    feed.gap_after(seen).is_some() || feed.is_wrong_at(contents, seen)
                }
            };
            can_respond.then_some(()).ok_or(Miss::History)?;
        }
        Ok((contents, barrier, selector, needs_barrier))
    }

    pub(super) fn resumes_from(&self) -> Option<u64> {
        match &self.read.operation {
            Operation::Watch(options) => options.after,
            _ => None,
        }
    }

    async fn authorize(&self, outage_since: Option<Instant>) -> Result<(), Miss> {
        let (access, cluster) = (&self.cache.access, &*self.cache.shared.cluster);
        if let Some(since) = outage_since {
            let allowed = Box::pin(access.allowed_before_outage(&self.question, since));
            return allowed.await.then_some(()).ok_or(Miss::Access);
        }
        // An informer that lists again names its last version too.
        let is_relist = self.info.is_watch() && matches!(self.read.version, Version::AtLeast(_));
        let is_resumed = is_relist || self.resumes_from().is_some();
        let deciding = access.decide(cluster, &self.question, is_resumed);
        match self.in_time(deciding).await {
            Some(Decision::Allowed) => Ok(()),
            Some(Decision::Denied) => Err(Miss::Access),
            Some(Decision::Failed) | None => Err(Miss::Unreviewed),
        }
    }

    /// Whether it waits for a feed that is in this state.
    fn waits_for(&self, link: &Link) -> bool {
        match link.phase {
            Phase::Reconnecting => true,
            Phase::Loading => {
                link.is_loading() && self.wait == Wait::InCrowd && self.resumes_from().is_some()
            }
            Phase::Ready | Phase::TooLarge | Phase::Unavailable => false,
        }
    }

    /// Waits while an apiserver is reachable and the feed is likely to be back soon.
    async fn wait_for_feed(&self, feed: &Feed, since: Instant) {
        // Nothing waits for a watch that resumes, and it would only get a 410 from an apiserver.
        let wait = if self.is_narrow && self.resumes_from().is_none() {
            NARROW_WAIT
        } else {
            RECONNECT_WAIT
        };
        let wait = wait.min(RECONNECT_GRACE.saturating_sub(clock::since(since)));
        let mut changes = feed.link.subscribe();
        let shared = &self.cache.shared;
        let may_be_stale =
            self.read.version != Version::Latest && shared.settings.load().stale_for.is_some();
        let is_outage =
            |it: &Link| it.is_unreachable && (may_be_stale || !shared.cluster.is_ready());
        let settled = changes.wait_for(|link| !self.waits_for(link) || is_outage(link));
        drop(timeout(wait, settled).await);
    }

    pub(super) fn selector(&self, contents: &Contents) -> Option<Selector> {
        let (codec, namespace) = (&contents.codec, self.read.namespace);
        let selector = Selector::new(
            codec,
            namespace,
            self.info.label_selector(),
            self.info.field_selector(),
        )?;
        let is_valid = match &self.read.operation {
            Operation::Get => codec.is_namespaced != namespace.is_empty(),
            Operation::List(paging) => paging.start.is_empty() || !selector.is_single_key(),
            Operation::Watch(_) => true,
        };
        is_valid.then(|| selector.in_form(codec, self.read.form))?
    }

    async fn pass(&self, contents: &Contents, barrier: &Barrier) -> bool {
        let passing = async {
            match (self.wait == Wait::InCrowd, self.is_narrow) {
                (true, _) if self.is_urgent() => {
                    timeout(NAMED_WAIT, barrier.pass(contents, NAMED_PATIENCE)).await == Ok(true)
                }
                (true, _) => barrier.pass(contents, CROWD_PATIENCE).await,
                (false, true) => barrier.pass_locally(contents, NARROW_WAIT).await == Some(true),
                (false, false) => barrier.pass(contents, Duration::ZERO).await,
            }
        };
        match self.read.version {
            Version::AtLeast(revision) | Version::Exact(revision) => tokio::select! {
                () = contents.reached(revision) => true,
                // If the revision is still in the future, the apiserver reports that.
                _ = passing => contents.revision() >= revision,
            },
            Version::Any | Version::Latest => passing.await,
        }
    }

    async fn respond(
        &self,
        feed: &Arc<Feed>,
        contents: &Arc<Contents>,
        selector: Selector,
    ) -> Result<Response<Body>, Miss> {
        let (codec, mut is_compressed) = (contents.codec_for(&selector), false);
        let body = match &self.read.operation {
            Operation::Get => {
                let object = contents.get(&object::key(self.read.namespace, self.info.name()));
                Body::from(codec.whole_object(&*object.ok_or(Miss::NotFound)?))
            }
            Operation::List(paging) => {
                let exact = match self.read.version {
                    Version::Exact(revision) => Some(revision),
                    _ => None,
                };
                let snapshot = contents
                    .snapshot(&selector, &paging.start, exact)
                    .ok_or(Miss::History)?;
                let (selector, gzip) = (Arc::new(selector), self.read.accepts_gzip);
                let body = Box::pin(ListBody::new(
                    (&self.cache.shared.responses, contents),
                    snapshot,
                    &selector,
                    paging.limit,
                    gzip,
                    self.timeout.map(|it| self.context.received + it),
                ))
                .await;
                is_compressed = body.is_compressed();
                Body::boxed(body)
            }
            Operation::Watch(options) => match watch_start(feed, contents, &selector, options) {
                Ok(start) => {
                    let selector = Arc::new(selector);
                    let body = Box::pin(WatchBody::new(
                        (feed, contents),
                        &selector,
                        (*options, start),
                        self.context,
                    ));
                    Body::boxed(body.await.ok_or(Miss::History)?)
                }
                Err(why) => Body::from(codec.expired_event(why)),
            },
        };
        let mut response = Response::new(body);
        let headers = response.headers_mut();
        headers.insert(
            CONTENT_TYPE,
            codec.encoding.content_type(self.info.is_watch()),
        );
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
        headers.insert(ORIGIN_HEADER, HeaderValue::from_static("cache"));
        for warning in &contents.warnings {
            headers.append(WARNING, warning.clone());
        }
        if is_compressed {
            headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            headers.insert(VARY, HeaderValue::from_static("Accept-Encoding"));
        }
        Ok(response)
    }
}

/// The error is the message of the 410 that the watch gets instead.
fn watch_start(
    feed: &Feed,
    contents: &Contents,
    selector: &Selector,
    options: &WatchOptions,
) -> Result<WatchStart, &'static str> {
    let after = match options.after {
        Some(after) if feed.is_wrong_at(contents, after) => return Err(REBUILT),
        Some(after) => after,
        None if options.sends_initial_events => return Ok(WatchStart::WithSnapshot),
        None => return Ok(WatchStart::Now),
    };
    match feed.gap_after(after) {
        Some(gap) if after < contents.oldest_revision() => {
            let revision = gap.cross(contents, selector, after);
            revision.map(WatchStart::Above).ok_or(EXPIRED)
        }
        _ if feed.history_above(contents, after) == History::Expired => Err(EXPIRED),
        _ => Ok(WatchStart::After(after)),
    }
}
