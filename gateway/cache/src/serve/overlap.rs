//! Groups the lists that are in progress, also of resources without a feed.

use std::hash::{BuildHasher as _, Hash};
use std::sync::Arc;

use foldhash::HashMap;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::feed::BURST_SIZE;

/// The groups, by a hash of what their lists have in common. A group ends with its last request,
/// which bounds the map.
#[derive(Default)]
pub(crate) struct OverlappingLists(Mutex<HashMap<u64, Group>>);

/// The lists in progress that have something in common.
#[derive(Default)]
struct Group {
    size: usize,
    /// See [`Member::found_small`].
    found_small: CancellationToken,
}

/// One list, until it is dropped.
pub(super) struct Member {
    lists: Arc<OverlappingLists>,
    group: u64,
    /// Many others of its group were in progress when it arrived.
    pub(super) is_in_burst: bool,
    /// Cancelled once any list of the group has had a small result.
    pub(super) found_small: CancellationToken,
}

impl OverlappingLists {
    pub(super) fn join(self: &Arc<Self>, group: impl Hash) -> Member {
        let mut groups = self.0.lock();
        let group = groups.hasher().hash_one(group);
        let Group { size, found_small } = groups.entry(group).or_default();
        *size += 1;
        Member {
            lists: Arc::clone(self),
            group,
            is_in_burst: *size > BURST_SIZE,
            found_small: found_small.clone(),
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let mut groups = self.lists.0.lock();
        match groups.get_mut(&self.group) {
            Some(Group { size, .. }) if *size > 1 => *size -= 1,
            _ => drop(groups.remove(&self.group)),
        }
    }
}
