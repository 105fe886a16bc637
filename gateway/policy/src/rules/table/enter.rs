//! Takes a request through the breakers and the limits of all its rules.
//!
//! A rejection undoes what earlier rules took: permits and reservations are dropped, and tokens are
//! refunded. A request that a rule could delay takes all its tokens first, and its permits only once
//! the last token is due.

use std::sync::Arc;
use std::time::{Duration, Instant};

use sluice_core::request::Verb;
use sluice_ratelimit::{Debt, Decision, Permit, Reason, Rejection, decide};

use super::walk::Walk;
use super::{Concurrency, Entry, FlowTable, Rule, RuleInput, Volume, key};
use crate::breakers::Who;
use crate::matching::{Verbs, is_streaming_list};
use crate::rules::admission::{Admission, Ticket};
use crate::rules::refuse::{BucketLabel, Rejected};
use crate::rules::spec::Mode;
use crate::rules::token::Token;
use crate::rules::turn::{Acquired, PermitSource, Turn};
use crate::rules::volume::{Charge, Charges, Unit};
use crate::rules::waiting::{Claim, Pending, Wait};
use crate::rules::{ClientRequest, is_exempt_health_check};

impl FlowTable {
    /// Admits or queues a request. The admission is held until its response has ended.
    ///
    /// # Errors
    /// The rejection by the first breaker or rule that rejects it.
    pub fn enter(&self, request: &ClientRequest<'_>, now: Instant) -> Result<Entry, Rejected> {
        let input = RuleInput::new(request, &self.live, now);
        let rules = || Walk::new(self, &input.subject, request.is_unverified);
        let mut entering = Entering {
            table: self,
            now,
            admission: Admission::new(is_streaming_list(request.info)),
            is_last_rule: false,
            can_delay: self.can_delay && rules().any(|(rule, _)| rule.can_delay()),
            delay: None,
            tokens: Vec::new(),
            shares: Vec::new(),
            turn: None,
            later: Vec::new(),
        };
        if let Err(refusal) = entering.pass_all(request, &input) {
            for token in entering.tokens {
                token.refund(&self.live);
            }
            return Err(refusal);
        }
        if entering.turn.is_none() && !entering.can_delay {
            return Ok(Entry::Admitted(entering.admission));
        }
        entering.finish(&input)
    }
}

/// What a request has taken so far. The lists stay empty unless several rules could apply, or it
/// could wait.
struct Entering<'a> {
    table: &'a FlowTable,
    now: Instant,
    admission: Admission,
    is_last_rule: bool,
    can_delay: bool,
    /// The delay of the token that is due last.
    delay: Option<TokenDelay<'a>>,
    tokens: Vec<Token>,
    /// The enforced rules with a `share`, whose limits must not count the request again.
    shares: Vec<CountedShare<'a>>,
    turn: Option<Turn>,
    /// The permits to take after the wait.
    later: Vec<Claim>,
}

/// The time until the token of a rule is due.
struct TokenDelay<'a> {
    delay: Duration,
    rule: &'a Rule,
    label: BucketLabel,
}

/// A rule with a `share`, and the verbs under which it has counted the request.
struct CountedShare<'a> {
    rule: &'a Rule,
    verbs: Verbs,
}

impl<'a> Entering<'a> {
    fn pass_all(
        &mut self,
        request: &ClientRequest<'_>,
        input: &'a RuleInput<'a>,
    ) -> Result<(), Rejected> {
        let table = self.table;
        let now = self.now;
        let breakers = table.live.breakers();
        let any_open = breakers.any_open();
        let who = Who::new(&table.cluster, &input.subject, request.impersonator);
        if any_open {
            breakers.admit(&who, now, input.noise)?;
        }
        let mut walk = Walk::new(table, &input.subject, request.is_unverified);
        let mut is_exempt = true;
        while let Some((rule, verbs)) = walk.next() {
            if any_open {
                let admitted = breakers.admit_rule(&rule.state.id, &who, now, input.noise);
                admitted.inspect_err(|_| rule.state.count_refusal(Reason::BreakerOpen))?;
            }
            self.is_last_rule = walk.is_over();
            if !self.pass(rule, input, verbs)? {
                self.admission.observe_refusal(&rule.state);
            }
            if rule.mode != Mode::Enforce {
                continue;
            }
            self.admission.route(rule.send_to.draw(input.noise));
            if rule.has_limit() || rule.is_exempt() {
                self.admission.decide(&rule.state);
            }
            if rule.counts.is_share && !self.is_last_rule {
                self.shares.push(CountedShare { rule, verbs });
            }
            is_exempt &= rule.continues || rule.is_exempt();
        }
        self.admission.is_exempt =
            (is_exempt && walk.is_decided()) || is_exempt_health_check(request.info);
        Ok(())
    }

