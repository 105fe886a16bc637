//! The objects that open responses have yet to send.
//!
//! A response holds a snapshot, which keeps replaced objects alive. Its body is not polled while
//! the client does not read, so the cache takes the snapshot away from outside: after the request's
//! timeout, or when the memory is needed.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use parking_lot::Mutex;
use sluice_core::runtime::clock;
use tokio::sync::Notify;

use super::{Contents, Items};
use crate::budget::{Budget, Charge, Use};

/// Retained memory can exceed its share by the writes of this interval.
const SWEEP_EVERY: Duration = Duration::from_millis(100);

/// A client that is reading may finish although its timeout has just passed.
const TIMEOUT_GRACE: Duration = Duration::from_secs(5);

/// Estimates of the tree nodes that one change copies, and of a whole tree per entry.
const COPIED_PER_CHANGE: u64 = 2048;
const TREE_BYTES_PER_ENTRY: u64 = 40;

/// The remaining items of one list, or the remaining initial events of one watch.
pub(crate) struct Unsent {
    contents: Arc<Contents>,
    /// The snapshot's position in the ring.
    position: u64,
    tree_bytes: u64,
    deadline: Option<Instant>,
    items: Mutex<Option<Items>>,
}

impl Unsent {
    /// `None` if the cache has taken the items away.
    pub(crate) fn with<T>(&self, read: impl FnOnce(&mut Items) -> T) -> Option<T> {
        self.items.lock().as_mut().map(read)
    }

    fn revoke(&self) {
        let items = self.items.lock().take();
        drop(items);
    }
}

/// The open responses of one cluster, oldest first.
pub(crate) struct Responses {
    open: Mutex<Vec<Weak<Unsent>>>,
    added: Notify,
    /// For tree nodes that only snapshots hold.
    trees: Mutex<Charge>,
}

impl Responses {
    pub(crate) fn new(budget: &Arc<Budget>) -> Self {
        Responses {
            open: Mutex::default(),
            added: Notify::new(),
            trees: Mutex::new(budget.charge(Use::Retained)),
        }
    }

    /// A response that fits in one frame needs no tracking.
    pub(crate) fn add(
        &self,
        contents: &Arc<Contents>,
        position: u64,
        items: Items,
        deadline: Option<Instant>,
        is_one_frame: bool,
    ) -> Arc<Unsent> {
        let unsent = Arc::new(Unsent {
            contents: Arc::clone(contents),
            position,
            tree_bytes: items.tree_len() as u64 * TREE_BYTES_PER_ENTRY,
            deadline,
            items: Mutex::new(Some(items)),
        });
        if !is_one_frame {
            self.open.lock().push(Arc::downgrade(&unsent));
            self.added.notify_one();
        }
        unsent
    }

    pub(crate) async fn run(&self) {
        loop {
            tokio::time::sleep(SWEEP_EVERY).await;
            if self.sweep(clock::now()) == 0 {
                self.added.notified().await;
            }
        }
    }

    /// Returns the number of responses that it looked at.
    pub(super) fn sweep(&self, now: Instant) -> usize {
        let mut open = Vec::new();
        self.open.lock().retain(|weak| {
            let Some(unsent) = weak.upgrade() else {
                return false;
            };
            // A response whose items are locked is being written, so it still has them.
            let has_items = unsent.items.try_lock().is_none_or(|items| items.is_some());
            if has_items {
                open.push(unsent);
            }
            has_items
        });
        let trees = &mut *self.trees.lock();
        let budget = Arc::clone(trees.budget());
        let copies = copied_bytes(&open);
        trees.release(u64::MAX);
        trees.add(copies.iter().sum());
        for (unsent, copied) in open.iter().zip(copies) {
            let is_overdue = unsent.deadline.is_some_and(|it| now > it + TIMEOUT_GRACE);
            // While the ring has a snapshot's position, it holds the same objects anyway.
            let retains = || {
                !unsent.contents.has_position(unsent.position)
                    || (copied > 0 && trees.bytes() > budget.reserve())
            };
            if is_overdue || (budget.retains_too_much() && retains()) {
                unsent.revoke();
                trees.release(copied);
            }
        }
        open.len()
    }
}

/// For each snapshot, the tree nodes that it does not share with the next newer one.
fn copied_bytes(open: &[Arc<Unsent>]) -> Vec<u64> {
    let mut newer = HashMap::default();
    let copies = open.iter().rev().map(|unsent| {
        if unsent.tree_bytes == 0 {
            return 0;
        }
        let next = newer.insert(Arc::as_ptr(&unsent.contents), unsent.position);
        let next = next.unwrap_or_else(|| unsent.contents.next_position());
        (next.abs_diff(unsent.position) * COPIED_PER_CHANGE).min(unsent.tree_bytes)
    });
    let mut copies: Vec<u64> = copies.collect();
    copies.reverse();
    copies
}
