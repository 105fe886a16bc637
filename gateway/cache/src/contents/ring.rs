//! Recent changes in revision order, bounded by age and bytes. All watchers read from it.
//!
//! The budget counts its objects as if they were whole. A busy history always fills its share, so it
//! would otherwise only grow longer, and take the memory that differences save.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::budget::{Budget, Charge, Use};
use crate::object::Object;

/// As long as an informer's longest watch, so that it can always resume.
const KEEP_FOR: Duration = Duration::from_secs(600);

/// The position of a new ring's first change. It leaves room for older ones.
const FIRST_POSITION: u64 = 1 << 32;

/// A queue has up to twice the space that it uses.
const CHANGE_BYTES: u64 = 2 * size_of::<Change>() as u64;

/// One change of one object.
#[derive(Clone, Debug)]
pub struct Change {
    /// The object before; `None` if it was created.
    pub old: Option<Arc<Object>>,
    /// The object after; `None` if it was deleted.
    pub new: Option<Arc<Object>>,
    /// The memory that `old` adds to that of the store and of later changes.
    pub(crate) old_bytes: u64,
    pub(crate) revision: u64,
    pub(crate) at: Instant,
    /// A reader was given this revision before the change arrived, in the middle of a transaction.
    pub(crate) is_late: bool,
}

impl Change {
    /// Whether a reader that was given `revision` may lack it.
    pub(super) fn follows(&self, revision: u64) -> bool {
        (self.revision, self.is_late) > (revision, false)
    }

    /// The new version is charged to the store, and to the change that replaces it.
    fn held_bytes(&self) -> u64 {
        self.old_bytes + CHANGE_BYTES
    }

    fn charged_bytes(&self) -> u64 {
        let whole = self.old.as_deref().map_or(0, Object::whole_bytes);
        whole.max(self.old_bytes) + CHANGE_BYTES
    }
}

/// Where the history begins: at the last dropped change, or else at the revision of a list or a
/// backfill.
struct Floor {
    revision: u64,
    /// See [`Change::is_late`].
    is_late: bool,
}

impl Floor {
    /// As [`Change::follows`], for the changes that are gone.
    fn follows(&self, revision: u64) -> bool {
        (self.revision, self.is_late) > (revision, false)
    }
}

/// Changes have consecutive positions, which never change.
pub(super) struct Ring {
    changes: VecDeque<Change>,
    first_position: u64,
    has_dropped: bool,
    floor: Floor,
    held_bytes: u64,
    charge: Charge,
}

impl Ring {
    pub(super) fn new(budget: &Arc<Budget>, revision: u64) -> Self {
        Ring {
            changes: VecDeque::new(),
            first_position: FIRST_POSITION,
            has_dropped: false,
            floor: Floor {
                revision,
                is_late: false,
            },
            held_bytes: 0,
            charge: budget.charge(Use::Events),
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.charge.bytes()
    }

    pub(super) fn held_bytes(&self) -> u64 {
        self.held_bytes
    }

    fn count(&mut self, change: &Change) {
        self.held_bytes += change.held_bytes();
        self.charge.add(change.charged_bytes());
    }

    pub(super) fn floor(&self) -> u64 {
        self.floor.revision
    }

    pub(super) fn next_position(&self) -> u64 {
        self.first_position + self.changes.len() as u64
    }

    /// Whether it has dropped no change since `time`.
    pub(super) fn reaches_back_to(&self, time: Instant) -> bool {
        !self.has_dropped || self.changes.front().is_some_and(|it| it.at <= time)
    }

    pub(super) fn push(&mut self, change: Change) {
        let now = change.at;
        self.count(&change);
        self.changes.push_back(change);
        self.trim(now);
    }

    pub(super) fn has_dropped(&self) -> bool {
        self.has_dropped
    }

    /// Lowers the floor to `revision`, with all changes between the two.
    pub(super) fn prepend(&mut self, revision: u64, changes: Vec<Change>) {
        for mut change in changes.into_iter().rev() {
            // Changes age in their order.
            change.at = self.changes.front().map_or(change.at, |next| next.at);
            self.count(&change);
            self.changes.push_front(change);
            self.first_position -= 1;
        }
        self.floor = Floor {
            revision,
            is_late: false,
        };
    }

    pub(super) fn trim(&mut self, now: Instant) {
        while let Some(oldest) = self.changes.front() {
            let is_old = now.saturating_duration_since(oldest.at) > KEEP_FOR;
            if !is_old && !self.charge.budget().ring_is_too_large(self.bytes()) {
                break;
            }
            self.pop();
        }
        if self.changes.capacity() > 4 * self.changes.len() + 64 {
            self.changes.shrink_to(2 * self.changes.len());
        }
    }

    pub(super) fn clear(&mut self) {
        while !self.changes.is_empty() {
            self.pop();
        }
    }

    fn pop(&mut self) {
        if let Some(oldest) = self.changes.pop_front() {
            self.held_bytes -= oldest.held_bytes();
            self.charge.release(oldest.charged_bytes());
            self.floor = Floor {
                revision: oldest.revision,
                is_late: oldest.is_late,
            };
            self.first_position += 1;
            self.has_dropped = true;
            if let Some(old) = oldest.old.filter(|it| Arc::strong_count(it) > 1) {
                old.charge_as_retained(self.charge.budget());
            }
        }
    }

    /// The position of the first change that a reader at `revision` may lack; `None` if some are gone.
    pub(super) fn position_after(&self, revision: u64) -> Option<u64> {
        let before = self.changes.partition_point(|it| !it.follows(revision));
        (!self.floor.follows(revision)).then_some(self.first_position + before as u64)
    }

    /// The position of the first change with a higher revision; `None` if some are gone.
    pub(super) fn position_above(&self, revision: u64) -> Option<u64> {
        let before = self.changes.partition_point(|it| it.revision <= revision);
        (revision >= self.floor.revision).then_some(self.first_position + before as u64)
    }

    pub(super) fn last_write_until(&self, revision: u64) -> Option<u64> {
        let before = self.changes.partition_point(|it| it.revision <= revision);
        Some(self.changes.get(before.checked_sub(1)?)?.revision)
    }

    /// The changes from `position` on; `None` if some are gone.
    pub(super) fn since(&self, position: u64) -> Option<impl ExactSizeIterator<Item = &Change>> {
        let skipped = usize::try_from(position.checked_sub(self.first_position)?).ok()?;
        Some(self.changes.range(skipped.min(self.changes.len())..))
    }
}
