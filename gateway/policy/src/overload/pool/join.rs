//! Prices a request that arrives, and starts it or queues it.

use std::time::Instant;

use sluice_core::cost::ListCost;
use sluice_core::priority::Lane;
use tokio::sync::oneshot;

use super::Pool;
use super::request::{Arrival, Estimate, FlowKey, Joined, Ranks, Request, State, Work, group_of};
use crate::overload::SEATS_MAX;
use crate::overload::class::{Class, SMALL_SEATS_MAX};
use crate::overload::observe::WouldQueue;
use crate::overload::queue::Section;
use crate::overload::sizes::ObjectQuery;
use crate::overload::uncertain::Overlap;

/// Requests waiting in one lane. Each keeps its headers, some KiB.
const LANE_QUEUE_MAX: usize = 10_000;

/// Requests waiting in one flow, so that its client cannot fill the lane.
const CLIENT_QUEUE_MAX: usize = 1_000;

/// Clients whose large lists may wait, however slowly the queue moves.
const WAITING_CLIENTS_MIN: usize = 8;

/// The seats of the critical requests that one client may run without waiting. Any client can
/// write leases.
const CRITICAL_PER_CLIENT: u64 = 64;

/// The same for large critical lists: the controller manager's leases and nodes at once, twice.
const CRITICAL_LIST_SEATS: u64 = 4 * SEATS_MAX;

/// What a request is expected to cost when it arrives.
struct Quote {
    cost: u64,
    class: Class,
    estimate: Estimate,
    /// Whether it is a large list, or a trial that may turn out to be one.
    may_be_large_list: bool,
}

