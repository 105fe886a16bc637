//! The requests that run at, or wait for, one set of endpoints. Time is an argument throughout.

use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use sluice_core::cost::ListCost;
use sluice_core::identity::UserInfo;
use sluice_core::priority::Lane;
use tokio::sync::oneshot;

use super::activity::{Activity, Phase, WaitingLists};
use super::body::Progress;
use super::class::{Class, SMALL_SEATS_MAX};
use super::endpoints::Endpoints;
use super::limit::LIMIT_MIN;
use super::observe::WouldQueue;
use super::queue::{FairQueue, Position};
use super::transfers::Transfer;
use super::uncertain::{Overlap, UncertainLists};
use super::{ByLane, SEATS_MAX};

/// Requests waiting in one lane. Each keeps its headers, some KiB.
const LANE_QUEUE_MAX: usize = 10_000;

/// Requests of one class waiting for one client, so that it cannot fill the lane.
const CLIENT_QUEUE_MAX: usize = 1_000;

/// Clients whose large requests may wait, however slowly the queue moves.
const WAITING_CLIENTS_MIN: usize = 8;

/// Critical requests that one client may run without waiting. Any client can write leases.
const CRITICAL_PER_CLIENT: u64 = 64;

/// The same in seats for critical lists: the controller manager's leases and nodes at once, twice.
const CRITICAL_LIST_SEATS: u64 = 4 * SEATS_MAX;

/// A queue of this length is a storm, and not one client's handful of parallel lists.
const STORM_QUEUE: usize = 32;

/// An apiserver ends a list after this time. A streaming list may lack its final bookmark.
const HOLD_MAX: Duration = Duration::from_secs(60);

/// How long a watch of one object may wait. It has no deadline and no cheaper form, so shedding it
/// only makes it come back. This is the longest that an apiserver would queue it.
const OBJECT_WATCH_WAIT: Duration = Duration::from_secs(60);

/// A request that asks for seats.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival<'a> {
    pub(super) user: &'a Arc<UserInfo>,
    /// A hash of the user's name.
    pub(super) client: u64,
    pub(super) lane: Lane,
    /// The lane of a critical request whose client already runs too many.
    pub(super) fallback_lane: Lane,
    pub(super) cost: u64,
    pub(super) list: Option<&'a ListCost>,
    /// For a list, a hash of its resource and version.
    pub(super) resource: u64,
    pub(super) is_exempt: bool,
    /// It is sent on whether or not it gets seats.
    pub(super) is_observed: bool,
    pub(super) watches_one_object: bool,
}

/// The order in which a herd is served: by client, and within a client by source.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ranks {
    pub(super) client: u64,
    pub(super) source: u64,
}

#[derive(Debug)]
pub(super) enum Joined {
    Running,
    /// The channel is closed when the request starts or is shed.
    Waiting(oneshot::Receiver<()>),
    /// It is in the queue, but observed.
    WouldWait(WouldQueue),
}

/// How a request stands in [`UncertainLists`].
#[derive(Clone, Copy, Debug, Default)]
struct Sizing {
    /// Set if it is counted there.
    resource: Option<u64>,
    is_trial: bool,
}

#[derive(Debug)]
struct Request {
    flow: u64,
    lane: Lane,
    class: Class,
    cost: u64,
    /// To estimate a list again, since the first response of a herd tells the size of the rest.
    list: Option<Box<ListCost>>,
    sizing: Sizing,
    /// Its group in [`WaitingLists`], if it is a large list that can be made to wait.
    group: Option<u64>,
    /// The seats that it holds, or waits for.
    seats: u64,
    since: Instant,
    state: State,
    watches_one_object: bool,
}

impl Request {
    /// Set while it is in the queue although it has been sent on.
    fn observed(&self) -> Option<&WouldQueue> {
        match &self.state {
            State::Waiting { observed, .. } => observed.as_ref(),
            State::Running { .. } => None,
        }
    }

    /// The cost by what is known now. `cost` stays what the fair queue was charged.
    fn revised_cost(&self, now: Instant) -> u64 {
        match &self.list {
            Some(list) if self.sizing.is_trial => list.revised_likely_units(now),
            Some(list) => list.revised_units(now),
            None => self.cost,
        }
    }
}

