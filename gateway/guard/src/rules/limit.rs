//! `deletionLimit`: a sliding count of deletions, a floor under the population, and a latch.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use sluice_objects::seek;

use super::ledger::millis;
use super::object::{Labelled as _, uid};
use super::operation::Resource;
use super::reader::{List, ReadError, Reader};
use super::spec::LimitSpec;
use super::state::Snapshot;
use super::table::Guard;

/// Deletions remembered per limit. The configuration allows no higher `max`.
const DELETIONS_MAX: usize = 100_000;

/// Abandoned pods remembered per limit: those of about ten full nodes.
const ABANDONED_MAX: usize = 1000;

/// Why a limit denies all deletions until it is reset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Latch {
    /// When it latched, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The bound that was reached.
    pub reason: String,
    /// Whose request reached it.
    pub user: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Deletion {
    at_ms: u64,
    resource: String,
    namespace: String,
    name: String,
    uid: String,
    /// False after a reset. The entry stays, since the object may still be in the cache.
    counts: bool,
}

/// A pod that the taint controller could not delete while the limit was latched.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Abandoned {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
}

/// The state of one limit.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Limit {
    pub(super) latch: Option<Latch>,
    deletions: VecDeque<Deletion>,
    /// Per resource, times and populations in falling order: the first is the peak.
    peaks: BTreeMap<String, VecDeque<(u64, usize)>>,
    #[serde(default)]
    pub(super) abandoned: Vec<Abandoned>,
}

pub(super) enum Verdict {
    Within,
    Exceeded(String),
    Latched(String),
}

/// The objects that a limit protects, including those whose deletion has not shown yet.
pub(super) enum Population {
    Cached(usize, Box<dyn Snapshot>),
    Listed(HashSet<String>),
}

pub(super) fn cached(
    guard: &Guard,
    resource: Resource<'_>,
    reader: &impl Reader,
) -> Option<Population> {
    let snapshot = reader.snapshot(resource)?;
    let mut count = 0;
    snapshot.each(&mut |object| count += usize::from(guard.scope.protects(resource, object)));
    Some(Population::Cached(count, snapshot))
}

pub(super) async fn population(
    guard: &Guard,
    resource: Resource<'_>,
    reader: &impl Reader,
) -> Result<Population, ReadError> {
    if let Some(population) = cached(guard, resource, reader) {
        return Ok(population);
    }
    let mut uids = HashSet::new();
    let mut pages = List::new(resource, "", "", "");
    while let Some(page) = pages.next(reader).await? {
        let protected = page.iter().filter(|it| guard.scope.protects(resource, *it));
        uids.extend(protected.map(|it| uid(it).to_owned()));
    }
    Ok(Population::Listed(uids))
}

impl Population {
    /// How many remain once these deletions have taken effect.
    fn without<'a>(&self, deletions: impl Iterator<Item = &'a Deletion>) -> usize {
        match self {
            Population::Listed(uids) => {
                let pending = deletions.filter(|it| uids.contains(&it.uid));
                uids.len().saturating_sub(pending.count())
            }
            Population::Cached(count, snapshot) => {
                let path = seek::path("metadata.uid");
                let pending = deletions.filter(|it| {
                    let json = snapshot.json(&it.namespace, &it.name);
                    json.is_some_and(|json| seek::text(json, &path) == it.uid)
                });
                count.saturating_sub(pending.count())
            }
        }
    }
}

