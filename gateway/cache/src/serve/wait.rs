//! Decides whether a consistent read waits for proof that the cache is current.
//!
//! A proof can take a second. The read waits only if an apiserver would take as long to send the
//! result, or if it is a watch of nodes that join. Any other list waits only briefly, or while
//! it is queued.

use std::sync::Arc;
use std::time::Duration;

use http::Response;
use sluice_core::body::Body;
use sluice_core::runtime::clock;

use super::attempt::{Attempt, NAMED_WAIT};
use crate::contents::Contents;
use crate::feed::{BURST_SIZE, CountedRead, Feed, History, Phase};
use crate::read::{Operation, Version};

/// The size of page that kubectl and client-go ask for.
const PAGE_ITEMS: u64 = 500;

/// A busy resource's next event gives the proof within this time. An apiserver needs longer to send
/// a list of [`BRIEF_WAIT_BYTES_MIN`].
pub(super) const BRIEF_WAIT: Duration = Duration::from_millis(50);
const BRIEF_WAIT_BYTES_MIN: u64 = 8 << 20;
/// A resource without an event in this time would almost always let that wait pass in vain.
const BUSY_WITHIN: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// The read is forwarded, unless one probe proves the cache current.
    Never,
    /// As `Never`, but any proof within [`BRIEF_WAIT`] will do.
    Brief,
    /// The read needs no proof, or requests one at once.
    Allowed,
    /// A watch that lets others gather for the proof, or that waits for the history to resume from.
    InBurst,
    /// As `Allowed`, but the read also waits for a slow review, because its seats end any wait.
    Queued,
}

