//! Which fixed bounds this process has reached. `sluice status` reports them, and the watch cache
//! releases no watches while the bound on forwarded ones is reached.
//!
//! The code that enforces a bound reports it here, so that the status needs no path to each map and
//! queue. Only work that is already at a bound takes the lock. `docs/resource-limits.md` lists them.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::clock;

/// As long as the longest pause of an informer whose watch was rejected.
const SHOWN_FOR: Duration = Duration::from_secs(60);

static REACHED: Mutex<BTreeMap<Bound, Record>> = Mutex::new(BTreeMap::new());

/// A bound that a growing cluster can reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bound {
    /// The connections of the Kubernetes API listener.
    ClientConnections,
    /// The part of them that long-running requests over HTTP/1.1 may use.
    Http1Watches,
    /// Upstream connections for long-running requests.
    ForwardedWatches,
    /// Upstream connections for all requests of clients.
    ForwardedRequests,
    /// The connections of one pool for the gateway's own requests.
    OwnRequests,
    /// The tunnels of a cluster or of the process.
    Tunnels,
    /// The discovered apiservers of a cluster.
    Endpoints,
    /// The keys of one kind of limit.
    RuleKeys,
    /// Requests in the queues of all rules.
    RuleQueues,
    /// The waiting request bodies of one client, in MiB.
    UploadShare,
    /// The waiting request bodies of all clients, in MiB.
    Uploads,
    /// The keys in one report to the other replicas.
    SharedKeys,
    /// The copy of one RBAC resource, in MiB.
    RbacCopy,
    /// The feeds of a cluster.
    Feeds,
    /// Remembered tokens.
    Tokens,
    /// Remembered access reviews, in MiB.
    Reviews,
    /// Nodes whose expired watches the cache remembers.
    ExpiredNodes,
    /// Leases that the gateway can renew itself.
    Leases,
    /// Clients whose stored bytes are counted.
    Writers,
    /// Clients that have a profile.
    Profiles,
    /// Values of the metrics' `resource` label.
    ResourceLabels,
    /// The objects of one guarded deletion.
    GuardedObjects,
    /// The files of a recycle bin.
    BinFiles,
}

#[derive(Default)]
struct Record {
    limit: usize,
    shown_until: Option<Instant>,
    holders: Weak<()>,
}

/// Keeps a bound in the status until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct AtBound {
    _holder: Arc<()>,
}

impl Bound {
    /// Reports that something was just rejected or dropped at `limit`.
    #[cold]
    pub fn hit(self, limit: usize) {
        let mut reached = REACHED.lock();
        let record = reached.entry(self).or_default();
        record.limit = limit;
        record.shown_until = Some(clock::now() + SHOWN_FOR);
    }

    /// Reports that something has stopped at `limit`, for a caller that knows when that ends.
    pub fn hold(self, limit: usize) -> AtBound {
        let mut reached = REACHED.lock();
        let record = reached.entry(self).or_default();
        let holder = record.holders.upgrade().unwrap_or_default();
        record.limit = limit;
        record.holders = Arc::downgrade(&holder);
        AtBound { _holder: holder }
    }
}

/// The bounds that are held or were hit in the last minute, each with its limit.
#[must_use]
pub fn reached() -> BTreeMap<Bound, usize> {
    let reached = REACHED.lock();
    let now = clock::now();
    reached
        .iter()
        .filter(|(_, it)| it.holders.strong_count() > 0 || it.shown_until > Some(now))
        .map(|(bound, record)| (*bound, record.limit))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_hit_expires_and_a_hold_ends_with_its_last_holder() {
        Bound::Tunnels.hit(5);
        let first = Bound::RbacCopy.hold(64);
        let second = Bound::RbacCopy.hold(64);
        assert_eq!(reached().get(&Bound::Tunnels), Some(&5));
        drop(second);
        tokio::time::advance(SHOWN_FOR).await;
        assert_eq!(reached(), BTreeMap::from([(Bound::RbacCopy, 64)]));
        drop(first);
        assert!(reached().is_empty());
    }
}
