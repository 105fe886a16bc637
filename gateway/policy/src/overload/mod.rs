//! Overload protection: keeps the work at each apiserver below the point where it slows down.
//!
//! A list takes seats by its estimated cost ([`CostModel`]), and any other request by the size of its
//! object (`sizes`); few start while that is unknown (`gates`). Each endpoint has a limit of seats (`limit`) that follows the latency
//! of the gateway's own trivial requests (`probes`) and the speed of large lists (`transfers`). A
//! request that only waits at an apiserver gives its seats back (`activity`). Requests beyond the
//! limits wait by lane and fairly between clients (`queue`), for a bounded time and a known
//! reason (`wait_reason`). `pool` holds that state under one lock. The patches of a
//! crowd take turns at their object (`shared_objects`). `etcd` protects the database's space, and `memory` the apiservers' memory.

mod activity;
mod aggregated;
mod body;
mod class;
mod control_plane;
mod endpoints;
mod etcd;
mod event_counts;
mod gates;
mod limit;
mod memory;
mod object_body;
mod object_reads;
mod observe;
mod permit;
mod pool;
mod probes;
mod queue;
mod shared_objects;
mod sizes;
mod status;
mod transfers;
mod wait_reason;

#[cfg(test)]
mod tests;

use std::hash::BuildHasher as _;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use foldhash::HashMap;
use foldhash::quality::{FixedState, RandomState};
use parking_lot::Mutex;
use sluice_core::identity::UserInfo;
use sluice_core::mode::Mode;
use sluice_core::priority::{Lane, is_administrator, is_control_plane};
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use tokio::sync::Notify;

use crate::matching::terms::Terms;
use aggregated::AggregatedApis;
pub use control_plane::ControlPlaneLimits;
pub use etcd::{EtcdSettings, EtcdStatus, EtcdWrite, FinalizerCheck};
pub use event_counts::EventCount;
pub use memory::{
    ApiserverMemory, MemoryCharge, MemoryLimit, MemoryReading, MemorySettings, MemoryStatus,
};
pub use object_reads::ObjectRead;
pub use observe::WouldQueue;
pub use permit::Permit;
use pool::{Arrival, Estimate, Joined, Pool, Ranks};
pub use shared_objects::Patch;
use shared_objects::SharedObjects;
use sizes::ObjectQuery;
pub use sizes::Payload;
pub(crate) use sluice_core::cost::ListCost;
pub use sluice_core::cost::{CostModel, Price};
pub use status::{ClientStatus, EndpointStatus, LaneStatus, NamespaceStatus, Status, WaitStatus};
pub use wait_reason::{LastReason, WaitReason};

/// How often [`Overload::tick`] has to be called while the apiservers are [busy](Overload::busy).
pub const TICK: Duration = Duration::from_millis(100);

/// The most seats of one request. A larger list uses a core for longer, not more cores.
const SEATS_MAX: u64 = 100;

/// The order within a herd changes this often, so that nobody is last for ever.
const RANK_SECONDS: u64 = 60;

/// client-go sleeps as long as it is told, and would sleep through the end of an overload.
const RETRY_AFTER_MAX: u64 = 30;

/// The settings of an `OverloadPolicy`.
#[derive(Debug)]
pub struct Settings {
    /// The policy's name.
    pub name: String,
    /// Whether requests are queued and shed, or only counted.
    pub mode: Mode,
    /// How long a request may wait.
    pub max_wait: Duration,
    /// When clients are stopped automatically.
    pub client_breakers: Option<ClientBreakers>,
    /// How etcd's space is protected. With `None`, it is protected if a quota has been found.
    pub etcd: Option<EtcdSettings>,
    /// How the apiservers' memory is protected.
    pub memory: MemorySettings,
    system_users: Option<Terms>,
    system_groups: Option<Terms>,
}

impl Settings {
    /// Settings with the built-in lanes and no automatic breakers.
    #[must_use]
    pub fn new(name: &str, max_wait: Duration) -> Self {
        Settings {
            name: name.to_owned(),
            mode: Mode::Enforce,
            max_wait,
            client_breakers: None,
            etcd: None,
            memory: MemorySettings::default(),
            system_users: None,
            system_groups: None,
        }
    }

