//! The requests that run at, or wait for, one set of endpoints. Time is an argument throughout.

use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashSet};
use sluice_core::cost::ListCost;
use sluice_core::identity::UserInfo;
use sluice_core::priority::Lane;
use tokio::sync::oneshot;

use super::body::Progress;
use super::endpoints::Endpoints;
use super::limit::Sample;
use super::queue::{FairQueue, Position};
use super::{ByLane, SEATS_MAX};

/// Requests waiting in one lane. Each keeps its headers, some KiB.
const LANE_QUEUE_MAX: usize = 10_000;

/// Small or large requests waiting for one client, so that it cannot fill the lane.
const CLIENT_QUEUE_MAX: usize = 1_000;

/// Clients whose large requests may wait, however slowly the queue moves.
const WAITING_CLIENTS_MIN: usize = 8;

/// Critical requests that one client may run without waiting. Any client can write leases.
const CRITICAL_PER_CLIENT: u64 = 64;

/// The same in seats for critical lists: the controller manager's leases and nodes at once, twice.
const CRITICAL_LIST_SEATS: u64 = 4 * SEATS_MAX;

/// A request with more seats is large.
pub(super) const SMALL_SEATS_MAX: u64 = 10;

/// A list that has waited for its client at this many ticks in a row is not loading the apiserver.
const STALLED_TICKS: u32 = 8;

/// An apiserver ends a list after this time. A streaming list may lack its final bookmark.
const HOLD_MAX: Duration = Duration::from_secs(60);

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
    pub(super) is_exempt: bool,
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
}

/// How a request ended.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outcome {
    pub(super) sample: Option<Sample>,
    pub(super) cost: Option<u64>,
}

#[derive(Debug)]
struct Request {
    flow: u64,
    lane: Lane,
    cost: u64,
    /// To estimate a list again, since the first response of a herd tells the size of the rest.
    list: Option<Box<ListCost>>,
    /// The seats that it holds, or waits for.
    seats: u64,
    since: Instant,
    state: State,
}

impl Request {
    /// The cost by what is known now. `cost` stays what the fair queue was charged.
    fn revised_cost(&self, now: Instant) -> u64 {
        self.list
            .as_ref()
            .map_or(self.cost, |it| it.revised_units(now))
    }
}

#[derive(Debug)]
enum State {
    Waiting {
        position: Position,
        _wake: oneshot::Sender<()>,
    },
    Running {
        endpoint: u64,
    },
}

/// A list whose response is being sent.
#[derive(Debug)]
struct Transfer {
    progress: Arc<Progress>,
    stalled_ticks: u32,
}

/// The small or the large requests of one client in one lane. It exists while it has any.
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

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) running: u64,
    pub(super) admitted: u64,
    pub(super) queued: u64,
    pub(super) rejected: u64,
}

#[derive(Debug)]
pub(super) struct Pool {
    pub(super) endpoints: Endpoints,
    pub(super) flows: HashMap<u64, Flow>,
    pub(super) queues: ByLane<FairQueue>,
    pub(super) counts: ByLane<Counts>,
    pub(super) max_wait: Duration,
    requests: HashMap<u64, Request>,
    transfers: HashMap<u64, Transfer>,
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

fn flow_of(client: u64, lane: Lane, seats: u64) -> u64 {
    client << 3 | (lane as u64) << 1 | u64::from(seats > SMALL_SEATS_MAX)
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
            transfers: HashMap::default(),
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

    /// Starts or queues a request, and returns its id. It may be shed at once.
    pub(super) fn join(
        &mut self,
        arrival: Arrival<'_>,
        ranks: impl FnOnce() -> Ranks,
        now: Instant,
    ) -> (u64, Joined) {
        let seats = arrival.cost.min(SEATS_MAX);
        let running = |lane| {
            let flow = self.flows.get(&flow_of(arrival.client, lane, seats));
            flow.map_or(0, |it| it.running_seats)
        };
        let critical_max = if seats > SMALL_SEATS_MAX {
            CRITICAL_LIST_SEATS
        } else {
            CRITICAL_PER_CLIENT
        };
        let lane = match arrival.lane {
            Lane::Critical if running(Lane::Critical) >= critical_max => arrival.fallback_lane,
            lane => lane,
        };
        let flow = flow_of(arrival.client, lane, seats);
        let queue = self.queues.get(lane);
        let room = self.endpoints.with_room(if arrival.is_exempt {
            Lane::Critical
        } else {
            lane
        });
        // Whenever there is room the queue is empty, since every release refills it.
        let endpoint = room.or_else(|| {
            let is_light = seats <= SMALL_SEATS_MAX
                && queue.len_of(flow) == 0
                && running(lane) < self.endpoints.capacity() / 4;
            self.endpoints.with_reserve().filter(|_| is_light)
        });

        let id = self.next_id;
        self.next_id += 1;
        let entry = self.flows.entry(flow).or_insert_with(|| Flow {
            user: Arc::clone(arrival.user),
            lane,
            requests: 0,
            running_seats: 0,
            waiting_seats: 0,
            excessive_since: None,
        });
        entry.requests += 1;
        let request = |state| Request {
            flow,
            lane,
            cost: arrival.cost,
            list: arrival.list.cloned().map(Box::new),
            seats,
            since: now,
            state,
        };
        let counts = self.counts.get_mut(lane);
        if let Some(endpoint) = endpoint {
            entry.running_seats += seats;
            counts.running += 1;
            counts.admitted += 1;
            self.endpoints.resize(endpoint, lane, 0, seats);
            self.requests
                .insert(id, request(State::Running { endpoint }));
            return (id, Joined::Running);
        }
        entry.waiting_seats += seats;
        counts.queued += 1;
        let (ranks, (wake, woken)) = (ranks(), oneshot::channel());
        let position = (ranks.source, id);
        let rank = (seats > SMALL_SEATS_MAX).then_some(ranks.client);
        self.queues
            .get_mut(lane)
            .push(flow, rank, position, arrival.cost);
        let state = State::Waiting {
            position,
            _wake: wake,
        };
        self.requests.insert(id, request(state));
        self.shed(lane, flow, id, now);
        (id, Joined::Waiting(woken))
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
            self.counts.get_mut(request.lane).rejected += 1;
        }
        self.finish(id, Outcome::default(), now);
    }

