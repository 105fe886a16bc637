//! The requests that run at, or wait for, one set of endpoints. Time is an argument throughout.
//!
//! A request arrives in `join`, waits for its turn in `turns`, and is followed in `running`. `room`
//! decides whether it can start. This file keeps the accounts: every change of a request's state is
//! a [`Pool::remove`] and an [`Pool::insert`], so that its flow, its queue, its gate and its
//! endpoint always agree.

mod join;
mod leases;
mod request;
mod room;
mod running;
mod slow_readers;
mod turns;

#[cfg(test)]
mod tests;

use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashSet};
use sluice_core::identity::UserInfo;

use super::ByLane;
use super::activity::WaitingLists;
use super::class::{Class, SMALL_SEATS_MAX};
use super::endpoints::Endpoints;
use super::gates::Gates;
use super::limit::LIMIT_MIN;
use super::queue::FairQueue;
use super::sizes::ObjectSizes;
use super::wait_reason::{WaitCounts, WaitReason};
use leases::LeaseRequests;
pub(super) use request::{Arrival, Estimate, Joined, Ranks};
use request::{Flow, Request, State};
pub(super) use running::RunningObject;
use slow_readers::SlowReaders;

/// How long a watch of one object or a write of a CRD may wait. The watch has no deadline and no
/// cheaper form, so shedding it only makes it come back. A chart sends all its CRDs at once, and
/// would sleep after a 429 while the apiserver is idle. An apiserver allows a request as long.
pub(super) const LONG_WAIT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) running: u64,
    /// In the lane's queue, or at a gate.
    pub(super) waiting: usize,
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
    pub(super) counts: ByLane<Counts>,
    pub(super) waits: HashMap<WaitReason, WaitCounts>,
    pub(super) max_wait: Duration,
    requests: HashMap<u64, Request>,
    queues: ByLane<FairQueue>,
    gates: Gates,
    leases: LeaseRequests,
    sizes: ObjectSizes,
    waiting_lists: WaitingLists,
    slow_readers: SlowReaders,
    /// The groups in which a large object only waited at the last tick.
    waiting_objects: HashSet<u64>,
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
            // Both rates are exponential means, in which the newest interval weighs a quarter.
            self.all_per_second += (f64::from(self.all) / seconds - self.all_per_second) / 4.0;
            self.large_per_second +=
                (f64::from(self.large) / seconds - self.large_per_second) / 4.0;
            self.since = now;
            self.all = 0;
            self.large = 0;
        }
    }
}

