//! Follows the requests that run: where they went, what they turn out to cost, and whether the
//! apiserver still works on them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashSet};

use super::Pool;
use super::request::{Estimate, Flow, Request, State};
use super::slow_readers::Lists;
use crate::overload::SEATS_MAX;
use crate::overload::activity::{Load, Phase, WaitingLists};
use crate::overload::body::Progress;
use crate::overload::class::SMALL_SEATS_MAX;
use crate::overload::endpoints::{Endpoints, Holding};
use crate::overload::sizes::{Finding, ObjectQuery};
use crate::overload::transfers::Transfer;

/// An apiserver ends a list after this time. A streaming list may lack its final bookmark.
const HOLD_MAX: Duration = Duration::from_secs(60);

/// A running request that is not a list.
#[derive(Clone, Copy, Debug)]
pub(in crate::overload) struct RunningObject {
    pub(in crate::overload) query: ObjectQuery,
    pub(in crate::overload) seats: u64,
    pub(in crate::overload) is_trial: bool,
}

impl Request {
    /// What it holds at its endpoint while it runs.
    pub(super) fn holding(&self) -> Holding {
        Holding {
            lane: self.key.lane,
            class: self.class(),
            resource: self.resource,
            seats: self.seats,
        }
    }

    /// Changes the seats of a request that runs.
    fn resize(&mut self, seats: u64, endpoints: &mut Endpoints, flows: &mut HashMap<u64, Flow>) {
        if seats != self.seats
            && let State::Running { endpoint, .. } = self.state
            && let Some(flow) = flows.get_mut(&self.key.id())
        {
            flow.running_seats = flow.running_seats - self.seats + seats;
            endpoints.release(endpoint, self.holding());
            self.seats = seats;
            endpoints.hold(endpoint, self.holding());
        }
    }

    fn load(&self, cost: u64, waiting_groups: &HashSet<u64>) -> Load {
        match &self.estimate {
            estimate if estimate.is_definition_write() => Load::DefinitionWrite,
            // A trial may be as large as any other request.
            Estimate::List { .. } if self.is_trial => Load::LargeList,
            Estimate::Object { .. } if self.is_trial && cost == 1 => Load::UnknownObject,
            Estimate::Object { .. } if cost > 1 => Load::LargeObject {
                seats: cost,
                has_waiting_peer: waiting_groups.contains(&self.group()),
            },
            _ if cost > SMALL_SEATS_MAX => Load::LargeList,
            _ => Load::Small,
        }
    }
}

impl Pool {
    /// Counts the response of the endpoint at `url`, and moves the request's seats there.
    pub(in crate::overload) fn place(&mut self, id: u64, url: &str, is_throttled: bool) {
        let (Some(request), Some(actual)) = (self.requests.get_mut(&id), self.endpoints.find(url))
        else {
            return;
        };
        let holding = request.holding();
        if let State::Running { endpoint, .. } = &mut request.state
            && *endpoint != actual
        {
            self.endpoints.release(*endpoint, holding);
            self.endpoints.hold(actual, holding);
            *endpoint = actual;
        }
        if let Some(endpoint) = self.endpoints.get(actual) {
            endpoint
                .limit
                .record_response(request.key.client, is_throttled);
        }
    }

    /// `None` unless the request reads or writes one object.
    pub(in crate::overload) fn object_of(&self, id: u64) -> Option<RunningObject> {
        let request = self.requests.get(&id)?;
        let Estimate::Object { query } = request.estimate else {
            return None;
        };
        Some(RunningObject {
            query,
            seats: request.seats,
            is_trial: request.is_trial,
        })
    }

    /// Makes room for two more trials after request `id`, if it is one.
    pub(in crate::overload) fn widen_gate(&mut self, id: u64) {
        let trial = self.requests.get(&id).filter(|it| it.is_trial);
        if let Some(gate) = trial.and_then(|it| self.gates.get_mut(&it.gate)) {
            gate.widen(gate.trials);
        }
    }