#[derive(Debug)]
enum State {
    Waiting {
        position: Position,
        _wake: oneshot::Sender<()>,
        observed: Option<WouldQueue>,
    },
    Running {
        endpoint: u64,
        activity: Activity,
    },
}

impl State {
    fn running(endpoint: u64, now: Instant) -> Self {
        let activity = Activity::new(now);
        State::Running { endpoint, activity }
    }
}

/// The requests of one client in one lane and class. It exists while it has any.
#[derive(Debug)]
pub(super) struct Flow {
    pub(super) user: Arc<UserInfo>,
    pub(super) lane: Lane,
    requests: usize,
    pub(super) running_seats: u64,
    pub(super) waiting_seats: u64,
    /// Since when it has asked for far more than its share.
    pub(super) excessive_since: Option<Instant>,
}

impl Flow {
    fn new(user: &Arc<UserInfo>, lane: Lane) -> Self {
        Flow {
            user: Arc::clone(user),
            lane,
            requests: 0,
            running_seats: 0,
            waiting_seats: 0,
            excessive_since: None,
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) running: u64,
    pub(super) admitted: u64,
    pub(super) queued: u64,
    pub(super) rejected: u64,
    pub(super) would_queue: u64,
    pub(super) would_reject: u64,
}

#[derive(Debug)]
pub(super) struct Pool {
    pub(super) endpoints: Endpoints,
    pub(super) flows: HashMap<u64, Flow>,
    pub(super) queues: ByLane<FairQueue>,
    pub(super) counts: ByLane<Counts>,
    pub(super) max_wait: Duration,
    requests: HashMap<u64, Request>,
    waiting_lists: WaitingLists,
    uncertain_lists: UncertainLists,
    next_id: u64,
    /// When a request last waited for half of `max_wait`.
    long_wait_at: Option<Instant>,
    starts: StartRate,
}

/// How quickly the queues move.
#[derive(Debug)]
struct StartRate {
    since: Instant,
    all: u32,
    large: u32,
    all_per_second: f64,
    large_per_second: f64,
}

impl StartRate {
    fn update(&mut self, now: Instant) {
        let seconds = now.saturating_duration_since(self.since).as_secs_f64();
        if seconds >= 1.0 {
            self.all_per_second += (f64::from(self.all) / seconds - self.all_per_second) / 4.0;
            self.large_per_second +=
                (f64::from(self.large) / seconds - self.large_per_second) / 4.0;
            (self.since, self.all, self.large) = (now, 0, 0);
        }
    }
}

/// The group in [`WaitingLists`]. A trial has one too, because it may be large.
fn group_of(arrival: &Arrival<'_>, lane: Lane) -> Option<u64> {
    let cost = arrival.list.map_or(arrival.cost, ListCost::units);
    (cost > SMALL_SEATS_MAX && lane != Lane::Critical && !arrival.is_exempt)
        .then_some(arrival.resource << 2 | lane as u64)
}

fn flow_of(client: u64, lane: Lane, class: Class) -> u64 {
    client << 4 | (lane as u64) << 2 | class as u64
}

impl Pool {
    pub(super) fn new(max_wait: Duration, now: Instant) -> Self {
        Pool {
            endpoints: Endpoints::new(now),
            flows: HashMap::default(),
            queues: ByLane::default(),
            counts: ByLane::default(),
            max_wait,
            requests: HashMap::default(),
            waiting_lists: WaitingLists::default(),
            uncertain_lists: UncertainLists::default(),
            next_id: 0,
            long_wait_at: None,
            starts: StartRate {
                since: now,
                all: 0,
                large: 0,
                all_per_second: 0.0,
                large_per_second: 0.0,
            },
        }
    }

    fn running_seats(&self, client: u64, lane: Lane, class: Class) -> u64 {
        let flow = self.flows.get(&flow_of(client, lane, class));
        flow.map_or(0, |it| it.running_seats)
    }

    fn lane_of(&self, arrival: &Arrival<'_>, class: Class) -> Lane {
        let critical = |class| self.running_seats(arrival.client, Lane::Critical, class);
        let has_too_many = || match class {
            Class::LargeList => critical(class) >= CRITICAL_LIST_SEATS,
            _ => critical(Class::Single) + critical(Class::SmallList) >= CRITICAL_PER_CLIENT,
        };
        match arrival.lane {
            Lane::Critical if has_too_many() => arrival.fallback_lane,
            lane => lane,
        }
    }

