//! One attempt to serve a read: find the contents, authorize, pass the barrier, respond.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::header::WARNING;
use http::{HeaderValue, Response};
use sluice_core::body::Body;
use sluice_core::context::RequestContext;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use tokio::time::{timeout, timeout_at};

use super::Outcome;
use super::plan::{self, FeedState, Plan, PlanInput, Proof, Resume, Serving};
use super::wait::{BRIEF_WAIT, Wait};
use crate::access::{AccessRequest, PendingWatch};
use crate::barrier::Barrier;
use crate::cache::Cache;
use crate::codec::Encoding;
use crate::contents::Contents;
use crate::feed::{Feed, FeedData, FeedKey, History, Link, Phase, RECONNECT_GRACE};
use crate::read::{Operation, Read, Version};
use crate::recheck::WatchCaller;
use crate::selector::Selector;
use crate::status::Miss;

/// The kubelet gives the watch of a secret one second to sync, and forwarding it costs little.
pub(super) const NARROW_WAIT: Duration = Duration::from_millis(250);

/// How long a watch in a burst lets others gather for a probe.
const BURST_PROBE_DELAY: Duration = Duration::from_millis(500);

/// The same for the watch of one name, and its whole wait, which leaves time to forward it.
const NAMED_PROBE_DELAY: Duration = Duration::from_millis(150);
pub(super) const NAMED_WAIT: Duration = Duration::from_millis(400);

/// How long any other read waits for a feed that is reconnecting or loading.
pub(super) const RECONNECT_WAIT: Duration = Duration::from_secs(10);

/// How long a watch in a burst waits for the events that it has missed. They take a second or two.
const HISTORY_WAIT: Duration = Duration::from_secs(5);

/// A response from the cache.
pub(super) struct Served {
    response: Response<Body>,
    /// No apiserver is reachable, and `staleFor` allows the response.
    is_stale: bool,
}

impl Served {
    fn fresh(response: Response<Body>) -> Self {
        Served {
            response,
            is_stale: false,
        }
    }

    pub(super) fn into_outcome(self) -> Outcome {
        Outcome::Served(self.response, self.is_stale)
    }
}

enum Unserved {
    Miss(Miss),
    /// The feed has given up its contents meanwhile, and may have new ones.
    Retired,
}

impl From<Miss> for Unserved {
    fn from(miss: Miss) -> Self {
        Unserved::Miss(miss)
    }
}

pub(super) struct Attempt<'a> {
    pub(super) cache: &'a Cache,
    pub(super) context: &'a RequestContext,
    pub(super) info: &'a RequestInfo,
    pub(super) read: Read<'a>,
    pub(super) access_request: Arc<AccessRequest>,
    pub(super) watch_caller: Option<Arc<dyn WatchCaller>>,
    /// It reads one name, or the objects of one node.
    pub(super) is_narrow: bool,
    pub(super) wait: Wait,
    /// The client's `timeout`.
    pub(super) timeout: Option<Duration>,
    /// Set for a node's resumed watch of a Secret or a ConfigMap.
    pub(super) volume: Option<Arc<PendingWatch>>,
}