    /// Adds users and groups to the system lane, written as in a rule's `match`.
    ///
    /// # Errors
    /// What is wrong with an entry.
    pub fn with_system(mut self, users: &[String], groups: &[String]) -> Result<Self, String> {
        self.system_users = Terms::compile(users).map_err(|(_, error)| error)?;
        self.system_groups = Terms::compile(groups).map_err(|(_, error)| error)?;
        Ok(self)
    }

    fn is_system(&self, user: &UserInfo) -> bool {
        is_administrator(user)
            || is_control_plane(user)
            || self
                .system_users
                .as_ref()
                .is_some_and(|it| it.admits(&user.name))
            || self
                .system_groups
                .as_ref()
                .is_some_and(|it| it.admits_all(&user.groups))
    }
}

/// When a client's breaker trips by itself.
#[derive(Clone, Copy, Debug)]
pub struct ClientBreakers {
    /// How many times its fair share a client has to ask for.
    pub factor: u64,
    /// For how long, during overload.
    pub after: Duration,
    /// How long the breaker stays open.
    pub open_for: Duration,
    /// How long the ramp after that takes.
    pub ramp_over: Duration,
}

/// Who sends a request, and what the rules have decided about it.
#[derive(Clone, Copy, Debug)]
pub struct Caller<'a> {
    /// The user that the request is made as.
    pub user: &'a Arc<UserInfo>,
    /// With impersonation, the real caller.
    pub impersonator: Option<&'a Arc<UserInfo>>,
    /// The client's address.
    pub source: IpAddr,
    /// The subset of endpoints that the request goes to.
    pub subset: Option<&'a str>,
    /// A rule exempts it: it is counted, but never waits.
    pub is_exempt: bool,
    /// The URL of the endpoint that the request goes to, however busy that is.
    pub bound_to: Option<&'a str>,
    /// What the request's headers say about its size.
    pub payload: Payload,
}

impl<'a> Caller<'a> {
    /// A user whom no rule applies to.
    #[must_use]
    pub fn new(user: &'a Arc<UserInfo>, source: IpAddr) -> Self {
        Caller {
            user,
            impersonator: None,
            source,
            subset: None,
            is_exempt: false,
            bound_to: None,
            payload: Payload::default(),
        }
    }
}

#[derive(Debug, Default)]
struct ByLane<T> {
    critical: T,
    system: T,
    workload: T,
}

impl<T> ByLane<T> {
    fn get(&self, lane: Lane) -> &T {
        match lane {
            Lane::Critical => &self.critical,
            Lane::System => &self.system,
            Lane::Workload => &self.workload,
        }
    }

    fn get_mut(&mut self, lane: Lane) -> &mut T {
        match lane {
            Lane::Critical => &mut self.critical,
            Lane::System => &mut self.system,
            Lane::Workload => &mut self.workload,
        }
    }
}

type SharedPool = Arc<Mutex<Pool>>;

/// The overload protection of one cluster. It outlives reloads.
#[derive(Debug)]
pub struct Overload {
    cluster: Arc<str>,
    settings: ArcSwap<Settings>,
    aggregated: ArcSwap<AggregatedApis>,
    costs: Arc<CostModel>,
    hasher: RandomState,
    main: SharedPool,
    /// For requests that rules send to a subset. Bounded by the names that operators write.
    subsets: Mutex<HashMap<Arc<str>, SharedPool>>,
    /// Notified by each request that keeps a pool from being idle.
    loaded: Notify,
    /// Locked before `space` and `memory`.
    control_plane: Mutex<ControlPlaneLimits>,
    space: Mutex<etcd::Space>,
    memory: Mutex<memory::Budget>,
    shared_objects: Mutex<SharedObjects>,
    /// When each count without a result began, by collection.
    event_counts: Mutex<HashMap<u64, Instant>>,
    /// When an object may next be read for its size, by resource.
    object_reads: Mutex<HashMap<u64, Instant>>,
}