    /// Starts the request's wait, or else takes the permits that were put off for one.
    fn finish(self, input: &RuleInput<'_>) -> Result<Entry, Rejected> {
        let mut pending = Pending {
            live: Arc::clone(&self.table.live),
            admission: self.admission,
            later: self.later.into_iter(),
            tokens: self.tokens,
        };
        if let Some(turn) = self.turn {
            return Ok(pending.wait_for(Wait::Permit(turn)));
        }
        let Some(TokenDelay { delay, rule, label }) = self.delay else {
            return pending.advance(self.now);
        };
        let Some(waiter) = input.counters.start_wait(&rule.state) else {
            pending.refund();
            return Err(label.cannot_wait(&rule.state));
        };
        // Others reserve behind it, so a later refund would make two requests due together.
        pending.tokens.clear();
        let due = self.now + delay;
        Ok(pending.wait_for(Wait::Token { due, waiter, label }))
    }

    /// Returns false, here and below, if the rule only observes and would have rejected the request.
    fn pass(
        &mut self,
        rule: &'a Rule,
        input: &RuleInput<'_>,
        mut verbs: Verbs,
    ) -> Result<bool, Rejected> {
        if rule.refuse.is_some() {
            rule.check_ban(input)?;
            return Ok(false);
        }
        let mut is_counted = false;
        for earlier in &self.shares {
            if Arc::ptr_eq(&earlier.rule.counts, &rule.counts) {
                is_counted = true;
                verbs = verbs.without(earlier.verbs);
            }
        }
        let mut input = input.under(verbs);
        input.takes_token = !is_counted;
        // Only the two verbs of a streaming list need a permit each.
        if is_counted && !verbs.contains(Verb::List) && !verbs.contains(Verb::Watch) {
            let ticket = Ticket::new(&rule.state, input.is_long_running, Permit::unlimited());
            self.admission.add(ticket);
            return Ok(true);
        }
        let has_passed = (is_counted || self.reserve_volumes(rule, &input)?)
            && self.take_permits(rule, &input, verbs)?;
        if has_passed {
            rule.list_buckets(&mut self.admission.buckets, &input);
            if verbs.contains(Verb::List) && verbs.contains(Verb::Watch) {
                rule.list_buckets(&mut self.admission.buckets, &input.as_watch());
            }
        }
        Ok(has_passed)
    }

    /// Reserves the request's estimate under the rule's limits in cost and bytes.
    fn reserve_volumes(&mut self, rule: &Rule, input: &RuleInput<'_>) -> Result<bool, Rejected> {
        let table = self.table;
        let now = self.now;
        let info = input.subject.info;
        for Volume {
            spec,
            unit,
            id,
            text,
        } in rule.volumes_for(input)
        {
            let key = key(*id, &spec.key, input);
            let bucket = input.counters.debts.get(&key, input.at, Debt::default);
            if let Err(mut rejection) = bucket.check(spec.per_second, spec.burst, input.at) {
                if rule.mode != Mode::Enforce {
                    return Ok(false);
                }
                // Up to twice as long, so that the clients of one bucket do not return together.
                let jitter = (input.noise % 100) as f64 / 100.0;
                rejection.retry_after += rejection.retry_after.mul_f64(jitter);
                let label = rule.label(text, &spec.key, input);
                return Err(label.reject(&rule.state, &rejection));
            }
            let charges = match unit {
                Unit::Cost | Unit::Bytes => &mut self.admission.charges,
                Unit::StoredBytes => &mut self.admission.stored,
            };
            let charges = charges.get_or_insert_with(|| {
                Box::new(Charges {
                    epoch: table.live.epoch,
                    list: table.live.costs().estimate(&table.cluster, info, now),
                    is_watch: info.is_watch(),
                    all: Vec::new(),
                })
            });
            let charge = Charge::reserve(bucket, spec, *unit, charges.list.as_ref(), input.at);
            charges.all.push(charge);
        }
        Ok(true)
    }

