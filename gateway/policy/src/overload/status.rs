//! What operators see of overload protection.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Instant;

use foldhash::HashMap;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sluice_core::identity::{UserInfo, service_account};
use sluice_core::priority::{Lane, is_control_plane};

use super::wait_reason::WaitCounts;
use super::{EtcdStatus, MemoryStatus, Overload, WaitReason};

/// Enough to see who causes an overload.
pub(super) const CLIENTS_SHOWN: usize = 10;

/// The state of one cluster's overload protection.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "OverloadStatus")]
pub struct Status {
    /// The cluster.
    pub cluster: String,
    /// The name of its `OverloadPolicy`.
    pub policy: String,
    /// `enforce` or `observe`.
    #[serde(default)]
    pub mode: String,
    /// Whether requests have recently waited for half of `maxWait` and some still wait.
    pub overloaded: bool,
    /// The usable endpoints.
    pub endpoints: Vec<EndpointStatus>,
    /// The lanes, highest first.
    pub lanes: Vec<LaneStatus>,
    /// The waits by their last reason. Writes that are held back count in `etcd` and `memory`.
    #[serde(default)]
    pub waits: Vec<WaitStatus>,
    /// The clients that ask for the most seats now.
    pub clients: Vec<ClientStatus>,
    /// The seats that all requests hold or wait for now.
    #[serde(default)]
    pub demand: u64,
    /// The namespaces whose service accounts ask for the most seats now.
    #[serde(default)]
    pub namespaces: Vec<NamespaceStatus>,
    /// etcd's space; null unless the policy has `etcd` or a quota has been found.
    #[serde(default)]
    pub etcd: Option<EtcdStatus>,
    /// The apiservers' memory.
    #[serde(default)]
    pub memory: MemoryStatus,
    /// Why a limit of the control plane is unknown, and how to supply it.
    #[serde(default)]
    pub notes: Vec<String>,
}

/// The limit of one endpoint.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "OverloadEndpoint")]
pub struct EndpointStatus {
    /// Its URL.
    pub endpoint: String,
    /// The subset whose requests this limit is for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subset: Option<String>,
    /// The current limit, in seats.
    pub limit: u64,
    /// Seats in use.
    pub in_use: u64,
    /// The largest share of slow probes, the apiserver's own 429s or slow lists in the last second.
    pub slow_percent: u64,
}

/// The requests of one lane.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "OverloadLane")]
pub struct LaneStatus {
    /// `critical`, `system` or `workload`.
    pub lane: String,
    /// Requests at an apiserver now.
    pub running: u64,
    /// Requests in the queue now.
    pub waiting: u64,
    /// Requests sent on so far.
    pub admitted: u64,
    /// Requests that have had to wait so far.
    pub queued: u64,
    /// Requests rejected so far.
    pub rejected: u64,
    /// Requests that would have had to wait, in observe mode.
    #[serde(default)]
    pub would_queue: u64,
    /// Requests that would have been rejected, in observe mode.
    #[serde(default)]
    pub would_reject: u64,
}

/// The requests whose last reason to wait is the same.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "OverloadWait")]
pub struct WaitStatus {
    /// The reason, such as `limit` or `unknown-size`.
    pub reason: String,
    /// Requests that wait for it now.
    pub waiting: u64,
    /// Requests sent on after their wait so far.
    pub admitted: u64,
    /// Requests rejected so far.
    pub rejected: u64,
    /// Requests whose client left, or that the cache served meanwhile.
    pub cancelled: u64,
}

impl WaitStatus {
    fn add(&mut self, counts: WaitCounts) {
        self.admitted += counts.admitted;
        self.rejected += counts.rejected;
        self.cancelled += counts.cancelled;
    }
}

/// The demand of one client.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "OverloadClient")]
pub struct ClientStatus {
    /// The user name.
    pub client: String,
    /// Seats in use.
    pub seats: u64,
    /// Requests in the queue.
    pub waiting: u64,
    /// The seats that its requests hold or wait for.
    #[serde(default)]
    pub demand: u64,
}

/// The demand of one namespace's service accounts, without those of the control plane.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "OverloadNamespace")]
pub struct NamespaceStatus {
    /// Its name.
    pub namespace: String,
    /// The seats that their requests hold or wait for.
    pub demand: u64,
}

/// Adds up the demand of users by the namespace of their service account.
fn heaviest_namespaces<'a>(
    demands: impl Iterator<Item = (&'a UserInfo, u64)>,
) -> Vec<NamespaceStatus> {
    let mut sums: HashMap<&str, u64> = HashMap::default();
    for (user, demand) in demands.filter(|(user, _)| !is_control_plane(user)) {
        if let Some((namespace, _)) = service_account(&user.name) {
            *sums.entry(namespace).or_default() += demand;
        }
    }
    let mut sums = Vec::from_iter(sums);
    sums.sort_unstable_by_key(|(namespace, demand)| (Reverse(*demand), *namespace));
    let heaviest = sums.into_iter().take(CLIENTS_SHOWN);
    let status = |(namespace, demand): (&str, u64)| NamespaceStatus {
        namespace: namespace.to_owned(),
        demand,
    };
    heaviest.map(status).collect()
}

/// A copy of one flow's counts, which is summed up after the pool's lock is released.
struct FlowLoad {
    user: Arc<UserInfo>,
    /// Its running and waiting seats together.
    demand: u64,
    running_seats: u64,
    waiting_requests: u64,
}