impl Pool {
    pub(super) fn new(max_wait: Duration, now: Instant) -> Self {
        Pool {
            endpoints: Endpoints::new(now),
            flows: HashMap::default(),
            counts: ByLane::default(),
            waits: HashMap::default(),
            max_wait,
            requests: HashMap::default(),
            queues: ByLane::default(),
            gates: Gates::default(),
            leases: LeaseRequests::default(),
            sizes: ObjectSizes::default(),
            waiting_lists: WaitingLists::default(),
            slow_readers: SlowReaders::default(),
            waiting_objects: HashSet::default(),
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

    /// Adds a request to its flow, to its endpoint or its queue, and to the trials of its gate.
    fn insert(&mut self, id: u64, request: Request, user: &Arc<UserInfo>) {
        let key = request.key;
        let flow_id = key.id();
        let flow = self.flows.entry(flow_id);
        let flow = flow.or_insert_with(|| Flow::new(user, key.lane));
        let counts = self.counts.get_mut(key.lane);
        match request.state {
            State::Running { endpoint, .. } => {
                flow.running += 1;
                flow.running_seats += request.seats;
                counts.running += 1;
                self.endpoints.hold(endpoint, request.holding());
                if request.can_be_held_back {
                    self.slow_readers.add(key.client);
                }
            }
            State::Waiting { ranks, .. } => {
                flow.waiting += 1;
                flow.waiting_seats += request.seats;
                counts.waiting += 1;
                let position = request.position(id, ranks);
                self.queue_of(&request).push(
                    flow_id,
                    key.section,
                    ranks.client,
                    position,
                    request.cost,
                );
            }
        }
        if let Some(lease) = request.lease {
            self.leases.add(lease);
        }
        if request.is_trial {
            self.gates.entry(request.gate).or_default().trials += 1;
        }
        self.requests.insert(id, request);
    }

    /// Undoes [`Pool::insert`], and returns what that was given.
    fn remove(&mut self, id: u64) -> Option<(Request, Arc<UserInfo>)> {
        let request = self.requests.remove(&id)?;
        if let Some(lease) = request.lease {
            self.leases.remove(lease);
        }
        if request.is_trial
            && let Some(gate) = self.gates.get_mut(&request.gate)
        {
            gate.trials -= 1;
        }
        let flow_id = request.key.id();
        if let State::Waiting { ranks, .. } = request.state {
            let position = request.position(id, ranks);
            self.queue_of(&request).remove(flow_id, position);
        }
        let Entry::Occupied(mut entry) = self.flows.entry(flow_id) else {
            return None;
        };
        let flow = entry.get_mut();
        let counts = self.counts.get_mut(request.key.lane);
        match request.state {
            State::Running { endpoint, .. } => {
                flow.running -= 1;
                flow.running_seats -= request.seats;
                counts.running -= 1;
                self.endpoints.release(endpoint, request.holding());
                if request.can_be_held_back {
                    self.slow_readers.remove(request.key.client);
                }
            }
            State::Waiting { .. } => {
                flow.waiting -= 1;
                flow.waiting_seats -= request.seats;
                counts.waiting -= 1;
            }
        }
        let user = if flow.running + flow.waiting == 0 {
            entry.remove().user
        } else {
            Arc::clone(&flow.user)
        };
        Some((request, user))
    }

    fn queue_of(&mut self, request: &Request) -> &mut FairQueue {
        if request.class() == Class::Unsized {
            &mut self.gates.entry(request.gate).or_default().queue
        } else {
            self.queues.get_mut(request.key.lane)
        }
    }

    /// How long a request may stay in the queue.
    pub(super) fn max_wait_of(&self, id: u64) -> Duration {
        let request = self.requests.get(&id);
        if request.is_some_and(|it| it.watches_one_object || it.estimate.is_definition_write()) {
            self.max_wait.max(LONG_WAIT)
        } else {
            self.max_wait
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
        let Some(request) = self.release(id, None, now) else {
            return;
        };
        let counts = self.counts.get_mut(request.key.lane);
        match request.observed() {
            Some(observed) => {
                observed.shed();
                counts.would_reject += 1;
            }
            None => counts.rejected += 1,
        }
        self.count_wait(&request, |counts| counts.rejected += 1);
    }

    /// Removes a request in any state, and starts those that have room now. `cost` is what it really
    /// cost, if it was completed.
    pub(super) fn finish(&mut self, id: u64, cost: Option<u64>, now: Instant) {
        if let Some(request) = self.release(id, cost, now) {
            self.count_wait(&request, |counts| counts.cancelled += 1);
        }
    }

    fn release(&mut self, id: u64, cost: Option<u64>, now: Instant) -> Option<Request> {
        let (request, _) = self.remove(id)?;
        if matches!(request.state, State::Waiting { .. }) {
            self.note_wait(request.since, now);
        } else if let Some(actual) = cost {
            let queue = self.queues.get_mut(request.key.lane);
            queue.settle(request.key.id(), request.cost, actual);
        }
        if request.is_trial
            && let Some(gate) = self.gates.get_mut(&request.gate)
        {
            // A small list prices only its like, and those that wait may all have other selectors.
            let quote = request.estimate.quote(&self.sizes, now);
            if request.estimate.is_list() && quote.is_known && quote.cost <= SMALL_SEATS_MAX {
                gate.widen(gate.trials + 1);
            }
            self.open_gate(request.gate, now);
        }
        // A request that only waited frees no seats, but it may have kept the next one of its flow
        // from using those that are free.
        self.start_waiting(now);
        Some(request)
    }

    /// Counts the end of a wait by its last reason. A request that runs or is observed has none.
    fn count_wait(&mut self, request: &Request, count: fn(&mut WaitCounts)) {
        if let State::Waiting {
            reason,
            observed: None,
            ..
        } = &request.state
        {
            count(self.waits.entry(reason.get()).or_default());
        }
    }

    fn note_wait(&mut self, since: Instant, now: Instant) {
        if now.saturating_duration_since(since) >= self.max_wait / 2 {
            self.long_wait_at = Some(now);
        }
    }

    fn waiting(&self) -> usize {
        self.counts.system.waiting + self.counts.workload.waiting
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

    /// Whether a request is not a list, and is known or assumed to take one seat.
    pub(super) fn is_plain(&self, id: u64) -> bool {
        let request = self.requests.get(&id);
        request.is_some_and(|it| it.class() == Class::Single)
    }

    /// Whether it has so many requests that even small ones could make an endpoint busy.
    pub(super) fn has_many_requests(&self) -> bool {
        2 * self.requests.len() as u64 >= LIMIT_MIN
    }

    /// Whether a tick would change nothing that a request depends on.
    pub(super) fn is_idle(&self) -> bool {
        let mut usable = self.endpoints.usable();
        !self.has_many_requests()
            && self.requests.values().all(|it| it.class() == Class::Single)
            && usable.all(|it| it.url.is_some() && it.limit.is_settled())
    }

    /// The endpoints to probe at this tick. Requests at a gate wait for what the probes show about
    /// their trials, however few seats those take.
    pub(super) fn start_probes(&mut self, now: Instant) -> impl Iterator<Item = Arc<str>> {
        let is_gated = self.gates.values().any(|it| it.queue.len() > 0);
        self.endpoints.start_probes(is_gated, now)
    }

    /// Adjusts the limits and the seats of running requests, and starts those that have room then.
    pub(super) fn tick(&mut self, usable: &[Arc<str>], now: Instant) {
        // This comes before `reseat`, so that the limits see the seats that were in use until now.
        self.endpoints.update(usable, now);
        for id in self.reseat(now) {
            self.finish(id, None, now);
        }
        self.dismiss_held_trials();
        self.starts.update(now);
        self.open_gates(now);
        self.expire_observed(now);
        self.update_reasons();
    }

    /// Opens the gates as far as the known sizes allow, and starts the requests that have room.
    pub(super) fn open_gates(&mut self, now: Instant) {
        let gates: Vec<u64> = self.gates.keys().copied().collect();
        for gate in gates {
            self.open_gate(gate, now);
        }
        self.start_waiting(now);
    }

    /// Sheds the observed requests that have waited for too long. No task waits for them, so unlike
    /// other requests they have no timeout of their own.
    fn expire_observed(&mut self, now: Instant) {
        let due = self.requests.iter().filter(|(id, request)| {
            request.observed().is_some() && now >= request.since + self.max_wait_of(**id)
        });
        for id in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            // The end of one may have let the next start.
            self.claim(id, now);
        }
    }
}
