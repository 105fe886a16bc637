//! What one write costs an apiserver's memory, from its arrival to its response.

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::time::Instant;

use sluice_core::identity::UserInfo;
use sluice_core::mode::Mode;
use sluice_core::request::{RequestInfo, Verb};
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_kube::is_built_in_group;
use sluice_objects::resource::qualified;
use tokio::sync::oneshot;

use super::budget::Ticket;
use super::load::Write;
use crate::overload::etcd::write_refusal;
use crate::overload::sizes::bytes_of;
use crate::overload::{Caller, Overload, Permit};

/// The memory of a decoded object for each byte of its JSON, with the collector's headroom. Custom
/// objects take 14 to 19.
const CUSTOM_FACTOR: u64 = 16;
/// The same for built-in objects, which are structs and not maps. It leaves room for a response in
/// protobuf, which is smaller than JSON.
const BUILT_IN_FACTOR: u64 = 8;
/// The same for Secrets and `ConfigMaps`, which are a few long strings.
const STRINGS_FACTOR: u64 = 2;
/// What the watch cache keeps beside each version.
const VERSION_BYTES: u64 = 1024;
/// An apiserver rejects a larger body, whatever length a client declares.
const BODY_BYTES_MAX: u64 = 3 << 20;

/// A rejected write has already waited, and room returns every few seconds.
const RETRY_AFTER_SECONDS: u64 = 5;

#[derive(Debug)]
enum State {
    /// It has found no room, or is over.
    Uncharged,
    Waiting {
        ticket: Ticket,
        turn: oneshot::Receiver<()>,
    },
    Charged,
}

/// A write's part of the allowance. Dropping it before [`MemoryCharge::send`] refunds it.
#[derive(Debug)]
pub struct MemoryCharge {
    overload: Arc<Overload>,
    user: Arc<UserInfo>,
    write: Write,
    factor: u64,
    /// The least that a change stores, if the response will not show the whole object.
    hidden_bytes: u64,
    is_observed: bool,
    /// Whether an apiserver has the request, and has not responded.
    is_sent: bool,
    state: State,
}

/// The least size of a request's object by earlier responses; 0 if it is small or unknown.
fn known_bytes(permit: &Permit) -> u64 {
    let pool = permit.pool.lock();
    let object = permit.id.and_then(|id| pool.object_of(id));
    let seats = object.and_then(|object| pool.seats_of(&object.query));
    seats.map_or(0, bytes_of)
}

impl Overload {
    /// Charges a write that has its seats, and whose size is therefore as well known as it can be.
    /// `None` if the request is free.
    #[must_use]
    pub fn charge_memory(
        self: &Arc<Self>,
        info: &RequestInfo,
        caller: Caller<'_>,
        permit: &Permit,
        now: Instant,
    ) -> Option<MemoryCharge> {
        let factor = match (info.group(), info.resource()) {
            // No watch cache keeps Events.
            ("" | "events.k8s.io", "events") => return None,
            ("", "secrets" | "configmaps") => STRINGS_FACTOR,
            // Each field of a schema is a large struct.
            ("apiextensions.k8s.io", _) => CUSTOM_FACTOR,
            (group, _) if is_built_in_group(group) => BUILT_IN_FACTOR,
            _ => CUSTOM_FACTOR,
        };
        let is_spared = !self.is_stored(info) || !self.may_hold(info, caller);
        if is_spared || self.memory.lock().apiservers.is_empty() {
            return None;
        }
        let body_bytes = caller.payload.body_bytes;
        let bytes = known_bytes(permit).max(body_bytes.unwrap_or(0).min(BODY_BYTES_MAX));
        let mut write = Write {
            client: self.hasher.hash_one(&caller.user.name),
            resource: qualified(info.resource(), info.group()).into(),
            cost: bytes * factor + VERSION_BYTES,
            is_change: info.verb() != Verb::Create,
        };
        let mut budget = self.memory.lock();
        // Seats do not tell small objects apart, and a patch does not carry its object.
        if info.verb() == Verb::Patch || body_bytes.is_none() {
            write.cost = write.cost.max(budget.usual_cost(&write));
        }
        let is_admitted = budget.try_admit(&write, now);
        let is_observed = budget.mode == Mode::Observe;
        let needs_ticks = budget.needs_ticks();
        drop(budget);
        if needs_ticks {
            // An idle policy ticks only once a second, and readings start after a tick.
            self.loaded.notify_waiters();
        }
        Some(MemoryCharge {
            overload: Arc::clone(self),
            user: Arc::clone(caller.user),
            write,
            factor,
            hidden_bytes: if caller.payload.is_partial { bytes } else { 0 },
            is_observed,
            is_sent: false,
            state: if is_admitted {
                State::Charged
            } else {
                State::Uncharged
            },
        })
    }
}

