//! Decides which waiting request starts next.
//!
//! Requests start in the order of the fair queue while an endpoint is below its limit. Beyond the
//! limit, each class has a reserve, so that no class can shut another out. Its requests take that
//! reserve in the same order, so that no client can shut another out either.

use std::sync::Arc;
use std::time::Instant;

use sluice_core::priority::Lane;

use super::Pool;
use super::request::State;
use super::room::{Candidate, Room};
use crate::overload::SEATS_MAX;
use crate::overload::class::Class;
use crate::overload::queue::{Section, Turn};

/// A waiting request that can start, and where.
#[derive(Clone, Copy, Debug)]
struct Opening {
    turn: Turn,
    room: Room,
}

impl Pool {
    /// Starts every waiting request that can start.
    pub(super) fn start_waiting(&mut self, now: Instant) {
        for lane in Lane::ALL {
            while let Some(opening) = self.next_opening(lane) {
                self.use_opening(lane, opening, now);
            }
        }
    }

    fn next_opening(&self, lane: Lane) -> Option<Opening> {
        let sections = self.queues.get(lane).sections();
        sections
            .filter_map(|section| self.opening_in(lane, section))
            .min_by_key(|it| it.turn.tag)
    }

    fn opening_in(&self, lane: Lane, section: Section) -> Option<Opening> {
        // This spares the search if no request of the section could start.
        let room = self.endpoints.with_room(lane, section);
        room.or_else(|| self.endpoints.with_reserve(lane, section, None))?;
        self.queues.get(lane).turns(section).find_map(|turn| {
            let request = self.requests.get(&turn.position.id)?;
            let room = self.room_for(Candidate::waiting(request)).ok()?;
            Some(Opening { turn, room })
        })
    }

    fn use_opening(&mut self, lane: Lane, opening: Opening, now: Instant) {
        let id = opening.turn.position.id;
        self.queues.get_mut(lane).take(opening.turn);
        let Some(request) = self.requests.get(&id) else {
            return;
        };
        let cost = request.estimate.quote(&self.sizes, now).cost;
        let class = Class::of(cost, request.estimate.is_list());
        let has_outgrown = request.class().is_small() && !class.is_small();
        // The estimate may have risen during the wait. The reserves of small requests are wide, so
        // a request that has become large must wait in the large class instead of using them.
        if opening.room.is_from_reserve && has_outgrown {
            self.requeue(id, cost, false);
        } else {
            self.start(id, opening.room.endpoint, cost, now);
        }
    }

    fn start(&mut self, id: u64, endpoint: u64, cost: u64, now: Instant) {
        let Some((mut request, user)) = self.remove(id) else {
            return;
        };
        self.note_wait(request.since, now);
        self.count_wait(&request, |counts| counts.admitted += 1);
        self.counts.get_mut(request.key.lane).admitted += 1;
        self.starts.all += 1;
        self.starts.large += u32::from(request.class() == Class::LargeList);
        request.seats = cost.min(SEATS_MAX);
        request.since = now;
        // Dropping the old state wakes the request.
        request.state = State::running(endpoint, now);
        self.insert(id, request, &user);
    }

    /// Moves a waiting request to the class of its new cost. It keeps its deadline.
    fn requeue(&mut self, id: u64, cost: u64, begins_trial: bool) {
        let Some((mut request, user)) = self.remove(id) else {
            return;
        };
        let class = Class::of(cost, request.estimate.is_list());
        request.key.section.class = class;
        request.can_be_held_back |= class == Class::LargeList;
        request.is_trial |= begins_trial;
        request.cost = cost;
        request.seats = cost.min(SEATS_MAX);
        self.insert(id, request, &user);
    }

    /// Moves the requests that wait at a gate to their lane's queue: all of them once their size is
    /// known, and until then as many as there is room for trials.
    pub(super) fn open_gate(&mut self, key: u64, now: Instant) {
        let endpoints = self.endpoints.usable().count();
        while let Some(gate) = self.gates.get_mut(&key) {
            let turns = gate.queue.sections();
            let next = turns
                .filter_map(|section| gate.queue.turns(section).next())
                .min_by_key(|it| it.tag);
            let Some(turn) = next else {
                if gate.is_unused() {
                    self.gates.remove(&key);
                }
                return;
            };
            let Some(request) = self.requests.get(&turn.position.id) else {
                return;
            };
            let quote = request.estimate.quote(&self.sizes, now);
            if !quote.is_known && !gate.has_room(request.estimate.is_list(), endpoints) {
                return;
            }
            gate.queue.take(turn);
            self.requeue(turn.position.id, quote.cost, !quote.is_known);
        }
    }

    /// Takes the waiting lists of slow readers out of the count of trials. They would keep their
    /// gate shut for other clients.
    pub(super) fn dismiss_held_trials(&mut self) {
        let held = self.requests.iter().filter(|(_, request)| {
            request.is_trial
                && request.can_be_held_back
                && matches!(request.state, State::Waiting { .. })
                && self.slow_readers.is_full(request.key.client)
        });
        for id in Vec::from_iter(held.map(|(id, _)| *id)) {
            self.dismiss_trial(id);
        }
    }

    /// Lets a request go on without counting against its gate.
    pub(super) fn dismiss_trial(&mut self, id: u64) {
        if let Some((mut request, user)) = self.remove(id) {
            request.is_trial = false;
            self.insert(id, request, &user);
        }
    }

    /// The endpoint that a running request should go to, if it matters.
    pub(in crate::overload) fn preference(&self, id: u64) -> Option<Arc<str>> {
        match self.requests.get(&id)?.state {
            State::Running { endpoint, .. } => self.endpoints.preference(endpoint),
            State::Waiting { .. } => None,
        }
    }
}