    /// The endpoint at which a request can start without waiting.
    fn room_for(&self, arrival: &Arrival<'_>, lane: Lane, class: Class) -> Option<u64> {
        if arrival.is_exempt {
            return self.endpoints.with_room(Lane::Critical);
        }
        // Whenever there is room, nothing in the queue could start, since every release refills it.
        self.endpoints.with_room(lane).or_else(|| {
            let flow = flow_of(arrival.client, lane, class);
            let is_first = self.queues.get(lane).len_of(flow) == 0;
            self.reserve_for(flow, class).filter(|_| is_first)
        })
    }

    /// The endpoint at which a flow may go ahead of the queue, if it asks for little.
    fn reserve_for(&self, flow: u64, class: Class) -> Option<u64> {
        let flow = self.flows.get(&flow);
        let demand = flow.map_or(0, |it| it.running_seats + it.waiting_seats);
        let is_light = demand < self.endpoints.capacity() / 4;
        self.endpoints.with_reserve(class).filter(|_| is_light)
    }

    /// Counts a list of uncertain size, and lowers its cost if it can be a trial.
    fn size_up(&mut self, id: u64, arrival: &mut Arrival<'_>, now: Instant) -> Sizing {
        let uncertain = arrival
            .list
            .filter(|list| list.likely_units() < list.units());
        // Without a group, it is small even with the margin, or never waits.
        let (Some(list), Some(group)) = (uncertain, group_of(arrival, arrival.lane)) else {
            return Sizing::default();
        };
        let is_trial = match self.uncertain_lists.add(arrival.resource, id) {
            Overlap::Alone => {
                let can_take_risk = || !self.has_shown_shortage(now) && !self.is_overloaded(now);
                !self.waiting_lists.is_full(group)
                    && (list.known_bytes().is_some() || can_take_risk())
            }
            Overlap::Few => false,
            Overlap::Storm { first } => {
                self.end_trial(first, now);
                false
            }
        };
        if is_trial {
            arrival.cost = list.likely_units();
        }
        Sizing {
            resource: Some(arrival.resource),
            is_trial,
        }
    }

    /// Adds the margin at once, since a storm arrives within one tick.
    fn end_trial(&mut self, id: u64, now: Instant) {
        if let Some(request) = self.requests.get_mut(&id)
            && std::mem::take(&mut request.sizing.is_trial)
            && let State::Running { endpoint, .. } = request.state
            && let Some(flow) = self.flows.get_mut(&request.flow)
        {
            let seats = request.revised_cost(now).min(SEATS_MAX).max(request.seats);
            self.endpoints
                .resize(endpoint, request.lane, request.class, request.seats, seats);
            flow.running_seats += seats - request.seats;
            request.seats = seats;
        }
    }

    /// Starts or queues a request, and returns its id. It may be shed at once.
    pub(super) fn join(
        &mut self,
        mut arrival: Arrival<'_>,
        ranks: impl FnOnce() -> Ranks,
        now: Instant,
    ) -> (u64, Joined) {
        let id = self.next_id;
        self.next_id += 1;
        let sizing = self.size_up(id, &mut arrival, now);
        let seats = arrival.cost.min(SEATS_MAX);
        let class = Class::of(arrival.cost, arrival.list.is_some());
        let lane = self.lane_of(&arrival, class);
        let flow = flow_of(arrival.client, lane, class);
        let group = group_of(&arrival, lane);
        let is_held_back = group.is_some_and(|it| self.waiting_lists.is_full(it));
        let room = self.room_for(&arrival, lane, class);
        let endpoint = room.filter(|_| !is_held_back);

        let entry = self.flows.entry(flow);
        let entry = entry.or_insert_with(|| Flow::new(arrival.user, lane));
        entry.requests += 1;
        let request = |state| Request {
            flow,
            lane,
            class,
            cost: arrival.cost,
            list: arrival.list.cloned().map(Box::new),
            sizing,
            group,
            seats,
            since: now,
            state,
            watches_one_object: arrival.watches_one_object,
        };
        let counts = self.counts.get_mut(lane);
        if let Some(endpoint) = endpoint {
            entry.running_seats += seats;
            counts.running += 1;
            counts.admitted += 1;
            self.endpoints.resize(endpoint, lane, class, 0, seats);
            self.requests
                .insert(id, request(State::running(endpoint, now)));
            return (id, Joined::Running);
        }
        entry.waiting_seats += seats;
        let observed = arrival.is_observed.then(WouldQueue::default);
        match observed {
            Some(_) => counts.would_queue += 1,
            None => counts.queued += 1,
        }
        let (ranks, (wake, woken)) = (ranks(), oneshot::channel());
        let position = (ranks.source, id);
        let rank = (class == Class::LargeList).then_some(ranks.client);
        self.queues
            .get_mut(lane)
            .push(flow, rank, position, arrival.cost);
        let state = State::Waiting {
            position,
            _wake: wake,
            observed: observed.clone(),
        };
        self.requests.insert(id, request(state));
        self.shed(lane, flow, id, now);
        (
            id,
            observed.map_or(Joined::Waiting(woken), Joined::WouldWait),
        )
    }