impl Attempt<'_> {
    /// The feed in the read's encoding. A custom resource has no protobuf, so its JSON feed also
    /// serves a client whose second choice is JSON.
    pub(super) fn feed(&self) -> Option<Arc<Feed>> {
        let info = self.info;
        let find = |encoding| {
            self.cache
                .serving_feed(info.group(), info.version(), info.resource(), encoding)
        };
        let is_custom = |feed: &Arc<Feed>| {
            let link = feed.link.borrow();
            link.contents().is_some_and(|it| it.codec.is_custom)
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

    /// Whether it reads one name, so that its client may have little time. A Node is exempt,
    /// because it is watched only once, as the node starts.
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
    pub(super) fn in_time<T>(
        &self,
        wait: impl Future<Output = T>,
    ) -> impl Future<Output = Option<T>> {
        // The future is boxed, because each async function that passes it on would keep a copy.
        self.boxed_in_time(Box::pin(wait))
    }

    async fn boxed_in_time<T>(&self, wait: impl Future<Output = T> + Unpin) -> Option<T> {
        let duration = match self.read.operation {
            Operation::Watch(options) => options.timeout,
            Operation::List(_) | Operation::Get => None,
        };
        let timeout = self.timeout.into_iter().chain(duration).min();
        let access = &self.cache.access;
        let received = self.context.received;
        let deadline = timeout.map(|timeout| received + timeout / 4);
        let Some(volume) = &self.volume else {
            return until(deadline, wait).await;
        };
        // A node's resumed watch of a volume also has one deadline for all its waits together.
        let feed = self.feed();
        let held = Box::pin(access.hold(&self.access_request, feed.as_deref(), received, wait));
        let held = volume.needed.run_until_cancelled(held);
        // This wait is long enough to delay a shutdown, so draining the connection ends it.
        let closing = self.context.close_token();
        Box::pin(until(deadline, closing.run_until_cancelled(held))).await???
    }

    /// Whether its client has the objects already. One that lists again names its last version too.
    pub(super) fn is_resumed(&self) -> bool {
        let is_relist = self.info.is_watch() && matches!(self.read.version, Version::AtLeast(_));
        is_relist || self.resumes_from().is_some()
    }

    pub(super) fn is_volume_watch(&self) -> bool {
        self.info.is_watch() && self.access_request.is_of_volume()
    }

    /// Registers a node's resumed watch of a volume, so that a new pod can end its waits.
    pub(super) fn register_volume(&mut self) {
        let seen = match self.read.version {
            Version::AtLeast(revision) if self.info.is_watch() => Some(revision),
            _ => None,
        };
        if let Some(seen) = self.resumes_from().or(seen) {
            let pending = self.cache.access.add_pending(&self.access_request, seen);
            self.volume = pending.map(Arc::new);
        }
    }

    /// Serves a lone consistent read if nothing at all has been written, which one probe shows.
    /// With [`Wait::Brief`], a quick proof will do too.
    async fn serve_if_quick(&self, feed: &Arc<Feed>) -> Option<Served> {
        let FeedData { contents, barrier } = feed.data()?;
        let is_brief = self.wait == Wait::Brief;
        let is_quiet = feed.is_ready() && barrier.is_quiet();
        if !(is_quiet || is_brief) {
            return None;
        }
        feed.usage.note_read(clock::now());
        let serving = async {
            let selector = self.selector(&contents)?;
            self.authorize(&contents).await.ok()?;
            let deadline = clock::now() + BRIEF_WAIT;
            if !(is_quiet && barrier.pass_at_once(&contents).await) {
                (is_brief && clock::now() < deadline).then_some(())?;
                let passing = Box::pin(barrier.pass(&contents, Duration::ZERO));
                timeout_at(deadline.into(), passing)
                    .await
                    .ok()?
                    .then_some(())?;
            }
            // A version in the future is the apiserver's error to report.
            let is_current = self.read.version == Version::Latest || !self.needs_barrier(&contents);
            is_current.then_some(())?;
            self.respond(feed, &contents, selector).await.ok()
        };
        let response = self.in_time(timeout(NARROW_WAIT, serving)).await;
        Some(Served::fresh(response?.ok()??))
    }

    pub(super) async fn serve(&self, feed: &Arc<Feed>) -> Result<Served, Miss> {
        // Lone consistent lists are mostly forwarded, so they do not keep the feed's checks running.
        // With a metastore they do, since it serves them once a check has confirmed it.
        let has_metastore = || self.cache.shared.settings.load().metastore_prefix.is_some();
        if self.wait == Wait::Never && !self.is_narrow && !has_metastore() {
            feed.usage.note_request(clock::now());
        } else {
            feed.usage.note_read(clock::now());
        }
        // The read gets one more attempt if its feed has lost its contents or its apiserver
        // meanwhile, because the feed may soon have new ones.
        let has_moved = || !feed.is_ready() || feed.was_connected_since(self.context.received);
        match self.serve_once(feed).await {
            Ok(served) => return Ok(served),
            Err(Unserved::Retired) => {}
            // The barrier has lost its apiserver.
            Err(Unserved::Miss(Miss::Barrier)) if !self.is_narrow && has_moved() => {}
            Err(Unserved::Miss(miss)) => return Err(miss),
        }
        match Box::pin(self.serve_once(feed)).await {
            Ok(served) => Ok(served),
            Err(Unserved::Retired) => Err(Miss::Lagging),
            Err(Unserved::Miss(miss)) => Err(miss),
        }
    }

    async fn serve_once(&self, feed: &Arc<Feed>) -> Result<Served, Unserved> {
        // A read waits for its feed only once, so the second plan ends the loop.
        let mut may_wait_for_feed = true;
        loop {
            let link = feed.link.borrow().clone();
            let (plan, selector) = self.plan(feed, &link, may_wait_for_feed);
            match plan {
                Plan::Forward(miss) => return Err(miss.into()),
                Plan::WaitForFeed => {
                    self.in_time(self.wait_for_feed(feed, link.reconnecting_since))
                        .await;
                    may_wait_for_feed = false;
                }
                Plan::ServeIfQuick => {
                    return Ok(self.serve_if_quick(feed).await.ok_or(Miss::Small)?);
                }
                Plan::Serve(serving) => {
                    let selector = selector.ok_or(Miss::Parameters)?;
                    return self.serve_from(feed, &link, serving, selector).await;
                }
            }
        }
    }

    /// The plan for a feed in this state, and the selector that a [`Plan::Serve`] needs.
    pub(super) fn plan(
        &self,
        feed: &Feed,
        link: &Link,
        may_wait_for_feed: bool,
    ) -> (Plan, Option<Selector>) {
        // The plan of a read that never waits does not depend on the contents.
        let data = link.data.as_ref().filter(|_| self.wait != Wait::Never);
        let contents = data.map(|data| &*data.contents);
        let selector = contents.and_then(|contents| self.selector(contents));
        let input = PlanInput {
            feed: feed_state(feed, link),
            wait: self.wait,
            may_wait_for_feed,
            is_narrow: self.is_narrow,
            has_valid_selector: selector.is_some(),
            proof: match data.filter(|data| self.needs_barrier(&data.contents)) {
                Some(data) if data.barrier.uses_metastore() => Proof::Metastore,
                Some(_) => Proof::Probe,
                None => Proof::NotNeeded,
            },
            resume: self.resumes_from().map(|seen| resume(feed, contents, seen)),
        };
        (plan::choose(input), selector)
    }

    async fn serve_from(
        &self,
        feed: &Arc<Feed>,
        link: &Link,
        serving: Serving,
        selector: Selector,
    ) -> Result<Served, Unserved> {
        let FeedData { contents, barrier } = link.data.as_ref().ok_or(Unserved::Retired)?;
        match serving {
            Serving::Now => self.authorize(contents).await?,
            Serving::Stale => self.authorize_in_outage(link.since).await?,
            Serving::AfterProof => {
                // The read is authorized first, so that a caller without rights causes no probe.
                self.authorize(contents).await?;
                let passing = Box::pin(self.in_time(self.pass(contents, barrier)));
                let passed = contents.retired.run_until_cancelled(passing).await;
                if passed.ok_or(Unserved::Retired)? != Some(true) {
                    return Err(Miss::Barrier.into());
                }
            }
            Serving::AfterBackfill => {
                let history = Box::pin(self.authorize_and_fill_back(feed, contents)).await?;
                if history == History::Expired {
                    return Ok(Served::fresh(self.respond_expired(contents)));
                }
            }
        }
        if self.is_volume_watch() && !self.cache.may_serve_volume_watches() {
            return Err(Miss::Narrow.into());
        }
        let mut response = match self.respond(feed, contents, selector).await {
            // Retired contents are empty, so their miss says nothing about the read.
            Err(_) if contents.retired.is_cancelled() => return Err(Unserved::Retired),
            response => response?,
        };
        if serving != Serving::Stale {
            return Ok(Served::fresh(response));
        }
        let seconds = clock::since(link.since).as_secs();
        let warning = format!(
            "299 - \"no apiserver is reachable; this response is from a cache that was last updated {seconds}s ago\""
        );
        let warning = HeaderValue::try_from(warning).expect("the text is ASCII");
        response.headers_mut().append(WARNING, warning);
        Ok(Served {
            response,
            is_stale: true,
        })
    }

    /// With [`History::Expired`] the watch may be unreviewed, and must get nothing but the 410.
    async fn authorize_and_fill_back(
        &self,
        feed: &Feed,
        contents: &Contents,
    ) -> Result<History, Miss> {
        let seen = self.resumes_from().ok_or(Miss::History)?;
        let mut sent_expiry = None;
        if self.access_request.is_of_volume() {
            let is_missing = feed.history_above(contents, seen) == History::Missing;
            if is_missing && self.cache.access.is_loading_pods() {
                // By the time it is authorized, the apiservers may have dropped these events.
                feed.backfill.request(seen);
            }
            // A node's watches take this lock in turn. If one of them gets a 410 after its review,
            // the others get theirs without a review, up to the same version.
            let locking = feed.backfill.sent_expiries.lock(&self.context.user.name);
            let locked = self.in_time(timeout(HISTORY_WAIT, locking)).await;
            sent_expiry = locked.and_then(Result::ok);
        }
        match feed.history_above(contents, seen) {
            History::Expired if sent_expiry.as_deref() >= Some(&seen) => {
                return Ok(History::Expired);
            }
            History::Expired | History::Missing => {}
            // Each of the node's watches needs its own review, so they need not wait for this one.
            History::Complete | History::Unavailable => sent_expiry = None,
        }
        self.authorize(contents).await?;
        let filling = timeout(HISTORY_WAIT, feed.fill_back(contents, seen));
        self.in_time(filling).await;
        let history = feed.history_above(contents, seen);
        if let Some(mut newest) = sent_expiry.filter(|_| history == History::Expired) {
            *newest = seen.max(*newest);
        }
        Ok(history)
    }

    pub(super) fn resumes_from(&self) -> Option<u64> {
        match &self.read.operation {
            Operation::Watch(options) => options.after,
            _ => None,
        }
    }

    /// Waits while an apiserver is reachable and the feed is likely to be back soon.
    async fn wait_for_feed(&self, feed: &Feed, since: Instant) {
        // A narrow read is cheap to forward, so it waits only briefly. A watch that resumes is the
        // exception: its client has the objects already, and an apiserver would only send it a 410.
        let wait = if self.is_narrow && self.resumes_from().is_none() {
            NARROW_WAIT
        } else {
            RECONNECT_WAIT
        };
        let wait = wait.min(RECONNECT_GRACE.saturating_sub(clock::since(since)));
        let access = &self.cache.access;
        let may_hold = self.resumes_from().is_some() && self.access_request.is_of_volume();
        let awaits_apiservers = access.awaits_apiservers(&self.access_request);
        let mut changes = feed.link.subscribe();
        let shared = &self.cache.shared;
        let may_be_stale =
            self.read.version != Version::Latest && shared.settings.load().stale_for.is_some();
        // In an outage the wait ends at once if the read may be served stale, or if no apiserver is
        // ready.
        let is_outage =
            |it: &Link| it.is_unreachable && (may_be_stale || !shared.cluster.is_ready());
        let is_pending = |link: &Link| link.phase == Phase::Reconnecting || link.is_loading();
        let is_settled = |link: &Link| !is_pending(link) || is_outage(link);
        let is_late = timeout(wait, changes.wait_for(is_settled)).await.is_err();
        let loading = access.load_deadline(Some(feed), self.context.received);
        // A node's resumed watch of a volume waits longer while the apiservers start or a feed
        // loads. The caller's `in_time` limits this wait.
        if is_late && may_hold && (awaits_apiservers || loading.is_some()) {
            drop(changes.wait_for(is_settled).await);
        }
    }

    pub(super) fn selector(&self, contents: &Contents) -> Option<Selector> {
        let codec = &contents.codec;
        let namespace = self.read.namespace;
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

    /// Waits for proof that the contents are new enough for the read. Returns whether it arrived.
    async fn pass(&self, contents: &Contents, barrier: &Barrier) -> bool {
        let passing = async {
            match (self.wait == Wait::InBurst, self.is_narrow) {
                (true, _) if self.is_urgent() => {
                    timeout(NAMED_WAIT, barrier.pass(contents, NAMED_PROBE_DELAY)).await == Ok(true)
                }
                (true, _) => barrier.pass(contents, BURST_PROBE_DELAY).await,
                // A lone narrow read is not worth a probe, so only the metastore may prove it.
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
}

async fn until<T>(deadline: Option<Instant>, wait: impl Future<Output = T>) -> Option<T> {
    match deadline {
        Some(deadline) => timeout_at(deadline.into(), wait).await.ok(),
        None => Some(wait.await),
    }
}

fn feed_state(feed: &Feed, link: &Link) -> FeedState {
    let is_stale = || link.serves_stale(feed.shared.settings.load().stale_for);
    match (link.phase, &link.data) {
        _ if feed.is_displaced() => FeedState::TooLarge,
        (Phase::Ready, Some(data)) if !data.barrier.is_behind() => FeedState::Current,
        (Phase::Ready, _) => FeedState::Behind,
        (Phase::Reconnecting, _) if is_stale() => FeedState::Stale,
        (Phase::Reconnecting, _) => FeedState::Reconnecting,
        (Phase::Loading, _) if link.is_loading() => FeedState::Loading,
        (Phase::Loading, _) => FeedState::Failing,
        (Phase::TooLarge, _) => FeedState::TooLarge,
        (Phase::Unavailable, _) => FeedState::Unavailable,
    }
}

fn resume(feed: &Feed, contents: Option<&Contents>, seen: u64) -> Resume {
    let Some(contents) = contents else {
        return Resume::Backfill;
    };
    // After a gap or wrong contents, the cache decides by itself whether the watch goes on or gets
    // a 410.
    let knows_result = || feed.gap_after(seen).is_some() || feed.is_wrong_at(contents, seen);
    match feed.history_above(contents, seen) {
        History::Complete => Resume::Cached,
        History::Missing | History::Expired => Resume::Backfill,
        History::Unavailable if knows_result() => Resume::Cached,
        History::Unavailable => Resume::OnlyUpstream,
    }
}
