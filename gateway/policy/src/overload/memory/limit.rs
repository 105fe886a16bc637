//! An apiserver's memory limit, and what a reading makes of it.

use super::MemoryReading;

/// The percentages of the limit that are planned for. The next collection can raise the heap's goal
/// by several percent, and the resident size follows it, with the program and its stacks on top.
const HEAP_CEILING: u64 = 90;
const RESIDENT_CEILING: u64 = 97;
/// A doubling cannot be undone, and the garbage of large writes lets the goal swing by a tenth.
const DOUBLING_CEILING: u64 = 84;
/// The same with `GOMEMLIMIT`, for the live heap. The rest is for the collector and the program.
const LIVE_HEAP_CEILING: u64 = 75;

/// A reading, in the terms that apply to the process.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    pub(super) limit: u64,
    pub(super) used: u64,
    /// The cost of all that it keeps.
    pub(super) heap: u64,
    /// What writes may add.
    pub(super) free: u64,
    /// What a ring may add by doubling.
    pub(super) free_for_doubling: u64,
}

/// The bytes at which an apiserver is killed, by where the number comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryLimit {
    /// The policy's key, which applies whatever the apiserver uses.
    Configured(u64),
    /// The limit of its mirror pod, or the memory of its node.
    Derived(u64),
    /// The memory of a node that also runs etcd, which maps its whole database.
    SharedWithEtcd(u64),
}

impl MemoryLimit {
    /// The number as it was found.
    pub(super) fn nominal(self) -> u64 {
        let (Self::Configured(bytes) | Self::Derived(bytes) | Self::SharedWithEtcd(bytes)) = self;
        bytes
    }

    /// `None` if the apiserver lives with more than a derived limit, which is then wrong.
    pub(super) fn usage(self, reading: &MemoryReading) -> Option<Usage> {
        let limit = match self {
            Self::Configured(bytes) | Self::Derived(bytes) => bytes,
            Self::SharedWithEtcd(bytes) => bytes.saturating_sub(reading.database.unwrap_or(0)),
        };
        if reading.resident > limit && !matches!(self, Self::Configured(_)) {
            return None;
        }
        let below = |percent: u64, used: u64| (limit / 100 * percent).saturating_sub(used);
        // A manifest often sets `GOMEMLIMIT` to exactly the pod's limit, or the node's memory.
        let has_soft_limit = reading.go_limit.is_some_and(|soft| soft <= self.nominal());
        if let Some(live) = reading.live_heap.filter(|_| has_soft_limit) {
            // A cost includes as much again for the collector, which this process can do without.
            let free = below(LIVE_HEAP_CEILING, live).saturating_mul(2);
            return Some(Usage {
                limit,
                used: live,
                heap: live.saturating_mul(2),
                free,
                free_for_doubling: free,
            });
        }
        let used = reading.resident.max(reading.next_gc);
        let free_heap = below(HEAP_CEILING, reading.next_gc);
        Some(Usage {
            limit,
            used,
            heap: used,
            free: free_heap.min(below(RESIDENT_CEILING, reading.resident)),
            free_for_doubling: below(DOUBLING_CEILING, reading.next_gc),
        })
    }
}