    /// Rejects what no longer fits now that request `id` has joined a queue.
    fn shed(&mut self, lane: Lane, flow: u64, id: u64, now: Instant) {
        let queue = self.queues.get(lane);
        if queue.len_of(flow) > CLIENT_QUEUE_MAX {
            self.reject(queue.last_of(flow).unwrap_or(id), now);
        } else if queue.len() > LANE_QUEUE_MAX {
            self.reject(id, now);
        }
        if !self.is_overloaded(now) {
            return;
        }
        // If more clients wait than can be served in time, each fails at some page of its sync.
        let servable = self
            .max_wait
            .mul_f64(self.starts.large_per_second / 2.0)
            .as_secs();
        let clients_max = usize::try_from(servable).unwrap_or(usize::MAX);
        while let Some(id) = self
            .queues
            .get(lane)
            .excess(clients_max.max(WAITING_CLIENTS_MIN))
        {
            self.reject(id, now);
        }
    }

    /// How long a request may stay in the queue.
    pub(super) fn max_wait_of(&self, id: u64) -> Duration {
        match self.requests.get(&id) {
            Some(request) if request.watches_one_object => self.max_wait.max(OBJECT_WATCH_WAIT),
            _ => self.max_wait,
        }
    }

    /// Whether a request may go on. One that still waits is rejected.
    pub(super) fn claim(&mut self, id: u64, now: Instant) -> bool {
        match self.requests.get(&id).map(|it| &it.state) {
            Some(State::Running { .. }) => true,
            Some(State::Waiting { .. }) => {
                self.reject(id, now);
                false
            }
            None => false,
        }
    }

    fn reject(&mut self, id: u64, now: Instant) {
        if let Some(request) = self.requests.get(&id) {
            let counts = self.counts.get_mut(request.lane);
            match request.observed() {
                Some(observed) => {
                    observed.shed();
                    counts.would_reject += 1;
                }
                None => counts.rejected += 1,
            }
        }
        self.finish(id, None, now);
    }

    /// The endpoint that a running request should go to, if it matters.
    pub(super) fn preference(&self, id: u64) -> Option<Arc<str>> {
        match self.requests.get(&id)?.state {
            State::Running { endpoint, .. } => self.endpoints.preference(endpoint),
            State::Waiting { .. } => None,
        }
    }

    /// Counts the response of the endpoint at `url`, and moves the request's seats there.
    pub(super) fn place(&mut self, id: u64, url: &str, is_throttled: bool) {
        let (Some(request), Some(actual)) = (self.requests.get_mut(&id), self.endpoints.find(url))
        else {
            return;
        };
        if let State::Running { endpoint, .. } = &mut request.state
            && *endpoint != actual
        {
            self.endpoints
                .resize(*endpoint, request.lane, request.class, request.seats, 0);
            self.endpoints
                .resize(actual, request.lane, request.class, 0, request.seats);
            *endpoint = actual;
        }
        if let Some(endpoint) = self.endpoints.get(actual) {
            endpoint.limit.record_response(is_throttled);
        }
    }