/// The result of asking for seats.
#[derive(Debug)]
pub struct Entry {
    permit: Permit,
    joined: Joined,
}

impl Entry {
    /// Whether the request has to wait.
    #[must_use]
    pub fn is_queued(&self) -> bool {
        matches!(self.joined, Joined::Waiting(..))
    }

    /// Why the request has to wait, if it does.
    #[must_use]
    pub fn reason(&self) -> Option<&LastReason> {
        match &self.joined {
            Joined::Waiting(_, reason) => Some(reason),
            Joined::Running | Joined::WouldWait(_) => None,
        }
    }

    /// Set if it would have to wait, but the policy only observes.
    #[must_use]
    pub fn would_queue(&self) -> Option<&WouldQueue> {
        match &self.joined {
            Joined::WouldWait(would_queue) => Some(would_queue),
            Joined::Running | Joined::Waiting(..) => None,
        }
    }
}

impl Overload {
    /// Protection for `cluster`, whose endpoints are learned at the first tick.
    #[must_use]
    pub fn new(cluster: &str, settings: Settings, costs: Arc<CostModel>, now: Instant) -> Self {
        let overload = Overload {
            cluster: cluster.into(),
            control_plane: Mutex::default(),
            space: Mutex::default(),
            memory: Mutex::default(),
            shared_objects: Mutex::default(),
            main: Arc::new(Mutex::new(Pool::new(settings.max_wait, now))),
            settings: ArcSwap::from_pointee(settings),
            aggregated: ArcSwap::default(),
            costs,
            hasher: RandomState::default(),
            subsets: Mutex::default(),
            loaded: Notify::new(),
            event_counts: Mutex::default(),
            object_reads: Mutex::default(),
        };
        overload.apply_limits();
        overload
    }

    /// Takes new settings and keeps limits and queues.
    pub fn apply(&self, settings: Settings) {
        for (_, pool) in self.pools() {
            pool.lock().max_wait = settings.max_wait;
        }
        self.settings.store(Arc::new(settings));
        self.apply_limits();
    }

    /// Sets the groups and versions that aggregated API servers implement. Their requests take no
    /// seats; neither do those of the metrics APIs, which need not be named.
    pub fn set_aggregated(&self, apis: impl IntoIterator<Item = (String, String)>) {
        self.aggregated.store(Arc::new(AggregatedApis::new(apis)));
    }

    /// The active settings.
    #[must_use]
    pub fn settings(&self) -> Arc<Settings> {
        self.settings.load_full()
    }

    /// Whether a request takes seats. Logs and tunnels are the work of a kubelet or a pod.
    #[must_use]
    pub fn covers(info: &RequestInfo) -> bool {
        !info.is_long_running() || info.is_watch()
    }

    /// The lane of a request, with the policy's additions to the system lane.
    #[must_use]
    pub fn lane(
        &self,
        info: &RequestInfo,
        user: &UserInfo,
        impersonator: Option<&UserInfo>,
    ) -> Lane {
        match Lane::of(info, user, impersonator) {
            Lane::Workload => self.lane_of(impersonator.unwrap_or(user)),
            lane => lane,
        }
    }

    fn lane_of(&self, user: &UserInfo) -> Lane {
        if self.settings.load().is_system(user) {
            Lane::System
        } else {
            Lane::Workload
        }
    }

