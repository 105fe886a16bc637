//! Takes a request through the breakers and the limits of all its rules.
//!
//! A rejection undoes what earlier rules took: permits and reservations are dropped, and tokens are
//! refunded.

use std::sync::Arc;
use std::time::Instant;

use sluice_core::request::Verb;
use sluice_core::status::Refusal;
use sluice_ratelimit::{Debt, Decision, InFlight, Permit, Reason, Rejection, decide};

use super::walk::Walk;
use super::{Entry, FlowTable, Rule, RuleInput, Volume, key, volume_text};
use crate::breakers::Who;
use crate::matching::{Verbs, is_streaming_list};
use crate::rules::admission::{Admission, Ticket};
use crate::rules::spec::Mode;
use crate::rules::token::Token;
use crate::rules::turn::{Acquired, Pending, PermitSource, Turn, Waiting};
use crate::rules::volume::{Charge, Charges, Unit};
use crate::rules::{ClientRequest, refuse};

impl FlowTable {
    /// Admits or queues a request. The admission is held until its response has ended.
    ///
    /// # Errors
    /// The [`Refusal`] of the first breaker or rule that rejects it.
    pub fn enter_request(
        &self,
        request: &ClientRequest<'_>,
        now: Instant,
    ) -> Result<Entry, Refusal> {
        let input = RuleInput::new(request, &self.live, now);
        let mut entering = Entering {
            table: self,
            now,
            admission: Admission::new(is_streaming_list(request.info)),
            is_last_rule: false,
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
        let Some(turn) = entering.turn else {
            return Ok(Entry::Admitted(entering.admission));
        };
        let pending = Pending {
            turn,
            later: entering.later.into_iter(),
            tokens: entering.tokens,
        };
        Ok(Entry::Waiting(Waiting::new(pending, entering.admission)))
    }
}

/// What a request has taken so far. The lists stay empty unless several rules could apply.
struct Entering<'a> {
    table: &'a FlowTable,
    now: Instant,
    admission: Admission,
    is_last_rule: bool,
    tokens: Vec<Token>,
    /// The enforced rules with a `share`, whose limits must not count the request again.
    shares: Vec<(&'a Rule, Verbs)>,
    turn: Option<Turn>,
    /// The permits to take after the wait.
    later: Vec<PermitSource>,
}

impl<'a> Entering<'a> {
    fn pass_all(
        &mut self,
        request: &ClientRequest<'_>,
        input: &'a RuleInput<'a>,
    ) -> Result<(), Refusal> {
        let (table, now) = (self.table, self.now);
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
                self.shares.push((rule, verbs));
            }
            is_exempt &= rule.continues || rule.is_exempt();
        }
        self.admission.is_exempt = is_exempt && walk.is_decided();
        Ok(())
    }

    /// Returns false, here and below, if the rule only observes and would have rejected the request.
    fn pass(
        &mut self,
        rule: &Rule,
        input: &RuleInput<'_>,
        mut verbs: Verbs,
    ) -> Result<bool, Refusal> {
        if let Some(refuse) = rule.refuse {
            if rule.mode != Mode::Enforce {
                return Ok(false);
            }
            rule.state.count_refused_always();
            let message = rule.message.as_deref();
            return Err(refuse::always(&rule.state.id, refuse, message, input.noise));
        }
        let mut is_counted = false;
        for (earlier, counted) in &self.shares {
            if Arc::ptr_eq(&earlier.counts, &rule.counts) {
                (is_counted, verbs) = (true, verbs.without(*counted));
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
        Ok((is_counted || self.reserve_volumes(rule, &input)?)
            && self.take_permits(rule, &input, verbs)?)
    }

    /// Reserves the request's estimate under the rule's limits in cost and bytes.
    fn reserve_volumes(&mut self, rule: &Rule, input: &RuleInput<'_>) -> Result<bool, Refusal> {
        let (table, now, info) = (self.table, self.now, input.subject.info);
        for Volume { spec, unit, id } in rule.volumes_for(input) {
            let key = key(*id, &spec.key, spec.client_key, input);
            let bucket = table.live.debts.get(&key, input.at, Debt::default);
            if let Err(mut rejection) = bucket.check(spec.per_second, spec.burst, input.at) {
                if rule.mode != Mode::Enforce {
                    return Ok(false);
                }
                rule.state.count_refusal(rejection.reason);
                // Up to twice as long, so that the clients of one bucket do not return together.
                let jitter = (input.noise % 100) as f64 / 100.0;
                rejection.retry_after += rejection.retry_after.mul_f64(jitter);
                let limit = volume_text(spec, *unit);
                return Err(refuse::by_limit(&rule.state.id, &limit, &rejection));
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
        rule: &Rule,
        input: &RuleInput<'_>,
        verbs: Verbs,
    ) -> Result<bool, Refusal> {
        // The watch that follows a streaming list cannot be rejected once it has begun.
        let mut watch = None;
        if verbs.contains(Verb::List) && verbs.contains(Verb::Watch) {
            watch = self.permit(rule, &input.as_watch())?;
            if watch.is_none() {
                return Ok(false);
            }
        }
        if let Some(source) = self.queued_limit(rule, input) {
            self.join(source, rule, input)?;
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

    /// The rule's `inFlight` limit, if it has a queue or the request is in an earlier one.
    fn queued_limit(&self, rule: &Rule, input: &RuleInput<'_>) -> Option<PermitSource> {
        let limit = rule.in_flight.as_ref()?;
        let may_wait = rule.mode == Mode::Enforce
            && !input.is_long_running
            && (limit.spec.queue.is_some() || self.turn.is_some());
        let counts = &self.table.live.in_flight;
        may_wait.then(|| PermitSource {
            rule: Arc::clone(&rule.state),
            count: limit.entry(&limit.spec.key, counts, input, InFlight::default),
            max: limit.spec.max,
            queue: limit.spec.queue,
            text: Arc::clone(&rule.in_flight_text),
        })
    }

    fn join(
        &mut self,
        source: PermitSource,
        rule: &Rule,
        input: &RuleInput<'_>,
    ) -> Result<(), Refusal> {
        let refuse = |rejection| rule.refuse(input, &rejection);
        if self.turn.is_some() {
            self.later.push(source);
            return self.take_token(rule, input).map_err(refuse);
        }
        let table = self.table;
        let take_token = || self.take_token(rule, input).map_err(refuse);
        match source.acquire(&table.live, input.at, take_token)? {
            Acquired::Now(ticket) => self.admission.add(ticket),
            Acquired::Queued(turn) => self.turn = Some(turn),
        }
        Ok(())
    }

    /// A permit; `None` if the rule only observes and would have rejected the request.
    fn permit(&mut self, rule: &Rule, input: &RuleInput<'_>) -> Result<Option<Permit>, Refusal> {
        let limit = match input.is_long_running {
            true => &rule.long_running,
            false => &rule.in_flight,
        };
        let counts = &self.table.live.in_flight;
        let count = limit.as_ref().map(|limit| {
            let count = limit.entry(&limit.spec.key, counts, input, InFlight::default);
            (count, limit.spec.max)
        });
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

    fn take_token(&mut self, rule: &Rule, input: &RuleInput<'_>) -> Result<(), Rejection> {
        let Some(rate) = rule.rate.as_ref().filter(|_| input.takes_token) else {
            return Ok(());
        };
        let token = rate.take(&self.table.live, input)?;
        // An observing rule counts as it would if it were enforced, when no later rule would apply.
        let is_refundable = rule.mode == Mode::Enforce || rule.continues;
        if is_refundable && (!self.is_last_rule || self.turn.is_some()) {
            self.tokens.push(token);
        }
        Ok(())
    }
}
