//! Notices a caller that deletes most of a kind, so that somebody restores it before the bin expires.
//!
//! A deletion only adds to a tally in memory. The background work counts what remains.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sluice_kube::{Encoding, Request, Transport};
use sluice_objects::raw;
use tokio::time::Instant;

use crate::disk::format::Entry;
use crate::object::{Head, JOBS, Metadata, Resource};
use crate::reader::{List, READ_TIMEOUT, Reader, Selection};
use crate::status::has_ended;

/// Fewer deletions within the window are everyday work.
const OBJECTS_MIN: u64 = 20;
const WINDOW: Duration = Duration::from_secs(10 * 60);
/// CI and tests delete what they have just made, and scanners replace all their reports each day.
const AGE_MIN: Duration = Duration::from_secs(3 * 24 * 3600);
/// An apiserver dates an object in whole seconds, and by its own clock.
const CLOCK_SLACK: Duration = Duration::from_secs(10);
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
    /// The time since the Unix epoch at which they were saved.
    saved_at: Duration,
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
            self.saved_at = now;
            self.objects += 1;
        }
    }
}

/// Deletions of one batch in quick succession.
struct Step {
    recorded: Instant,
    /// As in [`Loss`], for the first of them.
    saved_at: Duration,
    batch: String,
    objects: u64,
}

struct Notice {
    /// When the last step that was part of the mass deletion was recorded.
    last_step: Instant,
    remaining: u64,
    /// With fewer objects than this, the deleted ones cannot all be back.
    complete_at: u64,
}

#[derive(Default)]
struct Tally {
    resource: Resource,
    /// Those before the window stay while there is a notice.
    steps: Vec<Step>,
    /// Whether what remains was counted after the last deletion.
    is_counted: bool,
    notice: Option<Notice>,
}

impl Tally {
    fn deleted(&self) -> u64 {
        self.steps.iter().map(|step| step.objects).sum()
    }

    /// A Job that is made again has lost nothing. For any other kind, the data may be gone.
    fn awaited_jobs(&self) -> Option<AwaitedJobs> {
        let notice = self
            .notice
            .as_ref()
            .filter(|_| self.resource.id() == JOBS)?;
        let began = self.steps.iter().map(|step| step.saved_at).min()?;
        Some(AwaitedJobs {
            resource: self.resource.clone(),
            deleted: self.deleted(),
            since: began.saturating_sub(CLOCK_SLACK),
            complete_at: notice.complete_at,
        })
    }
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
            tally.resource = loss.resource;
            tally.is_counted = false;
            let is_full = tally.steps.len() >= STEPS_MAX;
            match tally.steps.last_mut() {
                Some(last)
                    if is_full || (last.batch == batch && last.recorded.elapsed() < STEP) =>
                {
                    last.objects += loss.objects;
                }
                _ => tally.steps.push(Step {
                    recorded: Instant::now(),
                    saved_at: loss.saved_at,
                    batch,
                    objects: loss.objects,
                }),
            }
        }
    }

    /// Forgets what is over, and counts what remains of each kind that has lost enough.
    pub(crate) async fn review(&self, cluster: &dyn Transport) {
        self.forget_replaced_jobs(cluster).await;
        let mut due = Vec::new();
        self.0.lock().retain(|key, tally| {
            let is_recent = |step: &Step| step.recorded.elapsed() < WINDOW;
            tally
                .notice
                .take_if(|notice| notice.last_step.elapsed() >= REPORTED_FOR);
            if tally.notice.is_none() {
                tally.steps.retain(is_recent);
            }
            let recent = tally.steps.iter().filter(|step| is_recent(step));
            let deleted: u64 = recent.map(|step| step.objects).sum();
            if deleted >= OBJECTS_MIN && !std::mem::replace(&mut tally.is_counted, true) {
                due.push((key.clone(), tally.resource.clone(), deleted));
            }
            !tally.steps.is_empty()
        });
        for (key, resource, deleted) in due {
            let counted = count(cluster, &resource).await;
            let few = counted.map(Count::at_most).filter(|it| *it < deleted);
            // The unread objects may include the deleted ones, which wait for their finalizers.
            let at_least = counted.map(|it| it.live + it.unread.saturating_sub(deleted));
            if let Some(tally) = self.0.lock().get_mut(&key) {
                tally.is_counted &= few.is_some() || at_least.is_some_and(|it| it >= deleted);
                if let Some((remaining, last)) = few.zip(tally.steps.last()) {
                    tally.notice = Some(Notice {
                        last_step: last.recorded,
                        remaining,
                        complete_at: deleted,
                    });
                }
            }
        }
    }

    /// Ends each notice of Jobs once as many exist as before.
    async fn forget_replaced_jobs(&self, cluster: &dyn Transport) {
        let mut awaited = Vec::new();
        for (key, tally) in self.0.lock().iter() {
            awaited.extend(tally.awaited_jobs().map(|jobs| (key.clone(), jobs)));
        }
        for (key, jobs) in awaited {
            let Some(census) = jobs.census(cluster).await else {
                continue;
            };
            let mut all = self.0.lock();
            let Some(tally) = all.get_mut(&key) else {
                continue;
            };
            // More may have been deleted during the list, which may still show them.
            if tally.deleted() == jobs.deleted && census.new >= jobs.deleted {
                all.remove(&key);
            } else if let Some(notice) = &mut tally.notice {
                notice.complete_at = census.old + jobs.deleted;
            }
        }
    }

    pub(crate) fn noticed(&self, cluster: &str) -> Vec<MassDeletion> {
        let all = self.0.lock();
        let noticed = all.iter().filter_map(|((user, kind), tally)| {
            tally.notice.as_ref().map(|notice| MassDeletion {
                cluster: cluster.to_owned(),
                user: user.clone(),
                kind: kind.clone(),
                deleted: tally.deleted(),
                remaining: notice.remaining,
                batches: tally.steps.iter().map(|step| step.batch.clone()).collect(),
            })
        });
        noticed.collect()
    }
}

