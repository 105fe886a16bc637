//! Admits the writes for which every apiserver has room, and queues the others. Time is an argument.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use sluice_core::mode::Mode;
use tokio::sync::oneshot;

use super::apiserver::Apiserver;
use super::clients::Clients;
use super::load::{Load, Write};
use super::ring::{DEFAULT_WINDOW, WINDOWS_KEPT};
use super::{MemoryReading, MemoryStatus};
use crate::overload::ControlPlaneLimits;
use crate::overload::status::CLIENTS_SHOWN;

/// Each keeps a request open in the gateway. More would not get their turn in time anyway.
pub(super) const WAITING_MAX: usize = 4096;
/// Little room appears between two readings, so the queue is then tried only until so many
/// writes have found none.
const MISSES_MAX: usize = 8;

/// An apiserver's window is this much longer than its `--request-timeout`.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(15);
/// The history of each busy ring grows with the window, to about 1 MB at this one.
const WINDOW_MAX: Duration = Duration::from_secs(3600);

/// The served versions of a resource change only with its CRD, but a lookup can fail.
const LOOK_UP_EVERY: Duration = Duration::from_secs(60);
/// The resources that are looked up beside one reading.
const LOOKUPS_MAX: usize = 8;
/// A resource is looked up if so many copies of its writes would be more than the floor.
const COPIES_EXPECTED: u64 = 4;

/// A position in the queue. The client that has asked for the least comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket {
    /// When its client's demand will have decayed to nothing. Demands of different times cannot be
    /// compared directly, or a client's later writes would overtake its earlier ones.
    rank: Instant,
    number: u64,
}

#[derive(Debug)]
pub(super) struct Waiter {
    write: Write,
    /// Is sent once the write has been admitted.
    turn: oneshot::Sender<()>,
}

#[derive(Debug, Default)]
pub(in crate::overload) struct Budget {
    pub(super) mode: Mode,
    /// Those with a limit.
    pub(super) apiservers: BTreeMap<Arc<str>, Apiserver>,
    /// The longest `--request-timeout` in the mirror pods.
    timeout_of_pods: Option<Duration>,
    /// The one that `/flagz` has last shown.
    pub(super) timeout_of_flagz: Option<Duration>,
    /// Bounded by the cluster's resources and the running requests.
    pub(super) loads: HashMap<Arc<str>, Load>,
    /// Of the admitted writes that have no response yet.
    running_cost: u64,
    pub(super) clients: Clients,
    pub(super) queue: BTreeMap<Ticket, Waiter>,
    delayed: u64,
    pub(super) rejected: u64,
    pub(super) would_hold: u64,
}

impl Budget {
    pub(in crate::overload) fn apply(&mut self, mode: Mode, limits: &ControlPlaneLimits) {
        self.mode = mode;
        self.timeout_of_pods = limits.request_timeout;
        let mut before = std::mem::take(&mut self.apiservers);
        for (endpoint, limit) in limits.memory.iter().filter(|_| mode != Mode::Off) {
            // A new limit is followed by a reading.
            let is_same = |known: &Apiserver| known.limit == Some(*limit);
            let mut apiserver = before.remove(endpoint).filter(is_same).unwrap_or_default();
            apiserver.limit = Some(*limit);
            self.apiservers.insert(Arc::clone(endpoint), apiserver);
        }
        let smallest = limits.memory.values().map(|limit| limit.nominal()).min();
        self.clients.set_smallest_limit(smallest.unwrap_or(0));
    }

    /// Whether one tick a second is too little.
    pub(in crate::overload) fn needs_ticks(&self) -> bool {
        !self.queue.is_empty() || self.apiservers.values().any(Apiserver::needs_ticks)
    }

    /// `serving` are the endpoints that get requests.
    pub(in crate::overload) fn tick(&mut self, serving: &[Arc<str>], now: Instant) {
        for (endpoint, apiserver) in &mut self.apiservers {
            apiserver.is_down = !serving.contains(endpoint);
            if !self.queue.is_empty() {
                apiserver.read_soon(true);
            }
        }
        self.admit_waiting(MISSES_MAX, now);
    }

    pub(super) fn start_readings(&mut self, scraped: Option<&str>, now: Instant) -> Vec<Arc<str>> {
        let mut due = Vec::new();
        for (endpoint, apiserver) in &mut self.apiservers {
            if apiserver.start_reading(scraped == Some(&**endpoint), now) {
                due.push(Arc::clone(endpoint));
            }
        }
        due
    }

    pub(super) fn finish_reading(
        &mut self,
        endpoint: &str,
        reading: Result<MemoryReading, String>,
        now: Instant,
    ) {
        let timeout = self.timeout_of_pods.max(self.timeout_of_flagz);
        let window = timeout.unwrap_or_default().saturating_add(TIMEOUT_MARGIN);
        let window = window.clamp(DEFAULT_WINDOW, WINDOW_MAX);
        self.loads
            .retain(|_, load| load.is_used_within(window * WINDOWS_KEPT, now));
        if let Some(apiserver) = self.apiservers.get_mut(endpoint) {
            apiserver.finish_reading(reading, &self.loads, window, now);
        }
        self.admit_waiting(WAITING_MAX, now);
    }

    pub(super) fn start_lookups(&mut self, now: Instant) -> Vec<Arc<str>> {
        let mut due = Vec::new();
        for (resource, load) in &mut self.loads {
            let is_stale = load.look_up_at.is_none_or(|at| now >= at);
            let copied = load.recent_cost(now) * COPIES_EXPECTED;
            if is_stale && !self.clients.is_light(copied) && due.len() < LOOKUPS_MAX {
                load.look_up_at = Some(now + LOOK_UP_EVERY);
                due.push(Arc::clone(resource));
            }
        }
        due
    }