    /// The endpoint that a running request should go to, if it matters.
    pub(super) fn preference(&self, id: u64) -> Option<Arc<str>> {
        match self.requests.get(&id)?.state {
            State::Running { endpoint } => self.endpoints.preference(endpoint),
            State::Waiting { .. } => None,
        }
    }

    /// Moves a request's seats to the endpoint that responded. Returns false if that is unknown.
    pub(super) fn place(&mut self, id: u64, url: &str) -> bool {
        let (Some(request), Some(actual)) = (self.requests.get_mut(&id), self.endpoints.find(url))
        else {
            return false;
        };
        if let State::Running { endpoint } = &mut request.state
            && *endpoint != actual
        {
            self.endpoints
                .resize(*endpoint, request.lane, request.seats, 0);
            self.endpoints
                .resize(actual, request.lane, 0, request.seats);
            *endpoint = actual;
        }
        true
    }

    /// Follows the response of a list from now on.
    pub(super) fn follow(&mut self, id: u64, progress: Arc<Progress>) {
        let transfer = Transfer {
            progress,
            stalled_ticks: 0,
        };
        self.transfers.insert(id, transfer);
    }

    /// Removes a request in any state, and starts those that have room now.
    pub(super) fn finish(&mut self, id: u64, outcome: Outcome, now: Instant) {
        let Some(request) = self.requests.remove(&id) else {
            return;
        };
        let Request {
            flow, lane, seats, ..
        } = request;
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
            State::Running { endpoint } => {
                self.transfers.remove(&id);
                self.counts.get_mut(lane).running -= 1;
                if let Some((sample, at)) = outcome.sample.zip(self.endpoints.get(endpoint)) {
                    at.limit.record(sample);
                }
                self.endpoints.resize(endpoint, lane, seats, 0);
                if let Some(actual) = outcome.cost {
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
                && let Some(id) = self.queues.get_mut(lane).pop()
                && let Some(request) = self.requests.get_mut(&id)
            {
                let (waited_for, waited_since) = (request.seats, request.since);
                let seats = request.revised_cost(now).min(SEATS_MAX);
                request.seats = seats;
                (request.state, request.since) = (State::Running { endpoint }, now);
                if let Some(flow) = self.flows.get_mut(&request.flow) {
                    flow.waiting_seats -= waited_for;
                    flow.running_seats += seats;
                }
                let counts = self.counts.get_mut(lane);
                counts.running += 1;
                counts.admitted += 1;
                self.starts.all += 1;
                self.starts.large += u32::from(waited_for > SMALL_SEATS_MAX);
                self.endpoints.resize(endpoint, lane, 0, seats);
                self.note_wait(waited_since, now);
            }
        }
    }

    fn note_wait(&mut self, since: Instant, now: Instant) {
        if now.saturating_duration_since(since) >= self.max_wait / 2 {
            self.long_wait_at = Some(now);
        }
    }

    fn waiting(&self) -> usize {
        self.queues.system.len() + self.queues.workload.len()
    }

    pub(super) fn is_short_of_capacity(&self) -> bool {
        self.waiting() > 0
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

    /// Adjusts the limits, and the seats of lists whose size or reader is not as expected.
    pub(super) fn tick(&mut self, usable: &[Arc<str>], now: Instant) {
        let mut expired = HashSet::default();
        for (id, transfer) in &mut self.transfers {
            let Some(request) = self.requests.get_mut(id) else {
                continue;
            };
            if now.saturating_duration_since(request.since) > HOLD_MAX {
                expired.insert(*id);
            }
            transfer.stalled_ticks = if transfer.progress.waits_for_client() {
                transfer.stalled_ticks + 1
            } else {
                0
            };
            let seats = if transfer.stalled_ticks >= STALLED_TICKS {
                0
            } else {
                request
                    .revised_cost(now)
                    .max(transfer.progress.units())
                    .min(SEATS_MAX)
            };
            if let (State::Running { endpoint }, Some(flow)) =
                (&request.state, self.flows.get_mut(&request.flow))
            {
                self.endpoints
                    .resize(*endpoint, request.lane, request.seats, seats);
                flow.running_seats = flow.running_seats - request.seats + seats;
                request.seats = seats;
            }
        }
        for id in expired {
            self.finish(id, Outcome::default(), now);
        }
        self.endpoints.update(usable, now);
        self.starts.update(now);
        self.start_waiting(now);
    }
}