impl MemoryCharge {
    /// Whether it has found no room. It must then [wait](MemoryCharge::wait), or be let through.
    #[must_use]
    pub fn is_over_allowance(&self) -> bool {
        matches!(self.state, State::Uncharged)
    }

    /// Whether it must be forwarded in any case.
    #[must_use]
    pub fn is_observed(&self) -> bool {
        self.is_observed
    }

    /// Charges a write that is over the allowance, and is forwarded anyway.
    pub fn let_through(&mut self, now: Instant) {
        if self.is_observed {
            self.note_hold(now);
        }
        let mut budget = self.overload.memory.lock();
        budget.would_hold += u64::from(self.is_observed);
        budget.admit(&self.write, now);
        self.state = State::Charged;
    }

    fn note_hold(&self, now: Instant) {
        let mut budget = self.overload.memory.lock();
        let is_first = budget.clients.hold(self.write.client, &self.user, now);
        let mode = budget.mode.as_str();
        drop(budget);
        if is_first {
            tracing::warn!(
                cluster = &*self.overload.cluster,
                client = self.user.name.as_str(),
                resource = &*self.write.resource,
                mode,
                "writes could fill an apiserver's memory"
            );
        }
    }

    /// Waits for room. The write must hold no seats meanwhile.
    ///
    /// # Errors
    /// 429 with `Retry-After` when the queue is full, or the write has waited for `max_wait`.
    pub async fn wait(&mut self) -> Result<(), Refusal> {
        let now = clock::now();
        self.note_hold(now);
        let (ticket, turn) = self.overload.memory.lock().enqueue(self.write.clone(), now);
        self.state = State::Waiting { ticket, turn };
        // An idle policy ticks only once a second, and waiting writes start after a tick.
        self.overload.loaded.notify_waiters();
        let max_wait = self.overload.settings().max_wait;
        if let State::Waiting { turn, .. } = &mut self.state
            && let Ok(Ok(())) = tokio::time::timeout(max_wait, turn).await
        {
            self.state = State::Charged;
        }
        self.leave_queue();
        if self.is_over_allowance() {
            self.overload.memory.lock().rejected += 1;
            return Err(self.refusal());
        }
        Ok(())
    }

    /// The write may have got its turn just before, and is then charged.
    fn leave_queue(&mut self) {
        if let State::Waiting { ticket, turn } = &mut self.state {
            self.overload.memory.lock().leave(*ticket);
            self.state = turn
                .try_recv()
                .map_or(State::Uncharged, |()| State::Charged);
        }
    }

    /// The response for a write that gets no room.
    #[must_use]
    pub fn refusal(&self) -> Refusal {
        let policy = &self.overload.settings().name;
        let client = &self.user.name;
        let message = format!(
            "an apiserver is about to run out of memory, and OverloadPolicy {policy} holds back the creates and updates of {client:?}; it keeps the whole object of every recent change, so write less often, or write smaller objects"
        );
        write_refusal(policy, message, Some(RETRY_AFTER_SECONDS))
    }

    /// Runs the request. The estimate stays charged if this is cancelled, because an apiserver may
    /// store the write of a client that has left.
    pub async fn send<T>(&mut self, request: impl Future<Output = T>) -> T {
        self.is_sent = true;
        let result = request.await;
        self.is_sent = false;
        result
    }

    /// Notes that the response was `201 Created`, so that the write has left no old version.
    pub fn set_created(&mut self) {
        self.write.is_change = false;
    }

    /// Corrects the charge by the bytes of the response, which are 0 if the write changed nothing.
    pub fn record(mut self, bytes: u64, now: Instant) {
        let cost = bytes.max(self.hidden_bytes) * self.factor + VERSION_BYTES;
        self.settle((bytes > 0).then_some(cost), now);
    }

    /// `cost` is `None` if nothing was stored.
    fn settle(&mut self, cost: Option<u64>, now: Instant) {
        if let State::Charged = std::mem::replace(&mut self.state, State::Uncharged) {
            let stored = cost.map(|cost| Write {
                cost,
                ..self.write.clone()
            });
            let mut budget = self.overload.memory.lock();
            budget.settle(&self.write, stored.as_ref(), now);
        }
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.leave_queue();
        self.settle(self.is_sent.then_some(self.write.cost), clock::now());
    }
}