    /// Follows the response of a list from now on.
    pub(super) fn follow(&mut self, id: u64, progress: Arc<Progress>) {
        let state = self.requests.get_mut(&id).map(|it| &mut it.state);
        if let Some(State::Running { activity, .. }) = state {
            activity.progress = Some(progress);
        }
    }

    /// Records how fast a running list was sent.
    pub(super) fn record_transfer(&mut self, id: u64, transfer: Transfer, now: Instant) {
        if let Some(request) = self.requests.get(&id)
            && let State::Running { endpoint, .. } = request.state
            && let Some(endpoint) = self.endpoints.get(endpoint)
        {
            let others = endpoint.in_use().saturating_sub(request.seats);
            endpoint.limit.record_transfer(transfer, others, now);
        }
    }

    /// Removes a request in any state, and starts those that have room now. `cost` is what it really
    /// cost, if it was completed.
    pub(super) fn finish(&mut self, id: u64, cost: Option<u64>, now: Instant) {
        let Some(request) = self.requests.remove(&id) else {
            return;
        };
        let Request {
            flow,
            lane,
            class,
            seats,
            ..
        } = request;
        if let Some(resource) = request.sizing.resource {
            self.uncertain_lists.remove(resource);
        }
        let is_running = matches!(request.state, State::Running { .. });
        if let Some(entry) = self.flows.get_mut(&flow) {
            entry.requests -= 1;
            if is_running {
                entry.running_seats -= seats;
            } else {
                entry.waiting_seats -= seats;
            }
            if entry.requests == 0 {
                self.flows.remove(&flow);
            }
        }
        match request.state {
            State::Waiting { position, .. } => {
                self.queues.get_mut(lane).remove(flow, position);
                self.note_wait(request.since, now);
            }
            State::Running { endpoint, .. } => {
                self.counts.get_mut(lane).running -= 1;
                self.endpoints.resize(endpoint, lane, class, seats, 0);
                if let Some(actual) = cost {
                    self.queues.get_mut(lane).settle(flow, request.cost, actual);
                }
                self.start_waiting(now);
            }
        }
    }

    fn start_waiting(&mut self, now: Instant) {
        for lane in Lane::ALL {
            while self.queues.get(lane).len() > 0
                && let Some(endpoint) = self.endpoints.with_room(lane)
                && let Some(id) = self.queues.get_mut(lane).pop(|id| {
                    let group = self.requests.get(&id).and_then(|it| it.group);
                    !group.is_some_and(|it| self.waiting_lists.is_full(it))
                })
            {
                self.start(id, endpoint, now);
            }
        }
    }

    /// Starts the small requests that found the reserve full. It visits every waiting flow, so it
    /// runs at each tick and not at each release.
    fn start_from_reserve(&mut self, now: Instant) {
        for lane in Lane::ALL {
            for flow in self.queues.get(lane).small_flows() {
                while let Some(position @ (_, id)) = self.queues.get(lane).first_of(flow)
                    && let Some(request) = self.requests.get(&id)
                    && let Some(endpoint) = self.reserve_for(flow, request.class)
                    && request.revised_cost(now) <= SMALL_SEATS_MAX
                {
                    self.queues.get_mut(lane).remove(flow, position);
                    self.start(id, endpoint, now);
                }
            }
        }
    }

    /// Gives seats to a request that has been taken from its queue.
    fn start(&mut self, id: u64, endpoint: u64, now: Instant) {
        let Some(request) = self.requests.get_mut(&id) else {
            return;
        };
        let (lane, class) = (request.lane, request.class);
        let (waited_for, waited_since) = (request.seats, request.since);
        let seats = request.revised_cost(now).min(SEATS_MAX);
        request.seats = seats;
        (request.state, request.since) = (State::running(endpoint, now), now);
        if let Some(flow) = self.flows.get_mut(&request.flow) {
            flow.waiting_seats -= waited_for;
            flow.running_seats += seats;
        }
        let counts = self.counts.get_mut(lane);
        counts.running += 1;
        counts.admitted += 1;
        self.starts.all += 1;
        self.starts.large += u32::from(class == Class::LargeList);
        self.endpoints.resize(endpoint, lane, class, 0, seats);
        self.note_wait(waited_since, now);
    }