impl Quote {
    fn fixed(cost: u64) -> Self {
        Quote {
            cost,
            class: Class::of(cost, cost > 1),
            estimate: Estimate::Fixed,
            may_be_large_list: cost > SMALL_SEATS_MAX,
        }
    }
}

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
        let quote = match arrival.work {
            Work::List(list) => self.quote_list(id, &arrival, list, now),
            Work::Object(query) => self.quote_object(&arrival, query),
            Work::Trivial => Quote::fixed(1),
            #[cfg(test)]
            Work::Fixed(cost) => Quote::fixed(cost),
        };
        let section = Section {
            class: quote.class,
            endpoint: arrival.bound_to.and_then(|url| self.endpoints.find(url)),
        };
        let key = FlowKey {
            client: arrival.client,
            lane: self.lane_of(&arrival, section),
            section,
        };
        let can_be_held_back =
            quote.may_be_large_list && key.lane != Lane::Critical && !arrival.is_exempt;
        let group = group_of(arrival.resource, key.lane);
        // Some requests wait even if there are free seats: an object of unknown size whose gate is
        // full, and a large list while too many of its group hang at the apiservers.
        let is_held_back =
            quote.class == Class::Unsized || can_be_held_back && self.waiting_lists.is_full(group);
        let room = self.room_for(key, arrival.is_exempt);
        let request = |state| Request {
            key,
            resource: arrival.resource,
            cost: quote.cost,
            estimate: quote.estimate,
            can_be_held_back,
            seats: quote.cost.min(SEATS_MAX),
            since: now,
            state,
            watches_one_object: arrival.watches_one_object,
        };
        if let Some(endpoint) = room.filter(|_| !is_held_back) {
            self.counts.get_mut(key.lane).admitted += 1;
            self.insert(id, request(State::running(endpoint, now)), arrival.user);
            return (id, Joined::Running);
        }

        // An observed request joins the queue too, so that the counts are those of an enforced
        // policy. Its caller does not wait for it.
        let observed = arrival.is_observed.then(WouldQueue::default);
        let counts = self.counts.get_mut(key.lane);
        if observed.is_some() {
            counts.would_queue += 1;
        } else {
            counts.queued += 1;
        }
        let (wake, woken) = oneshot::channel();
        let state = State::Waiting {
            ranks: ranks(),
            _wake: wake,
            observed: observed.clone(),
        };
        self.insert(id, request(state), arrival.user);
        self.shed(key, id, now);
        let joined = observed.map_or(Joined::Waiting(woken), Joined::WouldWait);
        (id, joined)
    }

    /// A request of unknown size is a trial if its gate has room, and otherwise has to wait there.
    fn quote_object(&mut self, arrival: &Arrival<'_>, query: ObjectQuery) -> Quote {
        let known = self.sizes.seats(&query);
        let cost = known.unwrap_or(1);
        let mut class = Class::of(cost, false);
        let mut is_trial = false;
        // The size of a critical request is never unknown, so it cannot fall back to another lane.
        if known.is_none() && !arrival.is_exempt {
            let group = group_of(arrival.resource, arrival.lane);
            let gate = self.gates.entry(group).or_default();
            is_trial = gate.has_room(self.endpoints.usable().count());
            if is_trial {
                gate.trials += 1;
            } else {
                class = Class::Unsized;
            }
        }
        Quote {
            cost,
            class,
            estimate: Estimate::Object { query, is_trial },
            may_be_large_list: false,
        }
    }

    /// Counts a list of uncertain size, and lowers its cost if it can be a trial.
    fn quote_list(
        &mut self,
        id: u64,
        arrival: &Arrival<'_>,
        list: &ListCost,
        now: Instant,
    ) -> Quote {
        let may_be_large_list = list.units() > SMALL_SEATS_MAX;
        // The margin matters only if it makes the list large, and the list can be made to wait.
        let is_uncertain = list.likely_units() < list.units()
            && may_be_large_list
            && arrival.lane != Lane::Critical
            && !arrival.is_exempt;
        let is_trial = is_uncertain && self.begin_uncertain_list(id, arrival, list, now);
        let cost = if is_trial {
            list.likely_units()
        } else {
            list.units()
        };
        Quote {
            cost,
            class: Class::of(cost, true),
            estimate: Estimate::List {
                list: Box::new(list.clone()),
                is_uncertain,
                is_trial,
            },
            may_be_large_list,
        }
    }

    /// Returns whether the list can be a trial.
    fn begin_uncertain_list(
        &mut self,
        id: u64,
        arrival: &Arrival<'_>,
        list: &ListCost,
        now: Instant,
    ) -> bool {
        match self.uncertain_lists.add(arrival.resource, id) {
            Overlap::Alone => {
                let group = group_of(arrival.resource, arrival.lane);
                // A list that was never seen may be of any size, so it keeps its margin during a
                // shortage or an overload.
                let can_take_risk = || !self.has_shown_shortage(now) && !self.is_overloaded(now);
                !self.waiting_lists.is_full(group)
                    && (list.known_bytes().is_some() || can_take_risk())
            }
            Overlap::Few => false,
            Overlap::Storm { first } => {
                self.end_list_trial(first, now);
                false
            }
        }
    }

    /// Adds the margin at once, since a storm arrives within one tick.
    fn end_list_trial(&mut self, id: u64, now: Instant) {
        if let Some(request) = self.requests.get_mut(&id)
            && let Estimate::List { is_trial, .. } = &mut request.estimate
            && std::mem::take(is_trial)
        {
            let cost = request.revised_cost(&self.sizes, now);
            let seats = cost.min(SEATS_MAX).max(request.seats);
            request.resize(seats, &mut self.endpoints, &mut self.flows);
        }
    }

    /// The lane that a request counts in. A critical request never waits, and any client can send
    /// one, so a client that already runs too many gets its fallback lane.
    fn lane_of(&self, arrival: &Arrival<'_>, section: Section) -> Lane {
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
        if has_too_many {
            arrival.fallback_lane
        } else {
            Lane::Critical
        }
    }

    /// The endpoint at which a request can start without waiting.
    ///
    /// This overtakes no request unfairly. Each release starts whatever can start, so a request that still
    /// waits cannot use the seats that are free now.
    fn room_for(&self, key: FlowKey, is_exempt: bool) -> Option<u64> {
        if is_exempt {
            // The critical lane always has room. The request's seats still count in its own lane.
            return self.endpoints.with_room(Lane::Critical, key.section);
        }
        let room = self.endpoints.with_room(key.lane, key.section);
        room.or_else(|| {
            let flow = key.id();
            // A request must not take the reserve ahead of the waiting requests of its own flow.
            let is_first = self.flows.get(&flow).is_none_or(|it| it.waiting == 0);
            let reserve = self.endpoints.with_reserve(key.lane, key.section);
            reserve.filter(|_| is_first && self.may_use_reserve(flow, key.section))
        })
    }

    /// Rejects what no longer fits now that request `id` has to wait.
    fn shed(&mut self, key: FlowKey, id: u64, now: Instant) {
        let flow = key.id();
        if self.flows.get(&flow).map_or(0, |it| it.waiting) > CLIENT_QUEUE_MAX {
            // The flow loses the request that is last in its own order, which need not be the new
            // one.
            let last = self.queues.get(key.lane).last_of(flow);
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