    /// Takes seats for a request, or a position in the queue. [`Overload::wait`] completes it.
    #[must_use]
    pub fn enter(&self, info: &RequestInfo, caller: Caller<'_>, now: Instant) -> Entry {
        // The apiserver only relays a request to an aggregated API, so its permit has no seats.
        if self.aggregated.load().serves(info) {
            let permit = Permit {
                pool: Arc::clone(&self.main),
                id: None,
                list: None,
                preferred: None,
            };
            let joined = Joined::Running;
            return Entry { permit, joined };
        }
        let list = self.costs.estimate_work(&self.cluster, info, now);
        let lane = self.lane(info, caller.user, caller.impersonator.map(Arc::as_ref));
        // Acting under many names must not multiply a caller's share.
        let real = caller.impersonator.unwrap_or(caller.user);
        let is_observed = self.is_observing();
        let (estimate, resource) = self.estimate_of(info, list.as_ref(), caller.payload, lane);
        let arrival = Arrival {
            user: real,
            client: self.hasher.hash_one(&real.name),
            lane,
            fallback_lane: if lane == Lane::Critical {
                self.lane_of(real)
            } else {
                lane
            },
            estimate,
            resource,
            bound_to: caller.bound_to,
            is_exempt: caller.is_exempt,
            is_observed,
            watches_one_object: info.is_watch() && !info.name().is_empty(),
        };
        // Only a request that has to wait needs its ranks, so they are computed on demand.
        let ranks = || ranks(real, caller.source);
        let shared = self.pool(caller.subset, now);
        let mut pool = shared.lock();
        let (id, joined) = pool.join(arrival, ranks, now);
        // Small requests keep the balancer's choice, which knows about zones and cached reads.
        let is_plain = pool.is_plain(id);
        let is_placed = !is_plain && !is_observed;
        let preferred = is_placed.then(|| pool.preference(id)).flatten();
        let needs_ticks = !is_plain || pool.has_many_requests();
        drop(pool);
        if needs_ticks {
            self.loaded.notify_waiters();
        }
        let permit = Permit {
            pool: shared,
            id: Some(id),
            list,
            preferred,
        };
        Entry { permit, joined }
    }

    /// How a request is priced, and a hash of its resource.
    fn estimate_of(
        &self,
        info: &RequestInfo,
        list: Option<&ListCost>,
        payload: Payload,
        lane: Lane,
    ) -> (Estimate, u64) {
        if let Some(list) = list {
            let resource = (info.group(), info.version(), info.resource());
            let list = Box::new(list.clone());
            return (Estimate::List { list }, self.hasher.hash_one(resource));
        }
        match ObjectQuery::of(info, payload, lane == Lane::Critical, &self.hasher) {
            Some(query) => (Estimate::Object { query }, query.resource),
            None => (Estimate::OneSeat, 0),
        }
    }

    /// Waits for the request's turn, if it is queued.
    ///
    /// # Errors
    /// 429 with `Retry-After` when the request is shed or has waited for `max_wait`.
    pub async fn wait(&self, entry: Entry) -> Result<Permit, Refusal> {
        let Entry { mut permit, joined } = entry;
        let (Joined::Waiting(woken, reason), Some(id)) = (joined, permit.id) else {
            return Ok(permit);
        };
        let settings = self.settings();
        let max_wait = permit.pool.lock().max_wait_of(id);
        // The result is ignored, because the request may have been started just as it timed out.
        // Only the pool's state, read under its lock, decides.
        let _ = Box::pin(tokio::time::timeout(max_wait, woken)).await;
        let now = clock::now();
        let mut pool = permit.pool.lock();
        if !pool.claim(id, now) {
            let backlog = pool.backlog();
            drop(pool);
            let noise = self.hasher.hash_one(id);
            return Err(reason.get().rejection(&settings.name, backlog, noise));
        }
        let preferred = pool.preference(id);
        drop(pool);
        permit.preferred = preferred;
        Ok(permit)
    }

    /// Returns once there is a list, a large object, more than a few small requests, or a limit to adjust. Until then,
    /// one [`Overload::tick`] a second is enough.
    pub async fn busy(&self) {
        // This future is created before the check, so that a request which arrives in between still
        // wakes it.
        let loaded = self.loaded.notified();
        let is_idle = self.pools().iter().all(|(_, it)| it.lock().is_idle());
        let has_waiting_patch = self.shared_objects.lock().waiting > 0;
        if is_idle && !has_waiting_patch && !self.memory.lock().needs_ticks() {
            loaded.await;
        }
    }