    fn note_wait(&mut self, since: Instant, now: Instant) {
        if now.saturating_duration_since(since) >= self.max_wait / 2 {
            self.long_wait_at = Some(now);
        }
    }

    fn waiting(&self) -> usize {
        self.queues.system.len() + self.queues.workload.len()
    }

    fn has_shown_shortage(&self, now: Instant) -> bool {
        let mut usable = self.endpoints.usable();
        usable.all(|endpoint| endpoint.limit.is_short_of_capacity(now))
    }

    /// Whether every endpoint has shown a shortage, or a storm has begun that they have not felt yet.
    pub(super) fn is_short_of_capacity(&self, now: Instant) -> bool {
        self.has_shown_shortage(now)
            || (self.waiting() >= STORM_QUEUE && self.endpoints.with_room(Lane::Workload).is_none())
    }

    /// Whether the queue stands, as opposed to absorbing a burst.
    pub(super) fn is_overloaded(&self, now: Instant) -> bool {
        let is_recent = |at| now.saturating_duration_since(at) < self.max_wait;
        self.waiting() > 0 && self.long_wait_at.is_some_and(is_recent)
    }

    /// How long the requests that wait now would take to start.
    pub(super) fn backlog(&self) -> Duration {
        Duration::from_secs_f64(self.waiting() as f64 / self.starts.all_per_second.max(1.0))
    }

    /// Whether it has so many requests that even small ones could make an endpoint busy.
    pub(super) fn has_many_requests(&self) -> bool {
        2 * self.requests.len() as u64 >= LIMIT_MIN
    }

    /// Whether a tick would change nothing that a request depends on.
    pub(super) fn is_idle(&self) -> bool {
        let is_small = |it: &Request| it.list.is_none() && it.cost == 1;
        let mut usable = self.endpoints.usable();
        !self.has_many_requests()
            && self.requests.values().all(is_small)
            && usable.all(|it| it.url.is_some() && it.limit.is_settled())
    }

    /// Adjusts the limits and the seats of running requests, and starts those that have room then.
    pub(super) fn tick(&mut self, usable: &[Arc<str>], now: Instant) {
        // First, so that the limits see the seats that were in use until now.
        self.endpoints.update(usable, now);
        for id in self.reseat(now) {
            self.finish(id, None, now);
        }
        self.starts.update(now);
        self.start_waiting(now);
        self.start_from_reserve(now);
        self.expire_observed(now);
    }

    /// Other requests time out by themselves.
    fn expire_observed(&mut self, now: Instant) {
        let due = self.requests.iter().filter(|(id, request)| {
            request.observed().is_some() && now >= request.since + self.max_wait_of(**id)
        });
        for id in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.reject(id, now);
        }
    }

    /// Gives each running request the seats that it needs now. Returns the lists that have expired.
    fn reseat(&mut self, now: Instant) -> Vec<u64> {
        let mut expired = Vec::new();
        self.waiting_lists = WaitingLists::new(self.endpoints.usable().count());
        for (id, request) in &mut self.requests {
            if matches!(request.state, State::Waiting { .. }) {
                continue;
            }
            let estimate = request.revised_cost(now);
            let State::Running { endpoint, activity } = &mut request.state else {
                continue;
            };
            let sent = activity.progress.as_ref().map(|it| it.units());
            if sent.is_some() && now.saturating_duration_since(request.since) > HOLD_MAX {
                expired.push(*id);
            }
            let cost = estimate.max(sent.unwrap_or(0));
            let at = self.endpoints.get(*endpoint);
            let evidence = at.and_then(|it| it.limit.probes.evidence());
            let phase = activity.update(evidence, cost > SMALL_SEATS_MAX, now);
            if let (Phase::WaitsAtApiserver, Some(group)) = (phase, request.group) {
                self.waiting_lists.add(group, cost);
            }
            let seats = match phase {
                Phase::Working => cost.min(SEATS_MAX),
                Phase::WaitsAtApiserver | Phase::WaitsForClient => 0,
            };
            if let Some(flow) = self.flows.get_mut(&request.flow) {
                self.endpoints
                    .resize(*endpoint, request.lane, request.class, request.seats, seats);
                flow.running_seats = flow.running_seats - request.seats + seats;
                request.seats = seats;
            }
        }
        expired
    }
}