    /// Learns the size of an object. Whoever waits for that starts at the next release or tick.
    pub(in crate::overload) fn record_size(&mut self, query: &ObjectQuery, finding: Finding) {
        self.sizes.record(query, finding);
    }

    /// The seats that a request for this object would take; `None` if its size is unknown.
    pub(in crate::overload) fn seats_of(&self, query: &ObjectQuery) -> Option<u64> {
        self.sizes.seats(query)
    }

    /// Follows the response of a list from now on, if the list runs.
    pub(in crate::overload) fn follow(&mut self, id: u64, progress: Arc<Progress>) {
        if let Some(request) = self.requests.get_mut(&id)
            && let State::Running { activity, .. } = &mut request.state
        {
            activity.follow(progress);
        }
    }

    /// Records how fast a running list was sent.
    pub(in crate::overload) fn record_transfer(
        &mut self,
        id: u64,
        transfer: Transfer,
        now: Instant,
    ) {
        if let Some(request) = self.requests.get(&id)
            && let State::Running { endpoint, .. } = request.state
            && let Some(endpoint) = self.endpoints.get(endpoint)
        {
            let others = endpoint.in_use().saturating_sub(request.seats);
            endpoint.limit.record_transfer(transfer, others, now);
        }
    }

    /// Gives each running request the seats that it needs now. Returns the lists that are over,
    /// although their responses go on.
    pub(super) fn reseat(&mut self, now: Instant) -> Vec<u64> {
        let mut over = Vec::new();
        let mut stalled_trials = Vec::new();
        // What only waits is counted anew at each tick. The groups of the previous tick are needed
        // for this pass, which would otherwise depend on the order of the requests.
        let endpoints = self.endpoints.usable().count();
        self.waiting_lists = WaitingLists::new(endpoints);
        let mut large_lists: HashMap<u64, Lists> = HashMap::default();
        let waiting_groups = std::mem::take(&mut self.waiting_objects);
        for gate in self.gates.values_mut() {
            gate.idle_trials = 0;
        }
        for (id, request) in &mut self.requests {
            let State::Running { activity, .. } = &request.state else {
                continue;
            };
            let progress = activity.progress().cloned();
            let sent = progress.as_ref().map_or(0, |it| it.units());
            // A list that has outgrown its estimate costs at least what it has sent.
            let cost = request.estimate.quote(&self.sizes, now).cost.max(sent);
            let load = request.load(cost, &waiting_groups);
            let State::Running { endpoint, activity } = &mut request.state else {
                continue;
            };
            let at = self.endpoints.get(*endpoint);
            let evidence = at.and_then(|it| it.limit.probes.evidence());
            let phase = activity.update(evidence, load, now);
            if let Some(progress) = progress
                && now.saturating_duration_since(request.since) > HOLD_MAX
            {
                progress.end();
                over.push(*id);
            }
            if phase == Phase::WaitsAtApiserver {
                if request.can_be_held_back {
                    self.waiting_lists.add(request.group(), cost);
                }
                if matches!(load, Load::LargeObject { .. }) {
                    self.waiting_objects.insert(request.group());
                }
            }
            if request.estimate.is_list() && cost > SMALL_SEATS_MAX {
                let lists = large_lists.entry(request.key.client).or_default();
                lists.running += 1;
                lists.has_slow |= phase == Phase::WaitsForClient;
            }
            if request.is_trial
                && let Some(gate) = self.gates.get_mut(&request.gate)
            {
                gate.idle_trials += usize::from(phase == Phase::WaitsAtApiserver);
                stalled_trials.extend((phase == Phase::WaitsForClient).then_some(*id));
            }
            // Seats stand for an apiserver's work. A request that causes none keeps running without
            // them, and takes them again if it resumes.
            let seats = match phase {
                Phase::Working => cost.min(SEATS_MAX),
                Phase::WaitsAtApiserver | Phase::WaitsForClient => 0,
            };
            request.resize(seats, &mut self.endpoints, &mut self.flows);
        }
        // Clients that stop reading must not keep a gate shut.
        for id in stalled_trials {
            self.dismiss_trial(id);
        }
        self.slow_readers.update(&large_lists, endpoints, now);
        over
    }
}
