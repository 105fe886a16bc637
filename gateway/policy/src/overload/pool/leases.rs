//! Tells a flood of Leases from the leaders, when many accounts of one namespace cause it together.
//!
//! A leader renews its Lease every few seconds, with one request at a time. A client that has
//! several in progress, in a namespace that has very many, is a part of the flood.

use foldhash::HashMap;
use sluice_core::priority::Lane;

use super::request::{Arrival, Estimate};
use crate::overload::sizes::Kind;

/// The requests in progress that make a flood. A thousand leaders that renew every two seconds have
/// five, if each takes ten milliseconds.
const FLOOD_REQUESTS: usize = 64;

/// A workload that asks for a Lease in one namespace.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseClient {
    namespace: u64,
    client: u64,
}

impl LeaseClient {
    /// `None` for any other request, and for those of nodes and the system lane.
    pub(super) fn of(arrival: &Arrival<'_>) -> Option<Self> {
        let Estimate::Object { query } = &arrival.estimate else {
            return None;
        };
        let is_counted = query.kind == Kind::Lease
            && arrival.lane == Lane::Critical
            && arrival.fallback_lane == Lane::Workload
            && !arrival.user.is_member("system:nodes");
        is_counted.then_some(LeaseClient {
            namespace: query.namespace,
            client: arrival.client,
        })
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Namespace {
    requests: usize,
    by_client: HashMap<u64, usize>,
}

/// The workloads' requests for Leases that run or wait, in any lane. Bounded by the pool's requests.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LeaseRequests(HashMap<u64, Namespace>);

impl LeaseRequests {
    pub(super) fn add(&mut self, lease: LeaseClient) {
        let namespace = self.0.entry(lease.namespace).or_default();
        namespace.requests += 1;
        *namespace.by_client.entry(lease.client).or_default() += 1;
    }

    pub(super) fn remove(&mut self, lease: LeaseClient) {
        let Some(namespace) = self.0.get_mut(&lease.namespace) else {
            return;
        };
        namespace.requests -= 1;
        if let Some(requests) = namespace.by_client.get_mut(&lease.client) {
            *requests -= 1;
            if *requests == 0 {
                namespace.by_client.remove(&lease.client);
            }
        }
        if namespace.requests == 0 {
            self.0.remove(&lease.namespace);
        }
    }

    /// Whether another request of this client would be a part of a flood.
    pub(super) fn is_flooding(&self, lease: LeaseClient) -> bool {
        self.0.get(&lease.namespace).is_some_and(|it| {
            it.requests >= FLOOD_REQUESTS && it.by_client.contains_key(&lease.client)
        })
    }
}
