//! Notices a caller that deletes most of a kind, so that somebody restores it before the bin expires.
//!
//! A deletion only adds to a tally in memory. The background work counts what remains.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sluice_kube::{Encoding, Request, Transport};
use sluice_objects::raw;
use tokio::time::Instant;

use crate::disk::format::Entry;
use crate::object::{Head, Metadata, Resource};
use crate::reader::{READ_TIMEOUT, Reader};
use crate::status::has_ended;

/// Fewer deletions within the window are everyday work.
const OBJECTS_MIN: u64 = 20;
const WINDOW: Duration = Duration::from_secs(10 * 60);
/// CI and tests delete what they have just made.
const AGE_MIN: Duration = Duration::from_secs(24 * 3600);
/// After the last deletion: long enough for somebody who is paged.
const REPORTED_FOR: Duration = Duration::from_secs(3600);
/// Between two counts of what remains. It is also the precision of the window.
pub(crate) const STEP: Duration = Duration::from_secs(10);
/// A count reads the metadata of this many objects. Any others remain, even if they are terminating.
const PAGE_ITEMS: usize = 100;
/// Pairs of a caller and a kind. A cluster has a few at once; further ones are not noticed.
const TALLIES_MAX: usize = 1024;
/// A caller who pauses after each deletion starts 120 batches in the window.
const STEPS_MAX: usize = 256;

/// A caller that has deleted most objects of a kind.
#[derive(Debug, Serialize, Deserialize, schemars::JsonSchema)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the names say it")]
pub struct MassDeletion {
    pub cluster: String,
    pub user: String,
    /// `KIND`, or `KIND.GROUP`.
    pub kind: String,
    /// Without objects that were new or finished.
    pub deleted: u64,
    /// In the whole cluster, at the last count.
    pub remaining: u64,
    pub batches: BTreeSet<String>,
}

/// The objects of one deletion that count.
#[derive(Default)]
pub(crate) struct Loss {
    objects: u64,
    user_and_kind: (String, String),
    resource: Resource,
}

impl Loss {
    /// Adds a saved object, unless it was new or finished. `now` is the time since the Unix epoch.
    pub(crate) fn add(&mut self, user: &str, entry: &Entry, object: &Metadata, now: Duration) {
        if entry.not_saved.is_none()
            && object.is_created_before(now.saturating_sub(AGE_MIN))
            // Helm prunes a release's other records, and deletes all when it is uninstalled.
            && object.records().is_none_or(|(_, status)| status == "deployed")
            && !entry.object.as_deref().is_some_and(has_ended)
        {
            let kind = format!("{}.{}", entry.kind, entry.group);
            self.user_and_kind = (user.to_owned(), kind.trim_end_matches('.').to_owned());
            self.resource = Resource::new(&entry.group, &entry.version, &entry.resource);
            self.objects += 1;
        }
    }
}

#[derive(Default)]
struct Tally {
    resource: Resource,
    /// A time, a batch and its number of objects. Those before the window stay while it is noticed.
    steps: Vec<(Instant, String, u64)>,
    /// Whether what remains was counted after the last deletion.
    is_counted: bool,
    /// The last step that was part of a mass deletion, and how many objects then remained.
    noticed: Option<(Instant, u64)>,
}

/// The recent deletions in one cluster, by user and kind.
#[derive(Default)]
pub(crate) struct Tallies(Mutex<BTreeMap<(String, String), Tally>>);

impl Tallies {
    /// Call it once the deletion has happened.
    pub(crate) fn record(&self, loss: Loss, batch: String) {
        let mut all = self.0.lock();
        let has_room = all.len() < TALLIES_MAX || all.contains_key(&loss.user_and_kind);
        if loss.objects > 0 && has_room {
            let tally = all.entry(loss.user_and_kind).or_default();
            (tally.resource, tally.is_counted) = (loss.resource, false);
            let is_full = tally.steps.len() >= STEPS_MAX;
            match tally.steps.last_mut() {
                Some((at, last, objects)) if is_full || (*last == batch && at.elapsed() < STEP) => {
                    *objects += loss.objects;
                }
                _ => tally.steps.push((Instant::now(), batch, loss.objects)),
            }
        }
    }

    /// Forgets what is over, and counts what remains of each kind that has lost enough.
    pub(crate) async fn review(&self, cluster: &dyn Transport) {
        let mut due = Vec::new();
        self.0.lock().retain(|key, tally| {
            tally.noticed.take_if(|it| it.0.elapsed() >= REPORTED_FOR);
            (tally.steps).retain(|it| tally.noticed.is_some() || it.0.elapsed() < WINDOW);
            let recent = tally.steps.iter().filter(|it| it.0.elapsed() < WINDOW);
            let deleted: u64 = recent.map(|it| it.2).sum();
            if deleted >= OBJECTS_MIN && !std::mem::replace(&mut tally.is_counted, true) {
                due.push((key.clone(), tally.resource.clone(), deleted));
            }
            !tally.steps.is_empty()
        });
        for (key, resource, deleted) in due {
            let counted = count(cluster, &resource).await;
            let remaining = counted.map(|(live, unread)| live + unread);
            let few = remaining.filter(|it| *it < deleted);
            // The unread objects may include the deleted ones, which wait for their finalizers.
            let at_least = counted.map(|(live, unread)| live + unread.saturating_sub(deleted));
            if let Some(tally) = self.0.lock().get_mut(&key) {
                tally.is_counted &= few.is_some() || at_least.is_some_and(|it| it >= deleted);
                let last = tally.steps.last().map(|it| it.0);
                tally.noticed = last.zip(few).or(tally.noticed);
            }
        }
    }

    pub(crate) fn noticed(&self, cluster: &str) -> Vec<MassDeletion> {
        let all = self.0.lock();
        let noticed = all.iter().filter_map(|((user, kind), tally)| {
            tally.noticed.map(|(_, remaining)| MassDeletion {
                cluster: cluster.to_owned(),
                user: user.clone(),
                kind: kind.clone(),
                deleted: tally.steps.iter().map(|it| it.2).sum(),
                remaining,
                batches: tally.steps.iter().map(|it| it.1.clone()).collect(),
            })
        });
        noticed.collect()
    }
}

/// The objects of one page that are not terminating, and the number after it; `None` if unknown.
async fn count(cluster: &dyn Transport, resource: &Resource) -> Option<(u64, u64)> {
    let reader = Reader::new(cluster, Duration::ZERO, READ_TIMEOUT).metadata_only();
    let request = Request::get(resource.collection("")).param("limit", PAGE_ITEMS);
    let response = reader.client().send(request).await.ok()?.success().ok()?;
    let page = raw::list(Encoding::Json, &response.body).ok()?;
    let heads = page.items.iter().map(|it| raw::typed::<Head>(it));
    let live = heads.flatten().filter(|it| !it.metadata.is_terminating());
    let is_known = page.continue_token.is_empty() || page.remaining > 0;
    is_known.then_some((live.count() as u64, page.remaining))
}