    /// Applies the rule's rate and concurrency limits.
    fn take_permits(
        &mut self,
        rule: &'a Rule,
        input: &RuleInput<'_>,
        verbs: Verbs,
    ) -> Result<bool, Rejected> {
        let has_watch = verbs.contains(Verb::List) && verbs.contains(Verb::Watch);
        if self.can_delay && rule.mode == Mode::Enforce {
            if has_watch {
                self.later.push(rule.claim(&input.as_watch(), true));
            }
            return self.put_off(rule, input).map(|()| true);
        }
        // The watch that follows a streaming list cannot be rejected once it has begun.
        let mut watch = None;
        if has_watch {
            watch = self.permit(rule, &input.as_watch())?;
            if watch.is_none() {
                return Ok(false);
            }
        }
        let may_queue = rule.mode == Mode::Enforce && !input.is_long_running;
        let limit = rule.in_flight.as_ref().filter(|_| may_queue);
        // A request that is queued already takes later permits only after its wait. Otherwise one
        // client's queue would use up a limit for all, and two requests could wait for each other.
        if limit.is_some() && self.turn.is_some() {
            self.put_off(rule, input)?;
        } else if let Some(limit) = limit.filter(|limit| limit.spec.queue.is_some()) {
            let table = self.table;
            let refuse = |rejection| rule.refuse(input, &rejection);
            let take_token = || self.take_token(rule, input).map_err(refuse);
            let source = rule.permit_source(limit, input);
            match source.acquire(&table.live, input.at, take_token)? {
                Acquired::Now(permit) => {
                    self.admission.add(Ticket::new(&rule.state, false, permit))
                }
                Acquired::Queued(turn) => self.turn = Some(turn),
            }
        } else if let Some(permit) = self.permit(rule, input)? {
            let ticket = Ticket::new(&rule.state, input.is_long_running, permit);
            self.admission.add(ticket);
        } else {
            return Ok(false);
        }
        if let Some(permit) = watch {
            self.admission
                .add(Ticket::uncounted(&rule.state, true, permit));
        }
        Ok(true)
    }

    /// Takes the rule's token now, and its permit after the wait.
    fn put_off(&mut self, rule: &'a Rule, input: &RuleInput<'_>) -> Result<(), Rejected> {
        self.later.push(rule.claim(input, false));
        self.take_token(rule, input)
            .map_err(|rejection| rule.refuse(input, &rejection))
    }

    /// A permit; `None` if the rule only observes and would have rejected the request.
    fn permit(
        &mut self,
        rule: &'a Rule,
        input: &RuleInput<'_>,
    ) -> Result<Option<Permit>, Rejected> {
        let limit = rule.concurrency_for(input);
        let count = limit.map(|limit| (limit.count(input), limit.spec.max));
        let in_flight = count.as_ref().map(|(count, max)| (count, *max));
        let take_token = || self.take_token(rule, input);
        match decide(in_flight, take_token, input.at, input.noise) {
            Decision::Admit(permit) => Ok(Some(permit)),
            Decision::Reject(rejection) if rule.mode == Mode::Enforce => {
                Err(rule.refuse(input, &rejection))
            }
            Decision::Reject(_) => Ok(None),
        }
    }

    fn take_token(&mut self, rule: &'a Rule, input: &RuleInput<'_>) -> Result<(), Rejection> {
        let Some(rate) = rule.rate.as_ref().filter(|_| input.takes_token) else {
            return Ok(());
        };
        let (token, delay) = rate.take(&self.table.live, input, rule.wait_for(input))?;
        if !delay.is_zero() {
            if rule.mode != Mode::Enforce {
                self.admission.observe_wait(&rule.state, delay);
            } else if self
                .delay
                .as_ref()
                .is_none_or(|longest| longest.delay < delay)
            {
                let label = rule.label(&rate.text, &rate.spec.key, input);
                self.delay = Some(TokenDelay { delay, rule, label });
            }
        }
        // An observing rule counts as it would if it were enforced, when no later rule would apply.
        let is_refundable = rule.mode == Mode::Enforce || rule.continues;
        // The token is remembered only if a later rule or a wait can still reject the request, so
        // the common case allocates nothing.
        if is_refundable && (!self.is_last_rule || self.turn.is_some() || self.can_delay) {
            self.tokens.push(token);
        }
        Ok(())
    }
}

impl Rule {
    fn permit_source(&self, limit: &Concurrency, input: &RuleInput<'_>) -> PermitSource {
        PermitSource {
            rule: Arc::clone(&self.state),
            counters: Arc::clone(input.counters),
            count: limit.count(input),
            max: limit.spec.max,
            queue: limit.spec.queue.filter(|_| !input.is_long_running),
            label: self.label(&limit.text, &limit.spec.key, input),
        }
    }

    fn claim(&self, input: &RuleInput<'_>, is_second: bool) -> Claim {
        let limit = self.concurrency_for(input);
        Claim {
            rule: Arc::clone(&self.state),
            source: limit.map(|limit| self.permit_source(limit, input)),
            is_long_running: input.is_long_running,
            is_second,
        }
    }
}