    /// The cost of a write like the last ones of its client and of its resource.
    pub(super) fn usual_cost(&self, write: &Write) -> u64 {
        let client = self.clients.table.get(&write.client);
        let of_client = client.map(|client| client.last_cost);
        let of_resource = self.loads.get(&write.resource).map(|load| load.last_cost);
        of_client.min(of_resource).unwrap_or(0)
    }

    /// Takes from the floor if an apiserver has no room.
    fn has_room(&mut self, write: &Write, now: Instant) -> bool {
        let unknown = Load::default();
        let load = self.loads.get(&write.resource).unwrap_or(&unknown);
        let running_cost = self.running_cost;
        let shortage_at =
            |apiserver: &mut Apiserver| apiserver.shortage(write, load, running_cost, now);
        let strictest = self.apiservers.values_mut().filter_map(shortage_at).max();
        strictest.is_none_or(|shortage| self.clients.take_floor(write, shortage, now))
    }

    /// Admits a write whether or not there is room. [`Budget::settle`] must follow.
    pub(super) fn admit(&mut self, write: &Write, now: Instant) {
        let client = self.clients.entry(write.client, now);
        client.usage.add(write.cost as f64, now);
        let load = self.loads.entry(Arc::clone(&write.resource)).or_default();
        load.running += 1;
        self.running_cost += write.cost;
    }

    /// Admits a write that has just arrived, if there is room. New room goes to the queue first.
    pub(super) fn try_admit(&mut self, write: &Write, now: Instant) -> bool {
        let has_room = self.has_room(write, now);
        if has_room {
            self.admit(write, now);
        }
        has_room
    }

    /// A full queue drops its last write, whose receiver then fails.
    pub(super) fn enqueue(
        &mut self,
        write: Write,
        now: Instant,
    ) -> (Ticket, oneshot::Receiver<()>) {
        self.delayed += 1;
        let client = self.clients.entry(write.client, now);
        client.waiting += write.cost;
        let demand = client.demand(now).max(1) as f64;
        let ticket = Ticket {
            rank: now + DEFAULT_WINDOW.mul_f64(demand.ln()),
            number: self.delayed,
        };
        let (turn, receiver) = oneshot::channel();
        self.queue.insert(ticket, Waiter { write, turn });
        if self.queue.len() > WAITING_MAX
            && let Some(last) = self.queue.keys().next_back().copied()
        {
            self.leave(last);
        }
        (ticket, receiver)
    }

    /// Takes a write out of the queue, if it is still there.
    pub(super) fn leave(&mut self, ticket: Ticket) -> Option<oneshot::Sender<()>> {
        let waiter = self.queue.remove(&ticket)?;
        if let Some(client) = self.clients.table.get_mut(&waiter.write.client) {
            client.waiting = client.waiting.saturating_sub(waiter.write.cost);
        }
        Some(waiter.turn)
    }

    /// Admits and wakes the waiting writes that have room now. One that has none is passed over,
    /// because a later one may be of another resource.
    fn admit_waiting(&mut self, misses_max: usize, now: Instant) {
        let mut misses = 0;
        let mut after = Unbounded;
        while misses < misses_max
            && let Some((&ticket, waiter)) = self.queue.range((after, Unbounded)).next()
        {
            after = Excluded(ticket);
            let write = waiter.write.clone();
            if self.mode == Mode::Enforce && !self.has_room(&write, now) {
                misses += 1;
            } else if let Some(turn) = self.leave(ticket) {
                self.admit(&write, now);
                // A write leaves the queue before it drops its receiver.
                let _ = turn.send(());
            }
        }
    }

    /// Replaces the estimate of an admitted `write` by what it has `stored`, if anything.
    pub(super) fn settle(&mut self, write: &Write, stored: Option<&Write>, now: Instant) {
        self.running_cost -= write.cost;
        if let Some(client) = self.clients.table.get_mut(&write.client) {
            let cost = stored.map(|stored| stored.cost);
            let correction = cost.unwrap_or(0) as f64 - write.cost as f64;
            client.usage.add(correction, now);
            client.last_cost = cost.unwrap_or(client.last_cost);
        }
        if let Some(load) = self.loads.get_mut(&write.resource) {
            load.running -= 1;
            if let Some(stored) = stored {
                load.add_stored(stored, now);
                for apiserver in self.apiservers.values_mut() {
                    apiserver.add_stored(stored, load);
                }
            } else if load.running == 0 && load.last_cost == 0 {
                // A client can name any resource, and only a stored write shows that one exists.
                self.loads.remove(&write.resource);
            }
        }
        self.admit_waiting(MISSES_MAX, now);
    }

    /// The endpoints that use more than their derived limit.
    pub(in crate::overload) fn beyond_limit(&self) -> impl Iterator<Item = &str> {
        let apiservers = self.apiservers.iter();
        apiservers.filter_map(|(url, apiserver)| apiserver.exceeds_limit.then_some(&**url))
    }

    pub(super) fn status(&self, now: Instant) -> MemoryStatus {
        let held = self.clients.held(now);
        let heaviest = held.iter().take(CLIENTS_SHOWN);
        let apiservers = self.apiservers.iter();
        let apiservers = apiservers.filter(|(_, apiserver)| !apiserver.exceeds_limit);
        MemoryStatus {
            mode: self.mode.as_str().to_owned(),
            apiservers: apiservers
                .map(|(url, apiserver)| apiserver.status(url))
                .collect(),
            held_clients: heaviest.map(ToString::to_string).collect(),
            held_count: held.len() as u64,
            delayed: self.delayed,
            rejected: self.rejected,
            would_hold: self.would_hold,
        }
    }
}
