//! What the guards of one cluster remember: limits, overrides, and whose deletion was allowed.
//!
//! It outlives reloads, and [`Ledger::save`] gives what must outlive the process. Times are
//! milliseconds since the Unix epoch for that reason.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::budget::Reservations;
use super::cascade::Cause;
use super::limit::{Abandoned, Latch, Limit};
use super::object::{Labelled as _, uid};
use super::operation::{Operation, Resource};
use super::overrides::{Override, Overrides, TooManyOverrides};
use super::table::Decision;

const FORMAT_VERSION: u32 = 1;

/// Allowed deletions that are remembered for their dependents: about 1 MiB when saved.
const OWNERS_MAX: usize = 20_000;

/// Workloads whose stale confirmation is remembered: about 1 MiB when saved.
const STALE_MAX: usize = 20_000;

/// How long an allowed deletion is remembered after its last dependent went.
const OWNER_TTL: Duration = Duration::from_secs(6 * 3600);

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Saved {
    version: u32,
    limits: BTreeMap<String, Limit>,
    overrides: Overrides,
    /// By UID, when the deletion was allowed or last cascaded.
    owners: HashMap<String, u64>,
    /// The owners whose deletion was deliberate.
    #[serde(default)]
    deliberate: HashSet<String>,
    /// By UID, a confirmation of replicas that no longer counts, and since when.
    #[serde(default)]
    stale: HashMap<String, (i64, u64)>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Counts {
    pub(super) denied: u64,
    pub(super) would_deny: u64,
    pub(super) overridden: u64,
}

/// The ledger while it is locked.
#[derive(Default)]
pub(super) struct Book {
    saved: Saved,
    /// Grows whenever something worth saving changes.
    revision: u64,
    pub(super) reservations: Reservations,
    counts: HashMap<Arc<str>, Counts>,
}

/// What an allowed request was charged.
#[derive(Debug, Default)]
pub struct Receipt {
    deletions: Vec<(Arc<str>, Vec<String>)>,
    owners: Vec<String>,
    deliberate: Vec<String>,
    /// Budget UID and pod UID.
    pub(super) reservations: Vec<(String, String)>,
    used_override: Option<u64>,
}

/// Why a saved ledger cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error(transparent)]
    Damaged(#[from] serde_json::Error),
    #[error("format version {0} is unknown to this release")]
    Version(u32),
}

/// The state of one cluster's guards.
#[derive(Default)]
pub struct Ledger(Mutex<Book>);

impl Ledger {
    /// Reads what [`Ledger::save`] returned.
    pub(crate) fn load(bytes: &[u8]) -> Result<Self, LoadError> {
        #[derive(Deserialize)]
        struct Header {
            version: u32,
        }
        let Header { version } = serde_json::from_slice(bytes)?;
        if version != FORMAT_VERSION {
            return Err(LoadError::Version(version));
        }
        Ok(Ledger(Mutex::new(Book {
            saved: serde_json::from_slice(bytes)?,
            ..Book::default()
        })))
    }

    /// The revision and the data to store, unless the revision is still `saved`. It starts at 0.
    #[must_use]
    pub fn save(&self, saved: u64) -> Option<(u64, Vec<u8>)> {
        let (revision, mut copy) = {
            let book = self.lock();
            (book.revision != saved).then(|| (book.revision, book.saved.clone()))?
        };
        copy.version = FORMAT_VERSION;
        let bytes = serde_json::to_vec(&copy).expect("all keys are strings");
        Some((revision, bytes))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Book> {
        self.0.lock()
    }

    /// Gives back what a request was charged, once it is certain that it changed nothing.
    pub fn release(&self, receipt: &Receipt) {
        let mut book = self.lock();
        for (guard, uids) in &receipt.deletions {
            book.limit(guard).refund(uids);
        }
        for owner in &receipt.owners {
            book.saved.owners.remove(owner);
        }
        for owner in &receipt.deliberate {
            book.saved.deliberate.remove(owner);
        }
        book.reservations.release(&receipt.reservations);
        if let Some(id) = receipt.used_override {
            book.saved.overrides.release(id);
        }
        let is_saved = !receipt.deletions.is_empty()
            || !receipt.owners.is_empty()
            || !receipt.deliberate.is_empty();
        book.revision += u64::from(is_saved || receipt.used_override.is_some());
    }

    /// Clears the latch, the count and the peak of a limit. Returns the latch, if it had one.
    pub fn reset(&self, guard: &str) -> Option<Latch> {
        let mut book = self.lock();
        book.revision += 1;
        book.saved.limits.get_mut(guard)?.reset()
    }

    /// Returns and forgets the pods that the taint controller gave up on because of a limit.
    pub(crate) fn take_abandoned(&self, guard: &str) -> Vec<Abandoned> {
        let mut book = self.lock();
        book.revision += 1;
        std::mem::take(&mut book.limit(guard).abandoned)
    }

    pub(crate) fn add_override(
        &self,
        grant: Override,
        now: Duration,
    ) -> Result<(), TooManyOverrides> {
        let mut book = self.lock();
        book.expire(millis(now));
        book.revision += 1;
        book.saved.overrides.add(grant)
    }

    /// The overrides that have not expired, each with whether it has been used.
    #[must_use]
    pub fn overrides(&self, now: Duration) -> Vec<(Override, bool)> {
        self.lock().saved.overrides.list(millis(now))
    }
}

impl Book {
    pub(super) fn limit(&mut self, guard: &str) -> &mut Limit {
        self.saved.limits.entry(guard.to_owned()).or_default()
    }

    pub(super) fn latch(&self, guard: &str) -> Option<&Latch> {
        self.saved.limits.get(guard)?.latch.as_ref()
    }

    pub(super) fn set_latch(&mut self, guard: &str, reason: String, user: &str, now: u64) {
        self.revision += 1;
        self.limit(guard).latch = Some(Latch {
            since_ms: now,
            reason,
            user: user.to_owned(),
        });
    }

    pub(super) fn charge(
        &mut self,
        guard: &Arc<str>,
        resource: Resource<'_>,
        objects: &[&Value],
        now: u64,
        receipt: &mut Receipt,
    ) {
        self.revision += 1;
        let uids = self.limit(guard).charge(resource, objects, now);
        receipt.deletions.push((Arc::clone(guard), uids));
    }

    /// Notes a pod whose deletion will not be retried, if this limit is latched.
    pub(super) fn abandon(&mut self, guard: &str, pod: &Value) {
        if self.latch(guard).is_some() {
            self.revision += 1;
            self.limit(guard).abandon(pod);
        }
    }

    pub(super) fn allow_owner(
        &mut self,
        uid: &str,
        is_deliberate: bool,
        now: u64,
        receipt: &mut Receipt,
    ) {
        if uid.is_empty() {
            return;
        }
        self.revision += 1;
        make_room(&mut self.saved.owners, OWNERS_MAX, |at| *at);
        if self.saved.owners.insert(uid.to_owned(), now).is_none() {
            receipt.owners.push(uid.to_owned());
        }
        if is_deliberate && self.saved.deliberate.insert(uid.to_owned()) {
            receipt.deliberate.push(uid.to_owned());
        }
    }

    /// What the deletion of this owner means for its dependents.
    pub(super) fn cause(&mut self, owner: &str, now: u64) -> Cause {
        let Some(at) = self.saved.owners.get_mut(owner) else {
            return Cause::Direct;
        };
        *at = now;
        match self.saved.deliberate.contains(owner) {
            true => Cause::Deliberate,
            false => Cause::Unchecked,
        }
    }

    /// The confirmed number of replicas that no longer counts for this workload.
    pub(super) fn stale_confirmation(&self, uid: &str) -> Option<i64> {
        self.saved.stale.get(uid).map(|(replicas, _)| *replicas)
    }

    pub(super) fn set_stale_confirmation(&mut self, uid: &str, replicas: Option<i64>, now: u64) {
        if self.stale_confirmation(uid) == replicas {
            return;
        }
        self.revision += 1;
        self.saved.stale.remove(uid);
        if let Some(replicas) = replicas {
            make_room(&mut self.saved.stale, STALE_MAX, |(_, at)| *at);
            self.saved.stale.insert(uid.to_owned(), (replicas, now));
        }
    }

    pub(super) fn has_override(&self, op: &Operation<'_>, now: u64) -> bool {
        self.saved.overrides.has_unused(op, now)
    }

    /// Whether a terminating namespace may be emptied. An override also counts, for a deletion
    /// that this replica did not see.
    pub(super) fn allows_cleanup(&mut self, namespace: &Value, now: u64) -> bool {
        self.cause(uid(namespace), now) != Cause::Direct
            || self
                .saved
                .overrides
                .deletes_namespace(namespace.name(), now)
    }

    pub(super) fn use_override(
        &mut self,
        op: &Operation<'_>,
        objects: &[&Value],
        now: u64,
        receipt: &mut Receipt,
    ) -> bool {
        let Some(newly_used) = self.saved.overrides.take(op, objects, now) else {
            return false;
        };
        self.revision += 1;
        receipt.used_override = newly_used;
        true
    }

    pub(super) fn count(&mut self, decision: &Decision) {
        if let Some(denial) = &decision.denial {
            self.counts_mut(&denial.guard).denied += 1;
        }
        for denial in &decision.observed {
            self.counts_mut(&denial.guard).would_deny += 1;
        }
        for guard in &decision.overridden {
            self.counts_mut(guard).overridden += 1;
        }
    }

    fn counts_mut(&mut self, guard: &Arc<str>) -> &mut Counts {
        self.counts.entry(Arc::clone(guard)).or_default()
    }

    pub(super) fn counts(&self, guard: &str) -> Counts {
        self.counts.get(guard).copied().unwrap_or_default()
    }

    pub(super) fn expire(&mut self, now: u64) {
        let since = now.saturating_sub(millis(OWNER_TTL));
        self.saved.owners.retain(|_, at| *at > since);
        let owners = &self.saved.owners;
        self.saved.deliberate.retain(|it| owners.contains_key(it));
        self.saved.overrides.expire(now);
        self.reservations.expire(now);
    }
}

/// Drops the oldest quarter of a map that is full.
fn make_room<T>(map: &mut HashMap<String, T>, max: usize, time: impl Fn(&T) -> u64) {
    if map.len() >= max {
        let mut by_age: Vec<_> = map.drain().collect();
        by_age.sort_unstable_by_key(|(_, it)| time(it));
        map.extend(by_age.into_iter().skip(max / 4));
    }
}
