//! Raises the limit of open files, and divides it so that clients cannot use it up.
//!
//! Clients make the process hold sockets in three ways: their own connections, pooled connections for
//! their streams, and tunnels. Each has a share. The rest is reserved for the store's files, the admin
//! API, webhooks, probes and the gateway's own calls.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sluice_core::runtime::workers;

/// Standard streams, listeners with their duplicates, logs and the main runtime.
const FIXED: usize = 32;

/// A runtime has four, and prefers its own connections for reads and reviews.
const PER_WORKER: usize = 8;

/// The admin and webhook listeners take 256 each at most, which leaves as much again for the rest.
const RESERVE_MAX: usize = 1024;

/// An apiserver opens a connection for each resource. This is enough for ten with 200 resources.
const ETCD_RESERVE_MAX: usize = 2048;

/// How many of each kind the limit of open files allows.
#[derive(Debug)]
pub(crate) struct Shares {
    pub(super) clients: usize,
    pub(super) pooled_connections: usize,
    pub(super) tunnels: usize,
    /// More than is reserved for them, because no client is served without the apiservers.
    pub(crate) etcd_clients: usize,
}

/// Raises the soft limit to the hard one, as Go programs do.
pub(crate) fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, limit = limit.current, "cannot raise the limit of open files");
    }
}

impl Shares {
    /// Divides the process's current limit.
    pub(crate) fn of_process(serves_etcd: bool) -> Self {
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        Shares::of(limit, workers::all().len(), serves_etcd)
    }

    fn of(limit: usize, workers: usize, serves_etcd: bool) -> Self {
        let reserve = FIXED + PER_WORKER * workers + RESERVE_MAX.min(limit / 8);
        let sockets = limit.saturating_sub(reserve);
        // The apiservers' connections to the etcd listener get a reserve that clients cannot use
        // up.
        let proxied = if serves_etcd {
            sockets - ETCD_RESERVE_MAX.min(sockets / 2)
        } else {
            sockets
        };
        // An upgraded connection no longer counts as a client, so a tunnel pays for both its sockets.
        let pooled_connections = proxied / 16;
        let tunnels = proxied / 16;
        Shares {
            clients: (proxied - pooled_connections - 2 * tunnels).max(1),
            pooled_connections: pooled_connections.max(1),
            tunnels: tunnels.max(1),
            etcd_clients: sockets.max(1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_leave_a_reserve() {
        let left = |limit: usize, serves_etcd| {
            let shares = Shares::of(limit, 2, serves_etcd);
            limit - shares.clients - shares.pooled_connections - 2 * shares.tunnels
        };
        let limits = [256, 1024, 65_536, usize::MAX];
        assert_eq!(
            limits.map(|limit| left(limit, false)),
            [80, 176, 1072, 1072]
        );
        assert_eq!(
            limits.map(|limit| left(limit, true)),
            [168, 600, 3120, 3120]
        );
    }

    #[test]
    fn a_tiny_limit_still_admits_a_client() {
        let shares = Shares::of(16, 2, true);
        assert_eq!((shares.clients, shares.etcd_clients), (1, 1));
    }
}