    /// Adjusts the limits. `usable` returns the endpoints that get the requests of a subset.
    pub fn tick(&self, usable: impl Fn(Option<&str>) -> Vec<Arc<str>>, now: Instant) {
        let mut serving = Vec::new();
        for (subset, pool) in self.pools() {
            let usable = usable(subset.as_deref());
            pool.lock().tick(&usable, now);
            serving.extend(usable);
        }
        self.memory.lock().tick(&serving, now);
        self.shared_objects.lock().tick(now);
    }

    /// The endpoints that are due for a probe; to be called after each [`Overload::tick`]. The caller
    /// times a trivial request to each, and passes the result to [`Overload::record_probe`]. Without
    /// probes no limit rises above its initial value, and requests keep their seats while they wait.
    #[must_use]
    pub fn start_probes(&self, now: Instant) -> Vec<Arc<str>> {
        let mut due = Vec::new();
        for (_, pool) in self.pools() {
            due.extend(pool.lock().start_probes(now));
        }
        due.sort_unstable();
        due.dedup();
        due
    }

    /// Records how long a probe of `endpoint` took that ended or timed out `now`.
    pub fn record_probe(&self, endpoint: &str, took: Duration, now: Instant) {
        for (_, pool) in self.pools() {
            pool.lock().endpoints.record_probe(endpoint, took, now);
        }
    }

    /// Workload clients that have asked for far more than their share through a lasting overload,
    /// with the multiple of that share. Each is returned once. To be called about once a second.
    #[must_use]
    pub(crate) fn excessive_clients(&self, now: Instant) -> Vec<(Arc<UserInfo>, u64)> {
        let breakers = self.settings.load().client_breakers;
        let Some(breakers) = breakers.filter(|_| !self.is_observing()) else {
            return Vec::new();
        };
        let mut found = Vec::new();
        for (_, pool) in self.pools() {
            let mut pool = pool.lock();
            let is_overloaded = pool.is_overloaded(now);
            let capacity = pool.endpoints.capacity();
            let clients = pool
                .flows
                .values()
                .filter(|it| it.waiting_seats > 0)
                .count() as u64;
            // One large list at a time is never excessive.
            let share = (capacity / clients.max(1)).max(SEATS_MAX);
            for flow in pool
                .flows
                .values_mut()
                .filter(|it| it.lane == Lane::Workload)
            {
                let multiple = (flow.running_seats + flow.waiting_seats) / share;
                // The time is put back only if the client is still excessive and is not reported
                // now, so any interruption starts it again.
                let since = flow.excessive_since.take().unwrap_or(now);
                if !is_overloaded || multiple < breakers.factor {
                    continue;
                }
                if now.saturating_duration_since(since) >= breakers.after {
                    found.push((Arc::clone(&flow.user), multiple));
                } else {
                    flow.excessive_since = Some(since);
                }
            }
        }
        found
    }

    fn is_observing(&self) -> bool {
        self.settings.load().mode == Mode::Observe
    }

    fn pool(&self, subset: Option<&str>, now: Instant) -> SharedPool {
        let Some(subset) = subset else {
            return Arc::clone(&self.main);
        };
        let mut subsets = self.subsets.lock();
        if let Some(pool) = subsets.get(subset) {
            return Arc::clone(pool);
        }
        let pool = Arc::new(Mutex::new(Pool::new(self.settings.load().max_wait, now)));
        subsets.insert(subset.into(), Arc::clone(&pool));
        pool
    }

    fn pools(&self) -> Vec<(Option<Arc<str>>, SharedPool)> {
        let subsets = self.subsets.lock();
        let named = subsets
            .iter()
            .map(|(name, it)| (Some(Arc::clone(name)), Arc::clone(it)));
        std::iter::once((None, Arc::clone(&self.main)))
            .chain(named)
            .collect()
    }
}

/// The same on every replica, since a client's requests may reach several.
fn ranks(user: &UserInfo, source: IpAddr) -> Ranks {
    let hasher = FixedState::with_seed(clock::wall().as_secs() / RANK_SECONDS);
    Ranks {
        client: hasher.hash_one(&user.name),
        source: hasher.hash_one((&user.name, source)),
    }
}