/// Deleted Jobs that may come back.
struct AwaitedJobs {
    resource: Resource,
    deleted: u64,
    /// When the deletions began, as a time since the Unix epoch.
    since: Duration,
    complete_at: u64,
}

/// The Jobs that are not terminating, by whether they were created before the deletions began.
#[derive(Default)]
struct Census {
    old: u64,
    new: u64,
}

impl AwaitedJobs {
    /// The notice's own count cannot tell how many there were, since some may have been back by then.
    /// `None` if a read fails, or one page shows that there are too few for a whole list to matter.
    async fn census(&self, cluster: &dyn Transport) -> Option<Census> {
        if count(cluster, &self.resource).await?.at_most() < self.complete_at {
            return None;
        }
        let mut list = List::new(self.resource.collection(""), &Selection::default());
        let mut census = Census::default();
        while let Some(page) = list.next(&metadata_reader(cluster)).await.ok()? {
            for job in live(&page.objects) {
                if job.is_created_before(self.since) {
                    census.old += 1;
                } else {
                    census.new += 1;
                }
            }
        }
        Some(census)
    }
}

/// What one page of a list shows.
#[derive(Clone, Copy, Default)]
struct Count {
    /// Its objects that are not terminating.
    live: u64,
    /// The objects after it.
    unread: u64,
}

impl Count {
    fn at_most(self) -> u64 {
        self.live + self.unread
    }
}

/// `None` if the number is unknown.
async fn count(cluster: &dyn Transport, resource: &Resource) -> Option<Count> {
    let request = Request::get(resource.collection("")).param("limit", PAGE_ITEMS);
    let reader = metadata_reader(cluster);
    let response = match reader.client().send(request).await.ok()?.success() {
        // The CRD is gone too. The transport returns this only if all apiservers agree.
        Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => {
            return Some(Count::default());
        }
        response => response.ok()?,
    };
    let page = raw::list(Encoding::Json, &response.body).ok()?;
    let is_known = page.continue_token.is_empty() || page.remaining > 0;
    is_known.then(|| Count {
        live: live(&page.items).count() as u64,
        unread: page.remaining,
    })
}

fn metadata_reader(cluster: &dyn Transport) -> Reader<'_> {
    Reader::new(cluster, Duration::ZERO, READ_TIMEOUT).metadata_only()
}

/// The metadata of the objects that are not terminating.
fn live(objects: &[Bytes]) -> impl Iterator<Item = Metadata> {
    let heads = objects
        .iter()
        .filter_map(|json| raw::typed::<Head>(json).ok());
    heads
        .map(|head| head.metadata)
        .filter(|object| !object.is_terminating())
}