impl Limit {
    pub(super) fn check(
        &mut self,
        spec: &LimitSpec,
        resource: Resource<'_>,
        objects: &[&Value],
        population: Option<&Population>,
        now: u64,
    ) -> Verdict {
        self.expire(spec, now);
        let since = now.saturating_sub(millis(spec.per));
        let recent = self.deletions.iter().filter(|it| it.at_ms > since);
        // A retry, or the webhook's review of a request that passed inline, is the same deletion.
        let known: HashSet<&str> = recent.clone().map(|it| it.uid.as_str()).collect();
        let new = objects.iter().filter(|it| !known.contains(uid(it))).count();
        if new == 0 {
            return Verdict::Within;
        }
        if let Some(latch) = &self.latch {
            return Verdict::Latched(latch.reason.clone());
        }
        let total = recent.filter(|it| it.counts).count() + new;
        if u32::try_from(total).unwrap_or(u32::MAX) > spec.max {
            let (per, max) = (span(spec.per), spec.max);
            return Verdict::Exceeded(format!(
                "{total} deletions in {per} would exceed the maximum of {max}"
            ));
        }
        let (Some(percent), Some(population)) = (spec.keep_percent, population) else {
            return Verdict::Within;
        };
        let (alive, peak) = self.sample(spec, resource, population, now);
        let left = alive.saturating_sub(new);
        if left < floor(peak, percent) {
            let resource = resource.qualified();
            return Verdict::Exceeded(format!(
                "{left} {resource} would remain, below {percent}% of the recent peak of {peak}"
            ));
        }
        Verdict::Within
    }

    /// Records the present population, and returns it with the recent peak.
    pub(super) fn sample(
        &mut self,
        spec: &LimitSpec,
        resource: Resource<'_>,
        population: &Population,
        now: u64,
    ) -> (usize, usize) {
        self.expire(spec, now);
        let resource = resource.qualified();
        let alive = population.without(self.deletions.iter().filter(|it| it.resource == resource));
        let samples = self.peaks.entry(resource).or_default();
        samples.retain(|&(_, count)| count > alive);
        samples.push_back((now, alive));
        (alive, samples.front().map_or(alive, |&(_, peak)| peak))
    }

    fn expire(&mut self, spec: &LimitSpec, now: u64) {
        let peak_since = now.saturating_sub(millis(spec.peak_window));
        for samples in self.peaks.values_mut() {
            samples.retain(|&(at, _)| at > peak_since);
        }
        let mut since = now.saturating_sub(millis(spec.per));
        if spec.keep_percent.is_some() {
            since = since.min(peak_since);
        }
        self.deletions.retain(|it| it.at_ms > since);
    }

    /// Counts deletions, and returns the UIDs that were not counted before.
    pub(super) fn charge(
        &mut self,
        resource: Resource<'_>,
        objects: &[&Value],
        now: u64,
    ) -> Vec<String> {
        let known: HashSet<&str> = self.deletions.iter().map(|it| it.uid.as_str()).collect();
        let new = objects.iter().filter(|it| !known.contains(uid(it)));
        let new: Vec<Deletion> = new
            .map(|object| Deletion {
                at_ms: now,
                resource: resource.qualified(),
                namespace: object.namespace().to_owned(),
                name: object.name().to_owned(),
                uid: uid(object).to_owned(),
                counts: true,
            })
            .collect();
        let uids = new.iter().map(|it| it.uid.clone()).collect();
        self.deletions.extend(new);
        let excess = self.deletions.len().saturating_sub(DELETIONS_MAX);
        self.deletions.drain(..excess);
        uids
    }

    pub(super) fn abandon(&mut self, pod: &Value) {
        let is_known = self.abandoned.iter().any(|it| it.uid == uid(pod));
        if !is_known && self.abandoned.len() < ABANDONED_MAX {
            self.abandoned.push(Abandoned {
                namespace: pod.namespace().to_owned(),
                name: pod.name().to_owned(),
                uid: uid(pod).to_owned(),
            });
        }
    }

    pub(super) fn refund(&mut self, uids: &[String]) {
        let uids: HashSet<&String> = uids.iter().collect();
        self.deletions.retain(|it| !uids.contains(&it.uid));
    }

    /// Starts over: no latch, no deletions counted, and the present population as the peak.
    pub(super) fn reset(&mut self) -> Option<Latch> {
        self.peaks.clear();
        for deletion in &mut self.deletions {
            deletion.counts = false;
        }
        self.latch.take()
    }
}

/// How many objects must remain. One may always go, or a small cluster could never shrink.
fn floor(peak: usize, percent: u8) -> usize {
    let share = (peak * usize::from(percent)).div_ceil(100);
    share.min(peak.saturating_sub(1))
}

fn span(duration: Duration) -> String {
    let span = jiff::SignedDuration::try_from(duration);
    span.map_or_else(|_| format!("{duration:?}"), |it| format!("{it:#}"))
}
