//! Prices a request that arrives, and starts it or queues it.

use std::time::Instant;

use sluice_core::priority::Lane;
use tokio::sync::oneshot;

use super::Pool;
use super::leases::LeaseClient;
use super::request::{Arrival, FlowKey, Joined, Ranks, Request, State, group_of};
use super::room::Candidate;
use crate::overload::SEATS_MAX;
use crate::overload::class::Class;
use crate::overload::observe::WouldQueue;
use crate::overload::queue::Section;
use crate::overload::wait_reason::{LastReason, WaitReason};

/// Requests waiting in one lane. Each keeps its headers, some KiB.
const LANE_QUEUE_MAX: usize = 10_000;

/// Requests waiting in one flow, so that its client cannot fill the lane.
const CLIENT_QUEUE_MAX: usize = 1_500;

/// Clients whose large lists may wait, however slowly the queue moves.
const WAITING_CLIENTS_MIN: usize = 8;

/// The seats of the critical requests that one client may run without waiting. Any client can
/// write leases.
const CRITICAL_PER_CLIENT: u64 = 64;

/// The same for large critical lists: the controller manager's leases and nodes at once, twice.
const CRITICAL_LIST_SEATS: u64 = 4 * SEATS_MAX;

impl Pool {
    /// Starts or queues a request, and returns its id. It may be shed at once.
    pub(in crate::overload) fn join(
        &mut self,
        arrival: Arrival<'_>,
        ranks: impl FnOnce() -> Ranks,
        now: Instant,
    ) -> (u64, Joined) {
        let id = self.next_id;
        self.next_id += 1;
        let estimate = &arrival.estimate;
        let quote = estimate.quote(&self.sizes, now);
        let mut section = Section {
            class: Class::of(quote.cost, estimate.is_list()),
            endpoint: arrival.bound_to.and_then(|url| self.endpoints.find(url)),
        };
        let lease = LeaseClient::of(&arrival);
        let lane = self.lane_of(&arrival, section, lease);
        let can_wait = lane != Lane::Critical && !arrival.is_exempt;
        let gate = group_of(estimate.gate(arrival.resource), lane);
        let is_gated = can_wait && !quote.is_known;
        let is_trial = is_gated && self.has_room_for_trial(gate, estimate.is_list());
        if is_gated && !is_trial {
            section.class = Class::Unsized;
        }
        let key = FlowKey {
            client: arrival.client,
            lane,
            section,
        };
        let can_be_held_back = can_wait && section.class == Class::LargeList;
        let room = self.room_for(Candidate {
            key,
            resource: arrival.resource,
            can_be_held_back,
            is_definition_write: estimate.is_definition_write(),
            is_exempt: arrival.is_exempt,
        });
        let request = |state| Request {
            key,
            resource: arrival.resource,
            cost: quote.cost,
            estimate: arrival.estimate,
            gate,
            is_trial,
            can_be_held_back,
            lease,
            seats: quote.cost.min(SEATS_MAX),
            since: now,
            state,
            watches_one_object: arrival.watches_one_object,
        };
        // A start overtakes no request unfairly. Each release starts whatever can start, so a request
        // that still waits cannot use the seats that are free now. But the reserve goes to the
        // waiting requests of the same flow first.
        let reason = match room {
            Ok(room) if room.is_from_reserve && self.waiting_in(key) > 0 => WaitReason::ClientQueue,
            Ok(room) => {
                self.counts.get_mut(key.lane).admitted += 1;
                let state = State::running(room.endpoint, now);
                self.insert(id, request(state), arrival.user);
                return (id, Joined::Running);
            }
            Err(reason) => reason,
        };
        let (state, joined) = self.begin_wait(lane, reason, ranks(), arrival.is_observed);
        self.insert(id, request(state), arrival.user);
        if room.is_ok() {
            // Its position may be the first of its flow.
            self.start_waiting(now);
        }
        self.shed(key, id, now);
        (id, joined)
    }

    /// Counts a request that has to wait, and returns the pool's and the caller's part of it.
    fn begin_wait(
        &mut self,
        lane: Lane,
        reason: WaitReason,
        ranks: Ranks,
        is_observed: bool,
    ) -> (State, Joined) {
        // An observed request joins the queue too, so that the counts are those of an enforced
        // policy. Its caller does not wait for it.
        let observed = is_observed.then(WouldQueue::default);
        let counts = self.counts.get_mut(lane);
        counts.would_queue += u64::from(is_observed);
        counts.queued += u64::from(!is_observed);
        let (wake, woken) = oneshot::channel();
        let reason = LastReason::new(reason);
        let state = State::Waiting {
            ranks,
            reason: reason.clone(),
            _wake: wake,
            observed: observed.clone(),
        };
        let joined = observed.map_or(Joined::Waiting(woken, reason), Joined::WouldWait);
        (state, joined)
    }

    fn has_room_for_trial(&self, gate: u64, is_list: bool) -> bool {
        let gate = self.gates.get(&gate);
        gate.is_none_or(|gate| gate.has_room(is_list, self.endpoints.usable().count()))
    }

    fn waiting_in(&self, key: FlowKey) -> usize {
        self.flows.get(&key.id()).map_or(0, |flow| flow.waiting)
    }

    /// The lane that a request counts in. A critical request never waits, and any client can send
    /// one, so a client that already runs too many, alone or with others, gets its fallback lane.
    fn lane_of(&self, arrival: &Arrival<'_>, section: Section, lease: Option<LeaseClient>) -> Lane {
        if arrival.lane != Lane::Critical {
            return arrival.lane;
        }
        let running_seats = |class| {
            let key = FlowKey {
                client: arrival.client,
                lane: Lane::Critical,
                section: Section { class, ..section },
            };
            self.flows.get(&key.id()).map_or(0, |it| it.running_seats)
        };
        let has_too_many = match section.class {
            Class::LargeList => running_seats(Class::LargeList) >= CRITICAL_LIST_SEATS,
            // A client's large Leases do not cost its ordinary ones their priority.
            Class::LargeObject => running_seats(Class::LargeObject) >= CRITICAL_PER_CLIENT,
            _ => {
                running_seats(Class::Single) + running_seats(Class::SmallList)
                    >= CRITICAL_PER_CLIENT
            }
        };
        if has_too_many || lease.is_some_and(|it| self.leases.is_flooding(it)) {
            arrival.fallback_lane
        } else {
            Lane::Critical
        }
    }

    /// Rejects what no longer fits now that request `id` has to wait.
    fn shed(&mut self, key: FlowKey, id: u64, now: Instant) {
        if self.waiting_in(key) > CLIENT_QUEUE_MAX {
            // The flow loses the request that is last in its own order, which need not be the new
            // one.
            let last = self.queues.get(key.lane).last_of(key.id());
            self.reject(last.unwrap_or(id), now);
        } else if self.counts.get(key.lane).waiting > LANE_QUEUE_MAX {
            self.reject(id, now);
        }
        if !self.is_overloaded(now) {
            return;
        }
        // If more clients wait than can be served in time, each fails at some page of its sync.
        let servable = self.max_wait.mul_f64(self.starts.large_per_second / 2.0);
        let clients_max = usize::try_from(servable.as_secs())
            .unwrap_or(usize::MAX)
            .max(WAITING_CLIENTS_MIN);
        while let Some(id) = self.queues.get(key.lane).excess(clients_max) {
            self.reject(id, now);
        }
    }
}