impl Overload {
    /// A row for every reason, so that each metric has its series before the first wait.
    fn waits(&self) -> Vec<WaitStatus> {
        let mut rows: HashMap<WaitReason, WaitStatus> = HashMap::default();
        for (_, pool) in self.pools() {
            let pool = pool.lock();
            for reason in pool.reasons() {
                rows.entry(reason).or_default().waiting += 1;
            }
            for (reason, counts) in &pool.waits {
                rows.entry(*reason).or_default().add(*counts);
            }
        }
        let objects = self.shared_objects.lock();
        let patches = rows.entry(WaitReason::SharedObject).or_default();
        patches.waiting = objects.waiting as u64;
        patches.add(objects.counts);
        drop(objects);
        let row = |reason: &WaitReason| WaitStatus {
            reason: reason.as_str().to_owned(),
            ..rows.remove(reason).unwrap_or_default()
        };
        WaitReason::ALL.iter().map(row).collect()
    }

    /// Patches wait for their object outside of the pools, and all are workloads.
    fn add_waiting_patches(&self, lanes: &mut [LaneStatus]) {
        let objects = self.shared_objects.lock();
        let counts = objects.counts;
        let waiting = objects.waiting as u64;
        let is_workload = |lane: &&mut LaneStatus| lane.lane == Lane::Workload.as_str();
        if let Some(lane) = lanes.iter_mut().find(is_workload) {
            lane.waiting += waiting;
            lane.queued += waiting + counts.admitted + counts.rejected + counts.cancelled;
            lane.rejected += counts.rejected;
        }
    }

    /// The current limits, queues and counters.
    #[must_use]
    pub fn status(&self, now: Instant) -> Status {
        let lane = |lane: Lane| LaneStatus {
            lane: lane.as_str().to_owned(),
            ..LaneStatus::default()
        };
        let mut status = Status {
            cluster: self.cluster.to_string(),
            policy: self.settings.load().name.clone(),
            mode: self.settings.load().mode.as_str().to_owned(),
            lanes: Lane::ALL.map(lane).into(),
            etcd: self.etcd_status(),
            memory: self.memory_status(now),
            notes: self.notes(),
            ..Status::default()
        };
        let mut flows = Vec::new();
        for (subset, pool) in self.pools() {
            let pool = pool.lock();
            status.overloaded |= pool.is_overloaded(now);
            let endpoints = pool.endpoints.usable().filter_map(|endpoint| {
                Some(EndpointStatus {
                    endpoint: endpoint.url.as_deref()?.to_owned(),
                    subset: subset.as_deref().map(str::to_owned),
                    limit: endpoint.limit.seats(),
                    in_use: endpoint.in_use(),
                    slow_percent: endpoint.limit.slow_percent(),
                })
            });
            status.endpoints.extend(endpoints);
            for (lane, sum) in Lane::ALL.into_iter().zip(&mut status.lanes) {
                let counts = pool.counts.get(lane);
                sum.running += counts.running;
                sum.waiting += counts.waiting as u64;
                sum.admitted += counts.admitted;
                sum.queued += counts.queued;
                sum.rejected += counts.rejected;
                sum.would_queue += counts.would_queue;
                sum.would_reject += counts.would_reject;
            }
            flows.extend(pool.flows.values().map(|flow| FlowLoad {
                user: Arc::clone(&flow.user),
                demand: flow.running_seats + flow.waiting_seats,
                running_seats: flow.running_seats,
                waiting_requests: flow.waiting as u64,
            }));
        }
        self.add_waiting_patches(&mut status.lanes);
        // This comes after the lanes, so that every request that they count as queued has a reason.
        status.waits = self.waits();
        let demands = flows.iter().map(|flow| (&*flow.user, flow.demand));
        status.demand = demands.clone().map(|(_, demand)| demand).sum();
        status.namespaces = heaviest_namespaces(demands);
        let mut clients: HashMap<&str, ClientStatus> = HashMap::default();
        for flow in &flows {
            let client = clients.entry(flow.user.name.as_str()).or_default();
            client.demand += flow.demand;
            client.seats += flow.running_seats;
            client.waiting += flow.waiting_requests;
        }
        let mut clients: Vec<_> = clients.into_iter().collect();
        clients.sort_unstable_by_key(|(name, it)| (Reverse(it.demand), *name));
        let heaviest = clients.into_iter().take(CLIENTS_SHOWN);
        status
            .clients
            .extend(heaviest.map(|(name, client)| ClientStatus {
                client: name.to_owned(),
                ..client
            }));
        status
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::Arc;
    use std::time::Duration;

    use http::Method;
    use sluice_core::runtime::clock;

    use super::super::{Caller, Settings};
    use super::*;
    use crate::test_request;

    #[tokio::test(start_paused = true)]
    async fn the_demand_of_service_accounts_adds_up_by_namespace() {
        let settings = Settings::new("default", Duration::from_secs(10));
        let overload = Overload::new("prod", settings, Arc::default(), clock::now());
        let info = test_request(Method::POST, "/api/v1/namespaces/ci/events");
        let enter = |name: String| {
            let user = Arc::new(UserInfo {
                name,
                ..UserInfo::default()
            });
            let caller = Caller::new(&user, Ipv4Addr::LOCALHOST.into());
            overload.enter(&info, caller, clock::now())
        };
        let jobs = (0..900).map(|n| format!("system:serviceaccount:ci:job-{}", n % 100));
        let others = [
            "system:serviceaccount:web:app",
            "system:serviceaccount:kube-system:job-controller",
            "jane",
        ];
        let entries = Vec::from_iter(jobs.chain(others.map(str::to_owned)).map(enter));
        assert!(entries.iter().any(super::super::Entry::is_queued));

        let status = overload.status(clock::now());
        let namespaces = status.namespaces.iter();
        let namespaces = Vec::from_iter(namespaces.map(|it| (&*it.namespace, it.demand)));
        assert_eq!(namespaces, [("ci", 900), ("web", 1)]);
        assert_eq!(status.demand, 903);
        assert_eq!(status.clients[0].demand, 9);
    }
}
