//! What [`FlowTable::enter`] would do with a request, without taking a token or counting anything.
//!
//! A test checks that the two agree.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sluice_core::identity::UserInfo;
use sluice_core::request::{RequestInfo, Verb};
use sluice_ratelimit::{Bucket, InFlight};

use super::walk::Walk;
use super::{FlowTable, Limit, Rule, RuleInput, Volume, key};
use crate::breakers::{ManualBreaker, Who};
use crate::matching::Verbs;
use crate::rules::live::LiveState;
use crate::rules::spec::{InFlightSpec, Mode, RateSpec};
use crate::rules::{ClientRequest, global};

/// The breakers and rules that apply to one request.
#[derive(Clone, Debug)]
pub struct FlowExplanation {
    /// Those that are open or ramping.
    pub breakers: Vec<ManualBreaker>,
    /// In evaluation order, up to the one that decides, and then the bans of other objects.
    pub rules: Vec<MatchedRule>,
}

/// A rule that matches the request, and the state of its limits for this caller.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MatchedRule {
    /// The rule's ID.
    pub rule: String,
    /// `enforce` or `observe`.
    pub mode: String,
    /// Whether `mode` is `enforce`. Not part of the JSON.
    #[serde(skip)]
    pub is_enforced: bool,
    /// Whether later rules apply as well.
    #[serde(default)]
    pub continues: bool,
    /// What it would do now if it were enforced.
    pub outcome: RuleOutcome,
    /// Its token bucket.
    pub rate: Option<RateState>,
    /// Its limits in cost, bytes and stored bytes.
    pub volumes: Vec<VolumeState>,
    /// The concurrency limits that the request needs a permit of.
    pub concurrency: Vec<ConcurrencyState>,
    /// The subsets of endpoints that it sends requests to.
    pub send_to: Vec<String>,
}

/// What a rule does with a request, mildest first.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum RuleOutcome {
    /// It has no limits.
    Exempt,
    /// The request is within its limits.
    Admit,
    /// The request waits for a token or a permit.
    Queue,
    /// The request is rejected.
    Reject,
}

/// A token bucket.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RateState {
    /// The configured rate, as text.
    pub limit: String,
    /// Tokens left.
    pub tokens: u64,
    /// Tokens in a full bucket.
    pub burst: u32,
    /// How long the request would wait for its token.
    #[serde(rename = "delaySeconds", skip_serializing_if = "Option::is_none")]
    pub delay_seconds: Option<f64>,
}

/// A limit in cost or bytes.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct VolumeState {
    /// The configured limit, as text.
    pub limit: String,
    /// Units or bytes owed.
    pub owed: u64,
    /// Requests are rejected while more than this is owed.
    pub burst: u64,
}

/// A concurrency limit.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ConcurrencyState {
    /// The configured limit, as text.
    pub limit: String,
    /// Permits in use.
    pub used: u32,
    /// All permits.
    pub max: u32,
    /// Requests in its queue.
    pub waiting: u32,
}

impl FlowTable {
    /// The breakers and rules that would apply to a request now. Changes nothing.
    #[must_use]
    pub fn explain(
        &self,
        info: &RequestInfo,
        user: &UserInfo,
        user_agent: Option<&str>,
        source: Option<IpAddr>,
        now: Instant,
    ) -> FlowExplanation {
        let request = ClientRequest {
            user_agent,
            source,
            ..ClientRequest::new(info, user)
        };
        let input = RuleInput::new(&request, &self.live, now);
        let rules: Vec<_> = Walk::new(self, &input.subject, false)
            .map(|(rule, verbs)| rule.inspect(&self.live, &input.under(verbs), verbs))
            .collect();
        let ids: Vec<&str> = rules.iter().map(|it| it.rule.as_str()).collect();
        let who = Who::new(&self.cluster, &input.subject, None);
        let breakers = self.live.breakers();
        FlowExplanation {
            breakers: breakers.concerning(&who, &ids, now),
            rules,
        }
    }
}

impl Rule {
    fn inspect(&self, live: &LiveState, input: &RuleInput<'_>, verbs: Verbs) -> MatchedRule {
        let rate = self.rate.as_ref();
        let rate = rate.map(|limit| limit.inspect(live, input, self.wait_for(input)));
        let volumes: Vec<_> = self
            .volumes_for(input)
            .map(|it| it.inspect(input))
            .collect();
        let mut concurrency = Vec::new();
        let mut outcome = match &rate {
            _ if self.refuse.is_some() => RuleOutcome::Reject,
            _ if self.is_exempt() => RuleOutcome::Exempt,
            _ if volumes.iter().any(|it| it.owed > it.burst) => RuleOutcome::Reject,
            Some(rate) if rate.delay_seconds.is_some() => RuleOutcome::Queue,
            Some(rate) if rate.tokens == 0 => RuleOutcome::Reject,
            _ => RuleOutcome::Admit,
        };
        let as_watch = input.as_watch();
        let is_streaming_list = verbs.contains(Verb::List) && verbs.contains(Verb::Watch);
        for input in std::iter::once(input).chain(is_streaming_list.then_some(&as_watch)) {
            let Some(limit) = self.concurrency_for(input) else {
                continue;
            };
            let state = limit.inspect(input);
            if state.used >= state.max {
                let queue = limit.spec.queue.filter(|_| !input.is_long_running);
                outcome = outcome.max(match queue {
                    Some(queue) if state.max > 0 && state.waiting < queue.max => RuleOutcome::Queue,
                    _ => RuleOutcome::Reject,
                });
            }
            concurrency.push(state);
        }
        MatchedRule {
            rule: self.state.id.to_string(),
            mode: self.mode.as_str().to_owned(),
            is_enforced: self.mode == Mode::Enforce,
            continues: self.continues,
            outcome,
            rate,
            volumes,
            concurrency,
            send_to: self.send_to.subsets().map(str::to_owned).collect(),
        }
    }
}

