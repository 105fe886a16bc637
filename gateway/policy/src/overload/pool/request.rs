//! What a pool knows about one request, and about the requests of one client.

use std::sync::Arc;
use std::time::Instant;

use sluice_core::cost::{ListCost, Quote};
use sluice_core::identity::UserInfo;
use sluice_core::priority::Lane;
use tokio::sync::oneshot;

use super::leases::LeaseClient;
use crate::overload::SEATS_MAX;
use crate::overload::activity::Activity;
use crate::overload::class::Class;
use crate::overload::observe::WouldQueue;
use crate::overload::queue::{Position, Section};
use crate::overload::sizes::{Kind, ObjectQuery, ObjectSizes};
use crate::overload::wait_reason::LastReason;

/// A request that asks for seats.
#[derive(Debug)]
pub(in crate::overload) struct Arrival<'a> {
    pub(in crate::overload) user: &'a Arc<UserInfo>,
    /// A hash of the user's name.
    pub(in crate::overload) client: u64,
    pub(in crate::overload) lane: Lane,
    /// The lane of a critical request whose client already runs too many.
    pub(in crate::overload) fallback_lane: Lane,
    pub(in crate::overload) estimate: Estimate,
    /// A hash of its resource. That of a list includes the version.
    pub(in crate::overload) resource: u64,
    /// The URL of the endpoint that it goes to, however busy that is.
    pub(in crate::overload) bound_to: Option<&'a str>,
    pub(in crate::overload) is_exempt: bool,
    /// It is sent on whether or not it gets seats.
    pub(in crate::overload) is_observed: bool,
    pub(in crate::overload) watches_one_object: bool,
}

/// The order in which a herd is served: by client, and within a client by source.
#[derive(Clone, Copy, Debug)]
pub(in crate::overload) struct Ranks {
    pub(in crate::overload) client: u64,
    pub(in crate::overload) source: u64,
}

#[derive(Debug)]
pub(in crate::overload) enum Joined {
    Running,
    /// The channel is closed when the request starts or is shed.
    Waiting(oneshot::Receiver<()>, LastReason),
    /// It is in the queue, but observed.
    WouldWait(WouldQueue),
}

/// Identifies a [`Flow`].
#[derive(Clone, Copy, Debug)]
pub(super) struct FlowKey {
    pub(super) client: u64,
    pub(super) lane: Lane,
    pub(super) section: Section,
}

impl FlowKey {
    pub(super) fn id(self) -> u64 {
        // Endpoints are numbered as they appear, so those in use differ in their last bits.
        let endpoint = self.section.endpoint.map_or(0, |id| 1 + id % 2047);
        // From the lowest bit, the ID has 3 bits of class, 2 of lane, 11 of endpoint, and 48 of the
        // client's hash.
        self.client << 16 | endpoint << 5 | (self.lane as u64) << 3 | self.section.class as u64
    }
}

/// The requests of one client in one lane and section. It exists while it has any.
#[derive(Debug)]
pub(in crate::overload) struct Flow {
    pub(in crate::overload) user: Arc<UserInfo>,
    pub(in crate::overload) lane: Lane,
    pub(super) running: usize,
    pub(in crate::overload) waiting: usize,
    pub(in crate::overload) running_seats: u64,
    pub(in crate::overload) waiting_seats: u64,
    /// Since when it has asked for far more than its share.
    pub(in crate::overload) excessive_since: Option<Instant>,
}

impl Flow {
    pub(super) fn new(user: &Arc<UserInfo>, lane: Lane) -> Self {
        Flow {
            user: Arc::clone(user),
            lane,
            running: 0,
            waiting: 0,
            running_seats: 0,
            waiting_seats: 0,
            excessive_since: None,
        }
    }
}

/// How a request is priced again, since the first response of a herd tells the size of the rest.
#[derive(Debug)]
pub(in crate::overload) enum Estimate {
    List {
        list: Box<ListCost>,
    },
    Object {
        query: ObjectQuery,
    },
    /// It takes one seat in any case.
    OneSeat,
}

impl Estimate {
    /// The cost by what is known now.
    pub(super) fn quote(&self, sizes: &ObjectSizes, now: Instant) -> Quote {
        let known = match self {
            Estimate::List { list } => {
                let mut quote = list.quote(now);
                // It would take no more seats if it were larger.
                quote.is_known |= quote.cost >= SEATS_MAX;
                return quote;
            }
            Estimate::Object { .. } if self.is_definition_write() => None,
            Estimate::Object { query } => sizes.seats(query),
            Estimate::OneSeat => Some(1),
        };
        Quote {
            cost: known.unwrap_or(1),
            is_known: known.is_some(),
        }
    }

    /// A hash that it shares with the other requests of its gate.
    pub(super) fn gate(&self, resource: u64) -> u64 {
        match self {
            // Namespaces share no objects, so the trials of all of them read the resource only
            // twice. `resource` tells the versions apart, because the conversion to one may hang.
            Estimate::List { list } => list.collection() ^ resource,
            Estimate::Object { query } => query.gate,
            Estimate::OneSeat => resource,
        }
    }

    pub(super) fn is_definition_write(&self) -> bool {
        matches!(self, Estimate::Object { query } if query.kind == Kind::DefinitionWrite)
    }

    pub(super) fn is_list(&self) -> bool {
        matches!(self, Estimate::List { .. })
    }
}

#[derive(Debug)]
pub(super) struct Request {
    pub(super) key: FlowKey,
    pub(super) resource: u64,
    /// What the fair queue was charged.
    pub(super) cost: u64,
    pub(super) estimate: Estimate,
    /// The gate that it has to pass if its size is unknown.
    pub(super) gate: u64,
    /// Whether it has passed that gate, and counts against it.
    pub(super) is_trial: bool,
    /// Whether it is a list that is held back while too many of its group hang, or wait for its
    /// client.
    pub(super) can_be_held_back: bool,
    /// Set if it counts towards a flood of Leases.
    pub(super) lease: Option<LeaseClient>,
    /// The seats that it holds, or waits for.
    pub(super) seats: u64,
    pub(super) since: Instant,
    pub(super) state: State,
    pub(super) watches_one_object: bool,
}

#[derive(Debug)]
pub(super) enum State {
    Waiting {
        ranks: Ranks,
        reason: LastReason,
        _wake: oneshot::Sender<()>,
        observed: Option<WouldQueue>,
    },
    Running {
        endpoint: u64,
        activity: Activity,
    },
}

impl State {
    pub(super) fn running(endpoint: u64, now: Instant) -> Self {
        let activity = Activity::new(now);
        State::Running { endpoint, activity }
    }
}

/// Identifies the requests of one resource in one lane.
pub(super) fn group_of(resource: u64, lane: Lane) -> u64 {
    resource << 2 | lane as u64
}

impl Request {
    pub(super) fn class(&self) -> Class {
        self.key.section.class
    }

    pub(super) fn group(&self) -> u64 {
        group_of(self.resource, self.key.lane)
    }

    /// Set while it is in the queue although it has been sent on.
    pub(super) fn observed(&self) -> Option<&WouldQueue> {
        match &self.state {
            State::Waiting { observed, .. } => observed.as_ref(),
            State::Running { .. } => None,
        }
    }

    /// Its position among the waiting requests of its flow.
    pub(super) fn position(&self, id: u64, ranks: Ranks) -> Position {
        let line = if self.class() == Class::LargeObject {
            self.resource
        } else {
            ranks.source
        };
        Position { line, id }
    }
}
