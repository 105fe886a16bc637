//! A request's admission by the rules, which is held until its response has ended.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use http::Response;
use sluice_core::body::Body;
use sluice_ratelimit::Permit;

use super::initial_events::ListPermits;
use super::live::RuleState;
use super::volume::Charges;

/// What an admitted request holds. It lives in the response's body, and releases all when dropped.
#[derive(Debug, Default)]
pub struct Admission {
    /// The first ticket, which needs no allocation.
    first: Option<Ticket>,
    /// Further tickets. Most requests have none.
    more: Vec<Ticket>,
    /// The in-flight permits of a streaming list, which are released before the others.
    list: Option<ListPermits>,
    /// What it owes under limits in cost or bytes, until its response takes that over.
    pub(super) charges: Option<Box<Charges>>,
    /// The same under limits in stored bytes, until the write's result is known.
    pub(super) stored: Option<Box<Charges>>,
    decided_by: Option<Arc<RuleState>>,
    subset: Option<Arc<str>>,
    would_refuse: Vec<Arc<RuleState>>,
    would_wait: Option<Duration>,
    pub(super) is_exempt: bool,
    /// The names of the buckets that it draws from, until the audit event takes them.
    pub(super) buckets: String,
}

impl Admission {
    pub(super) fn new(is_streaming_list: bool) -> Self {
        Admission {
            list: is_streaming_list.then(ListPermits::default),
            ..Admission::default()
        }
    }

    /// Makes a streaming list release its in-flight permits once `response` has carried the initial
    /// events. Other responses are returned unchanged. Needs a tokio runtime.
    #[must_use]
    pub fn release_after_initial_events(&self, response: Response<Body>) -> Response<Body> {
        match &self.list {
            Some(permits) => permits.release_after(response),
            None => response,
        }
    }

    /// Charges `response` to the limits in cost or bytes as it is sent.
    #[must_use]
    pub fn meter(&mut self, response: Response<Body>, is_cached: bool) -> Response<Body> {
        match self.charges.take() {
            Some(charges) => charges.meter(response, is_cached),
            None => response,
        }
    }

    /// As [`Admission::meter`], for a replayed response of `bytes`.
    pub fn settle(&mut self, bytes: u64, now: Instant) {
        if let Some(charges) = self.charges.take() {
            charges.settle(bytes, now);
        }
    }

    /// Charges the `bytes` that a write has stored to the limits in stored bytes.
    pub fn charge_stored(&mut self, bytes: u64, now: Instant) {
        if let Some(stored) = self.stored.take() {
            stored.settle(bytes, now);
        }
    }

    /// Releases the in-flight permits of a streaming list at once, for a replay that has no response.
    pub fn release_list_permits(&mut self) {
        self.list = None;
    }

    /// The rule whose limits it was admitted by; `None` when no enforced rule matched.
    #[must_use]
    pub fn rule(&self) -> Option<&Arc<str>> {
        self.decided_by.as_deref().map(|rule| &rule.id)
    }

    /// Whether it must be served under any load: its rule has no limit, or it is a health check.
    #[must_use]
    pub fn is_exempt(&self) -> bool {
        self.is_exempt
    }

    /// The subset of its cluster's endpoints that it has to go to; `None` for any endpoint.
    #[must_use]
    pub fn subset(&self) -> Option<&str> {
        self.subset.as_deref()
    }

    /// The observing rules that would have refused it.
    pub fn would_refuse(&self) -> impl Iterator<Item = &Arc<str>> {
        self.would_refuse.iter().map(|rule| &rule.id)
    }

    /// How long observing rules would have made it wait for a token.
    #[must_use]
    pub fn would_wait(&self) -> Option<Duration> {
        self.would_wait
    }

    pub(super) fn observe_wait(&mut self, rule: &RuleState, delay: Duration) {
        rule.tally.waited.fetch_add(1, Ordering::Relaxed);
        self.would_wait = self.would_wait.max(Some(delay));
    }

    pub(super) fn add(&mut self, ticket: Ticket) {
        if let Some(list) = self.list.as_ref().filter(|_| !ticket.is_long_running) {
            list.add(ticket);
        } else if self.first.is_none() {
            self.first = Some(ticket);
        } else {
            self.more.push(ticket);
        }
    }

    pub(super) fn observe_refusal(&mut self, rule: &Arc<RuleState>) {
        rule.tally.would_refuse.fetch_add(1, Ordering::Relaxed);
        self.would_refuse.push(Arc::clone(rule));
    }

    /// If several rules apply, the first counts.
    pub(super) fn decide(&mut self, rule: &Arc<RuleState>) {
        self.decided_by.get_or_insert_with(|| Arc::clone(rule));
    }

    /// If several rules name a subset, the first counts.
    pub(super) fn route(&mut self, subset: Option<&Arc<str>>) {
        if self.subset.is_none() {
            self.subset = subset.map(Arc::clone);
        }
    }
}

/// One request running under one rule: counted, and holding the rule's permit.
#[derive(Debug)]
pub(super) struct Ticket {
    rule: Arc<RuleState>,
    is_long_running: bool,
    _permit: Permit,
}

impl Ticket {
    pub(super) fn new(rule: &Arc<RuleState>, is_long_running: bool, permit: Permit) -> Self {
        rule.tally.admitted.fetch_add(1, Ordering::Relaxed);
        Ticket::uncounted(rule, is_long_running, permit)
    }

    /// A second ticket of the same request and rule, which is not another admission.
    pub(super) fn uncounted(rule: &Arc<RuleState>, is_long_running: bool, permit: Permit) -> Self {
        let ticket = Ticket {
            rule: Arc::clone(rule),
            is_long_running,
            _permit: permit,
        };
        ticket.gauge().fetch_add(1, Ordering::Relaxed);
        ticket
    }

    fn gauge(&self) -> &std::sync::atomic::AtomicU64 {
        if self.is_long_running {
            &self.rule.tally.long_running
        } else {
            &self.rule.tally.in_flight
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.gauge().fetch_sub(1, Ordering::Relaxed);
    }
}