impl Volume {
    fn inspect(&self, input: &RuleInput<'_>) -> VolumeState {
        let key = key(self.id, &self.spec.key, input);
        let debt = input.counters.debts.peek(&key);
        let debt = debt.map(|debt| debt.owed(input.at)).unwrap_or_default();
        let owed = debt.as_micros() * u128::from(self.spec.per_second.get()) / 1_000_000;
        VolumeState {
            limit: self.text.to_string(),
            owed: u64::try_from(owed).unwrap_or(u64::MAX),
            burst: self.spec.burst,
        }
    }
}

impl Limit<RateSpec, Bucket> {
    fn inspect(&self, live: &LiveState, input: &RuleInput<'_>, wait: Duration) -> RateState {
        let quota = &self.spec.quota;
        let key = key(self.id, &self.spec.key, input);
        let burst = quota.burst().get();
        let mut delay = Duration::ZERO;
        let tokens = if self.spec.is_global {
            let name = global::name(&key, input.is_essential);
            live.global.available(name, quota, input.at)
        } else if let Some(bucket) = input.counters.buckets.peek(&key) {
            delay = bucket.due_in(input.at);
            bucket.available(input.at)
        } else {
            burst.into()
        };
        RateState {
            limit: self.text.to_string(),
            delay_seconds: (!delay.is_zero() && delay <= wait).then_some(delay.as_secs_f64()),
            // A bucket learns of a lowered burst only at its next request.
            tokens: tokens.min(burst.into()),
            burst,
        }
    }
}

impl Limit<InFlightSpec, InFlight> {
    fn inspect(&self, input: &RuleInput<'_>) -> ConcurrencyState {
        let key = key(self.id, &self.spec.key, input);
        let count = input.counters.in_flight.peek(&key);
        ConcurrencyState {
            limit: self.text.to_string(),
            used: count.as_ref().map_or(0, |it| it.held()),
            max: self.spec.max,
            waiting: count.as_ref().map_or(0, |it| it.waiting()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use http::{HeaderMap, Method};
    use sluice_ratelimit::Quota;

    use sluice_core::runtime::clock;

    use super::*;
    use crate::rules::{Entry, KeyField, QueueSpec, RateRule};

    fn rules() -> Vec<RateRule> {
        let rule = |id: &str, verb: &str| {
            let mut rule = RateRule::new(id);
            rule.matches.verbs = vec![verb.to_owned()];
            rule
        };
        let rate = |burst, is_global| RateSpec {
            quota: Quota::per_second(NonZeroU32::MIN, NonZeroU32::new(burst).unwrap()).unwrap(),
            is_global,
            wait: Duration::ZERO,
            key: vec![KeyField::User],
        };
        let two = |queue| InFlightSpec {
            max: 2,
            key: vec![KeyField::User],
            queue,
        };
        let wait = Duration::from_secs(1);
        let mut rules = [
            rule("trial", "*"),
            rule("lists", "list"),
            rule("watches", "watch"),
            rule("gets", "get"),
            rule("rest", "*"),
        ];
        rules[0].mode = Mode::Observe;
        rules[0].rate = Some(rate(1, false));
        rules[1].rate = Some(rate(3, false));
        rules[2].long_running = Some(two(None));
        rules[3].in_flight = Some(two(Some(QueueSpec { max: 1, wait })));
        rules[4].rate = Some(rate(2, true));
        rules.into()
    }

    #[test]
    fn it_predicts_every_decision_and_changes_nothing() {
        let mut now = clock::now();
        let live = LiveState::new(now, 7);
        let table = FlowTable::new(&rules(), "c", &live).unwrap();
        let requests = [
            (Method::GET, "/api/v1/pods", "trial lists"),
            (Method::GET, "/api/v1/pods?watch=1", "trial watches"),
            (Method::GET, "/api/v1/nodes/a", "trial gets"),
            (Method::DELETE, "/api/v1/nodes/a", "trial rest"),
            (
                Method::GET,
                "/api/v1/pods?watch=1&sendInitialEvents=true",
                "trial lists watches",
            ),
        ];
        let mut held = Vec::new();
        let mut seen = Vec::new();
        for round in 0..40 {
            now += Duration::from_millis(130);
            let user = UserInfo {
                name: format!("user{}", round % 2),
                ..UserInfo::default()
            };
            for (method, uri, expected) in &requests {
                let info = RequestInfo::parse(method, &uri.parse().unwrap(), &HeaderMap::new());
                let info = info.unwrap();
                let before = (live.keys_len(), live.counts());
                let rules = table.explain(&info, &user, None, None, now).rules;
                assert_eq!((live.keys_len(), live.counts()), before);
                let ids: Vec<_> = rules.iter().map(|it| it.rule.as_str()).collect();
                assert_eq!(ids.join(" "), *expected);
                let predicted = rules.iter().skip(1).map(|it| it.outcome).max().unwrap();
                let entry = table.enter(&ClientRequest::new(&info, &user), now);
                let actual = match &entry {
                    Ok(Entry::Admitted(_)) => RuleOutcome::Admit,
                    Ok(Entry::Waiting(_)) => RuleOutcome::Queue,
                    Err(_) => RuleOutcome::Reject,
                };
                assert_eq!(predicted, actual, "round {round}: {method} {uri}");
                held.push(entry);
                seen.push(actual);
            }
        }
        seen.sort();
        seen.dedup();
        assert_eq!(seen.len(), 3, "{seen:?}");
    }
}
