//! Reads the changes that precede a feed's history from an apiserver.

use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use futures_util::future::try_join_all;
use sluice_core::runtime::clock;
use tokio::time::timeout;

use super::Failure;
use crate::budget::{Budget, Charge, Use};
use crate::codec::Event;
use crate::contents::{Change, Contents};
use crate::feed::{Source, SourceError};
use crate::object::Object;

/// The apiserver itself may wait three seconds for etcd.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The apiserver sends a bookmark two seconds before a watch ends; shorter watches get none.
const WATCH_SECONDS: u64 = 3;

/// A long history takes more than one watch, and a busy apiserver can miss the bookmark's time.
const WATCHES_MAX: usize = 5;

/// Objects that are read from etcd at once.
const READS_MAX: usize = 16;

impl From<SourceError> for Failure {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::Expired => Failure::Expired,
            SourceError::Malformed(_) => Failure::Permanent,
            _ => Failure::Temporary,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum EventType {
    Added,
    Modified,
    Deleted,
}

struct ReplayedEvent {
    object: Arc<Object>,
    event_type: EventType,
}

struct Replay<'a> {
    source: Source<'a>,
    contents: &'a Contents,
    events: Vec<ReplayedEvent>,
    charge: Charge,
}

pub(super) async fn extend_history(
    source: Source<'_>,
    contents: &Contents,
    budget: &Arc<Budget>,
    revision: u64,
) -> Result<(), Failure> {
    let floor = contents.oldest_revision();
    if revision >= floor {
        return Ok(());
    }
    // This brings the apiserver's own cache, and so its next bookmark, up to the floor.
    let probe = source.current_revision(contents.codec.is_namespaced, REQUEST_TIMEOUT);
    probe.await?;
    let mut replay = Replay {
        source,
        contents,
        events: Vec::new(),
        charge: budget.charge(Use::Events),
    };
    for _ in 0..WATCHES_MAX {
        let limit = Duration::from_secs(WATCH_SECONDS) + REQUEST_TIMEOUT;
        let watching = timeout(limit, Box::pin(replay.watch(revision, floor)));
        if watching.await.map_err(|_| Failure::Temporary)?? {
            let is_extended = contents.prepend_history(revision, replay.into_changes().await?);
            return is_extended.then_some(()).ok_or(Failure::Permanent);
        }
    }
    Err(Failure::Temporary)
}

impl Replay<'_> {
    /// Collects further events above `start`. Returns whether it has all up to `end`.
    async fn watch(&mut self, start: u64, end: u64) -> Result<bool, Failure> {
        // The previous watch may have ended within a transaction.
        let last = self.events.last();
        let after = last.map_or(start, |event| event.object.resource_version() - 1);
        self.events
            .retain(|event| event.object.resource_version() <= after);
        let codec = &self.contents.codec;
        let mut watch = self.source.watch(codec, after, WATCH_SECONDS).await?;
        while let Some(event) = watch.next_raw().await? {
            let is_added = matches!(event, sluice_kube::Event::Added(_));
            let (object, event_type) =
                match codec.decode_event(&event).map_err(SourceError::from)? {
                    Event::Put(object) if is_added => (object, EventType::Added),
                    Event::Put(object) => (object, EventType::Modified),
                    Event::Deleted(object) => (object, EventType::Deleted),
                    Event::Bookmark(revision) if revision >= end => return Ok(true),
                    Event::Bookmark(_) => continue,
                };
            if object.resource_version() > end {
                return Ok(true);
            }
            reserve(&mut self.charge, &object)?;
            self.events.push(ReplayedEvent { object, event_type });
        }
        Ok(false)
    }

    /// Selectors need the object before each event. For an object's first, only etcd has that.
    async fn into_changes(mut self) -> Result<Vec<Change>, Failure> {
        let source = self.source;
        let codec = &*self.contents.codec;
        let mut latest: HashMap<Arc<str>, Option<Arc<Object>>> = HashMap::default();
        let mut firsts = Vec::new();
        for ReplayedEvent { object, event_type } in &self.events {
            let is_first = latest.insert(Arc::clone(&object.key), None).is_none();
            if is_first && *event_type != EventType::Added {
                firsts.push(Arc::clone(object));
            }
        }
        for batch in firsts.chunks(READS_MAX) {
            let mut reads = Vec::new();
            for object in batch {
                reads.push(source.stored(codec, object, object.resource_version() - 1));
            }
            // A 410 from etcd does not mean that a watch would get one.
            let failure = |error| Failure::from(error).min(Failure::Permanent);
            let stored = try_join_all(reads).await.map_err(failure)?;
            for old in stored.into_iter().flatten() {
                reserve(&mut self.charge, &old)?;
                latest.insert(Arc::clone(&old.key), Some(old));
            }
        }
        let changes = self.events.into_iter().map(|event| {
            let ReplayedEvent { object, event_type } = event;
            let key = Arc::clone(&object.key);
            let revision = object.resource_version();
            // The current version is in memory already.
            let current = self.contents.get(&key);
            let same = current.filter(|current| current.resource_version() == revision);
            let new = (event_type != EventType::Deleted).then(|| same.unwrap_or(object));
            let old = latest.insert(key, new.clone()).flatten();
            Change {
                old_bytes: old.as_deref().map_or(0, Object::held_bytes),
                old,
                new,
                revision,
                at: clock::now(),
                is_late: false,
            }
        });
        Ok(changes.collect())
    }
}

fn reserve(charge: &mut Charge, object: &Object) -> Result<(), Failure> {
    charge.add(object.held_bytes());
    if charge.budget().ring_is_too_large(charge.bytes()) {
        Err(Failure::Permanent)
    } else {
        Ok(())
    }
}
