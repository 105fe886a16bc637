//! The conditions for a start, which are the same for an arrival and for a request that waits.

use sluice_core::priority::Lane;

use super::Pool;
use super::request::{FlowKey, Request, State, group_of};
use crate::overload::class::Class;
use crate::overload::queue::Section;
use crate::overload::wait_reason::WaitReason;

/// What decides whether a request can start.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) key: FlowKey,
    pub(super) resource: u64,
    pub(super) can_be_held_back: bool,
    pub(super) is_definition_write: bool,
    pub(super) is_exempt: bool,
}

impl Candidate {
    pub(super) fn waiting(request: &Request) -> Self {
        Candidate {
            key: request.key,
            resource: request.resource,
            can_be_held_back: request.can_be_held_back,
            is_definition_write: request.estimate.is_definition_write(),
            is_exempt: false,
        }
    }
}

/// Where a request can start.
#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    pub(super) endpoint: u64,
    pub(super) is_from_reserve: bool,
}

impl Pool {
    /// The endpoint at which a request can start now, or the reason why it cannot.
    pub(super) fn room_for(&self, candidate: Candidate) -> Result<Room, WaitReason> {
        let key = candidate.key;
        // These requests wait even if there are free seats.
        if key.section.class == Class::Unsized {
            return Err(if candidate.is_definition_write {
                WaitReason::CrdWrites
            } else {
                WaitReason::UnknownSize
            });
        }
        if candidate.can_be_held_back {
            let group = group_of(candidate.resource, key.lane);
            if self.waiting_lists.is_full(group) {
                return Err(WaitReason::HungLists);
            }
            if self.slow_readers.is_full(key.client) {
                return Err(WaitReason::SlowReader);
            }
        }
        // The critical lane always has room. An exempt request's seats still count in its own lane.
        let lane = if candidate.is_exempt {
            Lane::Critical
        } else {
            key.lane
        };
        if let Some(endpoint) = self.endpoints.with_room(lane, key.section) {
            return Ok(Room {
                endpoint,
                is_from_reserve: false,
            });
        }
        let resource = Some(candidate.resource);
        match self.endpoints.with_reserve(lane, key.section, resource) {
            Some(endpoint) if self.may_use_reserve(key) => Ok(Room {
                endpoint,
                is_from_reserve: true,
            }),
            _ => Err(self.shortage_of(key)),
        }
    }

    /// The reserve of a small class is wide, so one client may run only a quarter of the limit
    /// from it. What it has waiting does not count, or a busy client would never get a turn while
    /// the others keep the seats above the limit.
    fn may_use_reserve(&self, key: FlowKey) -> bool {
        let flow = self.flows.get(&key.id());
        let running_seats = flow.map_or(0, |flow| flow.running_seats);
        !key.section.class.is_small()
            || running_seats < self.endpoints.capacity_for(key.section) / 4
    }

    /// Which seats a request lacks that has found none.
    fn shortage_of(&self, key: FlowKey) -> WaitReason {
        let FlowKey { lane, section, .. } = key;
        let anywhere = Section {
            endpoint: None,
            ..section
        };
        if section.endpoint.is_some() && self.endpoints.with_room(lane, anywhere).is_some() {
            WaitReason::BoundEndpoint
        } else if self.endpoints.with_reserve(lane, section, None).is_some() {
            WaitReason::Reserve
        } else {
            WaitReason::Limit
        }
    }

    /// Gives each waiting request its current reason. All that can start must have started.
    pub(super) fn update_reasons(&self) {
        for request in self.requests.values() {
            if let State::Waiting { reason, .. } = &request.state {
                let room = self.room_for(Candidate::waiting(request));
                reason.set(room.err().unwrap_or(WaitReason::ClientQueue));
            }
        }
    }

    /// The reason of each request that waits now.
    pub(in crate::overload) fn reasons(&self) -> impl Iterator<Item = WaitReason> {
        let states = self.requests.values().map(|request| &request.state);
        states.filter_map(|state| match state {
            State::Waiting { reason, .. } => Some(reason.get()),
            State::Running { .. } => None,
        })
    }
}