impl Attempt<'_> {
    /// False for a read that even a loaded feed would forward, and that therefore starts none.
    pub(super) fn could_be_served(&self) -> bool {
        !self.is_narrow
            || self.read.version != Version::Latest
            || self.info.is_watch()
            || self.cache.shared.settings.load().metastore_prefix.is_some()
    }

    /// A list in the queue waits anyway, so it may as well wait for a proof.
    pub(super) fn for_queue(mut self) -> Self {
        if self.wait != Wait::InBurst {
            self.wait = Wait::Queued;
        }
        self
    }

    /// Decides how long the read may wait for the cache. The read counts as one of the feed's
    /// concurrent reads until the returned guard is dropped.
    pub(super) fn choose_wait(&self, feed: &Feed) -> (Wait, Option<CountedRead>) {
        // A few such watches a second are forwarded, and taken over later. Further ones wait for
        // the events that they have missed, as after a restart of the gateway.
        if self.resumes_before_history(feed) && feed.backfill.misses.joins_burst(clock::now()) {
            return (Wait::InBurst, None);
        }
        if self.read.version == Version::Any || !self.could_be_served() {
            return (Wait::Allowed, None);
        }
        let link = feed.link.borrow().clone();
        let contents = link.contents().map(Arc::as_ref);
        // Only a slow proof is worth avoiding. A proof from the metastore is quick, and a feed that
        // is loading, too large or unavailable forwards the read without one.
        let may_be_slow = match link.phase {
            Phase::Ready => !link.barrier().is_some_and(|it| it.uses_metastore()),
            Phase::Reconnecting => true,
            Phase::Loading | Phase::TooLarge | Phase::Unavailable => false,
        };
        // While the feed lists again, reads that name a version come from the informers that it has
        // just lost. They arrive together.
        let is_consistent = contents.map_or(self.read.version == Version::Latest, |contents| {
            self.needs_barrier(contents)
        });
        if !may_be_slow || !is_consistent {
            return (Wait::Allowed, None);
        }
        // A proof costs an apiserver more than a narrow read, unless a burst shares it.
        if self.is_narrow && !contents.is_some_and(|it| self.may_share_proof(it)) {
            return (Wait::Never, None);
        }
        // Reads that name a version are not counted. A read of a future version stays for seconds,
        // so one client could keep up a burst.
        let is_counted = self.read.version == Version::Latest;
        let caller = &self.context.user;
        let now = clock::now();
        let may_join_wave = is_counted && link.phase == Phase::Ready && self.gains_from_wave();
        if may_join_wave && feed.concurrent_reads.join_wave(caller, now) {
            // The watch is not counted as concurrent. Otherwise the waiting watches of the wave
            // would turn other reads into a burst.
            return (Wait::InBurst, None);
        }
        let reads = &feed.concurrent_reads;
        let counted = is_counted.then(|| reads.join(caller, now));
        // A read that is not counted may find no readers, but the size limit is divided by them.
        let readers = reads.size(caller, now).max(1);
        let is_in_burst = self.info.is_watch() && readers >= BURST_SIZE;
        let wait = if self.is_narrow {
            if is_in_burst {
                Wait::InBurst
            } else {
                Wait::Never
            }
        } else {
            match self.wait_for_size(contents, readers) {
                Wait::Allowed if is_in_burst => Wait::InBurst,
                wait => wait,
            }
        };
        (wait, counted)
    }

    /// Whether the read resumes a watch from before the feed's history, and the feed may still get
    /// the missed events or the apiservers' 410.
    fn resumes_before_history(&self, feed: &Feed) -> bool {
        let Some(seen) = self.resumes_from() else {
            return false;
        };
        if feed.link.borrow().is_loading() {
            // This also applies in an outage, where each 429 would double the client's pause.
            return true;
        }
        let history = feed
            .contents()
            .map(|contents| feed.history_above(&contents, seen));
        matches!(history, Some(History::Missing | History::Expired))
    }

    /// Whether a watch is worth delaying for a shared proof. It is not if it needs a review, which
    /// costs an apiserver as much as starting a small watch. Nor is it if it is urgent: a kubelet
    /// gives its watch of a Secret only a second.
    fn gains_from_wave(&self) -> bool {
        self.info.is_watch()
            && !self.is_urgent()
            && self.cache.access.is_allowed_now(&self.access_request)
    }

    /// Whether a read of one name or node gains anything from a burst.
    fn may_share_proof(&self, contents: &Contents) -> bool {
        // Only a resource that changes often gives proof in time; a bookmark takes a second.
        let recently = clock::now().checked_sub(NAMED_WAIT);
        let is_in_time =
            !self.is_urgent() || recently.is_some_and(|it| contents.has_changed_since(it));
        // The watch must need no review, since a review is not shared and costs as much as
        // forwarding the watch.
        self.info.is_watch() && is_in_time && self.cache.access.is_allowed_now(&self.access_request)
    }

    /// Whether it would wait briefly, for a resource that changes often enough to give a proof.
    pub(super) fn expects_brief_proof(&self, feed: &Feed) -> bool {
        let recently = clock::now().checked_sub(BRIEF_WAIT);
        let has_changed = |(contents, since): (Arc<Contents>, _)| contents.has_changed_since(since);
        self.wait == Wait::Brief && feed.current().zip(recently).is_some_and(has_changed)
    }

    /// The wait that its result is worth: the whole proof if it reaches `forwardBelow`, counted once
    /// for each concurrent reader.
    pub(super) fn wait_for_size(&self, contents: Option<&Contents>, readers: usize) -> Wait {
        let large = self.cache.shared.settings.load().forward_below / readers as u64;
        let result_bytes = || {
            let smallest = large.min(BRIEF_WAIT_BYTES_MIN);
            let contents = contents.filter(|it| large > 0 && it.sizes().raw_bytes >= smallest)?;
            // A client that asks for a usual page goes on to read all pages.
            let (start, limit) = match &self.read.operation {
                Operation::List(it) => (&*it.start, it.limit.filter(|it| *it < PAGE_ITEMS)),
                Operation::Watch(options) if options.sends_initial_events => ("", None),
                Operation::Watch(_) | Operation::Get => return None,
            };
            let limit = limit.and_then(|it| usize::try_from(it).ok());
            let selector = self.selector(contents)?;
            let snapshot = contents.snapshot(&selector, start, None)?;
            let bytes = snapshot.size_up_to(&selector, limit.unwrap_or(usize::MAX), large);
            Some(bytes.min(contents.sizes().raw_bytes))
        };
        let is_busy = || {
            let recently = contents.zip(clock::now().checked_sub(BUSY_WITHIN));
            recently.is_some_and(|(contents, since)| contents.has_changed_since(since))
        };
        match result_bytes().unwrap_or(0) {
            bytes if bytes >= large => Wait::Allowed,
            BRIEF_WAIT_BYTES_MIN.. if is_busy() => Wait::Brief,
            _ => Wait::Never,
        }
    }
}

/// A list stops counting when it has been sent, and a watch when it has begun.
pub(super) fn count_until_sent(
    counted: Option<CountedRead>,
    is_watch: bool,
    response: Response<Body>,
) -> Response<Body> {
    match counted {
        Some(counted) if !is_watch => response.map(|body| body.watched(counted)),
        _ => response,
    }
}
