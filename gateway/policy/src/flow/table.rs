//! One cluster's rules, compiled: immutable, swapped whole, judged without allocation.
//!
//! Long-running requests (watches, logs, tunnels) take from the rate of the rule they match when
//! they start, but never hold one of its in-flight permits: a handful of informers would keep
//! everybody else out for hours. They have a gauge, and where the rule says so a limit, of their
//! own. A streaming list is the exception: it also holds an in-flight permit of the rule that it
//! matches as a list, until its initial events are sent.

pub(super) mod explain;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Instant;

use serde::Serialize;
use sluice_core::identity::UserInfo;
use sluice_core::request::{RequestInfo, Verb};
use sluice_core::status::Refusal;
use sluice_ratelimit::{
    Bucket, Decision, Idle, InFlight, Joined, Key, Keyed, Moment, Permit, Reason, Rejection,
    RuleId, decide,
};
use tokio::sync::oneshot;

use super::admission::{Admission, Ticket};
use super::breakers::Who;
use super::global;
use super::live::{LiveState, RuleCounts, RuleState};
use super::matcher::{Matcher, Subject};
use super::refuse;
use super::shares::Shares;
use super::spec::{
    FlowSpec, InFlightSpec, KeyField, Mode, QueueSpec, RateSpec, Refuse, RuleSpec, SpecFault,
};
use super::turn::{Turn, Waiting};
use super::verbs::{Verbs, is_streaming_list};

/// The rules of one cluster, over the live state of the process.
#[derive(Debug)]
pub struct FlowTable {
    cluster: Arc<str>,
    live: Arc<LiveState>,
    rules: Box<[Rule]>,
}

#[derive(Debug)]
struct Rule {
    state: Arc<RuleState>,
    matcher: Matcher,
    mode: Mode,
    refuse: Option<Refuse>,
    /// Whose numbers its limits are counted under; held, so that they are not swept.
    counts: Arc<RuleState>,
    rate: Option<Limit<RateSpec, Bucket>>,
    in_flight: Option<Limit<InFlightSpec, InFlight>>,
    long_running: Option<Limit<InFlightSpec, InFlight>>,
    send_to: Shares,
}

/// A limit, and where it is counted.
#[derive(Debug)]
struct Limit<S, V> {
    spec: S,
    id: RuleId,
    /// The one entry of a limit without key fields; it stays in its map while it is held here.
    only: Option<Arc<V>>,
}

impl<S, V: Idle> Limit<S, V> {
    fn new(
        spec: &S,
        fields: fn(&S) -> &[KeyField],
        id: RuleId,
        map: &Keyed<V>,
        make: impl FnOnce(&S) -> V,
    ) -> Self
    where
        S: Clone,
    {
        let one = || map.get(&Key::new(id), Moment::ZERO, || make(spec));
        Limit {
            only: fields(spec).is_empty().then(one),
            spec: spec.clone(),
            id,
        }
    }

    fn entry(
        &self,
        fields: &[KeyField],
        map: &Keyed<V>,
        asked: &Asked<'_>,
        make: impl FnOnce() -> V,
    ) -> Arc<V> {
        match &self.only {
            Some(only) => Arc::clone(only),
            None => map.get(&key(self.id, fields, asked), asked.at, make),
        }
    }
}

impl Limit<RateSpec, Bucket> {
    fn of_rate(spec: &RateSpec, counts: &RuleState, live: &LiveState) -> Self {
        if spec.is_global {
            return Limit {
                spec: spec.clone(),
                id: global::rule(&counts.cluster, &counts.id),
                only: None,
            };
        }
        let make = |it: &RateSpec| Bucket::new(&it.quota);
        Limit::new(spec, |it| &it.key, counts.short_id(), &live.buckets, make)
    }

    /// Takes one admission out.
    fn check(&self, live: &LiveState, asked: &Asked<'_>) -> Result<(), Rejection> {
        let RateSpec {
            quota,
            is_global,
            key: fields,
        } = &self.spec;
        if *is_global {
            let name = global::name(&key(self.id, fields, asked));
            return live.global.check(name, quota, asked.at, asked.noise);
        }
        let bucket = self.entry(fields, &live.buckets, asked, || Bucket::new(quota));
        bucket.check(quota, asked.at, asked.noise)
    }
}

/// What came of asking.
#[derive(Debug)]
pub enum Entry {
    /// It may go on.
    Admitted(Admission),
    /// It may when its turn comes.
    Waiting(Waiting),
}

impl Entry {
    /// Whether a rule lets it in without a limit.
    #[must_use]
    pub fn is_exempt(&self) -> bool {
        match self {
            Entry::Admitted(admission) => admission.is_exempt(),
            Entry::Waiting(_) => false,
        }
    }
}

/// What is asked, by whom and when.
#[derive(Clone, Copy)]
struct Asked<'a> {
    subject: Subject<'a>,
    /// The verb in the keys of limits.
    verb: &'a str,
    is_long_running: bool,
    /// False if the request has already taken its token from the same bucket.
    takes_token: bool,
    at: Moment,
    noise: u64,
}

impl Asked<'_> {
    /// The request as seen by a rule that matches it under `verbs`.
    fn under(&self, verbs: Verbs) -> Self {
        let counted_as = [Verb::List, Verb::Create]
            .into_iter()
            .find(|verb| verbs.contains(*verb));
        Asked {
            verb: counted_as.map_or(self.verb, |verb| verb.as_str()),
            is_long_running: self.is_long_running && counted_as != Some(Verb::List),
            ..*self
        }
    }
}

impl FlowTable {
    /// Compiles the rules that are for `cluster`. Rules that are off are left out.
    ///
    /// # Errors
    /// The first rule that cannot be read, admits nothing, or has the id of another.
    pub fn compile(
        spec: &FlowSpec,
        cluster: &str,
        live: &Arc<LiveState>,
    ) -> Result<Self, SpecFault> {
        let cluster: Arc<str> = cluster.into();
        let mut seen = HashSet::new();
        let mut rules = Vec::new();
        for rule in &spec.rules {
            let matcher = Matcher::compile(rule)?;
            if !seen.insert(&rule.id) {
                return Err(SpecFault {
                    rule: rule.id.clone(),
                    field: "name".to_owned(),
                    fault: "another rule has the same name: rename one".to_owned(),
                });
            }
            let is_here = rule.cluster.as_deref().is_none_or(|it| it == &*cluster);
            if is_here && rule.mode != Mode::Off {
                let state = live.rule(&cluster, &rule.id);
                let counts = match &rule.share {
                    Some(share) => live.share(&cluster, share),
                    None => Arc::clone(&state),
                };
                rules.push(lower(rule, matcher, (state, counts), live));
            }
        }
        Ok(FlowTable {
            cluster,
            live: Arc::clone(live),
            rules: rules.into(),
        })
    }

    /// Whether a request may go on. The admission is held until its answer has ended.
    ///
    /// # Errors
    /// The [`Refusal`] of the breaker or limit that is against it.
    pub fn admit(
        &self,
        info: &RequestInfo,
        user: &UserInfo,
        user_agent: Option<&str>,
        now: Instant,
    ) -> Result<Admission, Refusal> {
        match self.enter(info, user, None, user_agent, now)? {
            Entry::Admitted(admission) => Ok(admission),
            Entry::Waiting(waiting) => Err(waiting.give_up(now)),
        }
    }

    /// As [`FlowTable::admit`], but where the rule has a line, it is waited in; of a request made as
    /// `user` by an impersonator. Rules look at the user, as a kube-apiserver's own limits do; a client's breaker stops either, since whom
    /// somebody acts as is theirs to choose.
    ///
    /// # Errors
    /// As [`FlowTable::admit`].
    pub fn enter(
        &self,
        info: &RequestInfo,
        user: &UserInfo,
        impersonator: Option<&UserInfo>,
        user_agent: Option<&str>,
        now: Instant,
    ) -> Result<Entry, Refusal> {
        let at = self.live.moment(now);
        let asked = Asked {
            subject: Subject::new(info, user, user_agent),
            verb: info.verb_name(),
            takes_token: true,
            // Not by its headers: those of an upgrade are easily added to a list.
            is_long_running: info.is_long_running(),
            at,
            noise: self.live.noise(at),
        };
        let breakers = self.live.breakers();
        let any_open = breakers.any_open();
        if any_open {
            let who = Who { user, impersonator };
            breakers.admit(&self.cluster, info, who, now, asked.noise)?;
        }
        let mut admission = Admission::new(is_streaming_list(info));
        let mut undecided = asked.subject.verbs;
        let mut decided_by: Option<&Rule> = None;
        let mut is_exempt = true;
        let mut queued = None;
        for rule in &self.rules {
            let Some(matched) = rule.matcher.matches(&asked.subject, undecided) else {
                continue;
            };
            if undecided.is_only_implied_get(info) && matched.contains(Verb::Create) {
                continue;
            }
            if any_open && let Err(refusal) = breakers.admit_rule(&rule.state.id, now, asked.noise)
            {
                rule.state.count_refusal(Reason::BreakerOpen);
                return Err(refusal);
            }
            if let Some(refuse) = rule.refuse {
                if rule.mode == Mode::Enforce {
                    rule.state.count_refused_always();
                    return Err(refuse::always(&rule.state.id, refuse, asked.noise));
                }
                admission.observe_refusal(&rule.state);
                continue;
            }
            let verbs = matched.and(undecided);
            let mut asked = asked.under(verbs);
            asked.takes_token = !decided_by.is_some_and(|it| Arc::ptr_eq(&it.counts, &rule.counts));
            queued = queued.or(self.enter_rule(rule, &asked, verbs, &mut admission)?);
            if rule.mode == Mode::Enforce {
                admission.decide(&rule.state, rule.send_to.draw(asked.noise));
                is_exempt &= rule.is_exempt();
                decided_by = Some(rule);
                undecided = undecided.without(verbs);
                if undecided == Verbs::NONE {
                    break;
                }
            }
        }
        let is_decided = undecided == Verbs::NONE || undecided.is_only_implied_get(info);
        admission.exempt(is_exempt && is_decided);
        Ok(match queued {
            Some((turn, queue)) => Entry::Waiting(Waiting::new(turn, queue.wait, admission)),
            None => Entry::Admitted(admission),
        })
    }

    /// Applies the limits of a rule that matches under `verbs`. Returns the queue position if the
    /// request has to wait.
    fn enter_rule(
        &self,
        rule: &Rule,
        asked: &Asked<'_>,
        verbs: Verbs,
        admission: &mut Admission,
    ) -> Result<Option<(Turn, QueueSpec)>, Refusal> {
        if !asked.takes_token && asked.is_long_running && !verbs.contains(Verb::Watch) {
            // A tunnel already holds the permit of the limit that this rule shares.
            admission.add(Ticket::new(&rule.state, true, Permit::unlimited()));
            return Ok(None);
        }
        // The watch that follows a streaming list cannot be rejected once it has begun.
        let mut watch = None;
        if verbs.contains(Verb::List) && verbs.contains(Verb::Watch) {
            let as_watch = Asked {
                verb: Verb::Watch.as_str(),
                is_long_running: true,
                takes_token: false,
                ..*asked
            };
            let Some(permit) = rule.permit(&self.live, &as_watch)? else {
                admission.observe_refusal(&rule.state);
                return Ok(None);
            };
            watch = Some(permit);
        }
        let may_queue = rule.mode == Mode::Enforce && !asked.is_long_running;
        let (permit, queued) = match rule.line().filter(|_| may_queue) {
            Some((limit, queue)) => match self.join(rule, (limit, queue), asked)? {
                Ok(permit) => (Some(permit), None),
                Err(turn) => (None, Some((turn, queue))),
            },
            None => {
                let Some(permit) = rule.permit(&self.live, asked)? else {
                    admission.observe_refusal(&rule.state);
                    return Ok(None);
                };
                (Some(permit), None)
            }
        };
        if let Some(permit) = permit {
            admission.add(Ticket::new(&rule.state, asked.is_long_running, permit));
        }
        if let Some(permit) = watch {
            admission.add(Ticket::uncounted(&rule.state, true, permit));
        }
        Ok(queued)
    }

    /// A permit, or a turn to wait for. The rate is taken from before the wait: who asks too often
    /// takes no place.
    fn join(
        &self,
        rule: &Rule,
        (limit, queue): (&Limit<InFlightSpec, InFlight>, QueueSpec),
        asked: &Asked<'_>,
    ) -> Result<Result<Permit, Turn>, Refusal> {
        let InFlightSpec { max, key, queue: _ } = &limit.spec;
        let count = limit.entry(key, &self.live.in_flight, asked, InFlight::default);
        let mut turn = None;
        let call = || {
            let (called, it) = oneshot::channel();
            turn = Some(it);
            move |permit| drop(called.send(permit))
        };
        let joined = count.join((*max, queue.max), asked.at, asked.noise, call);
        let joined = joined.map_err(|rejection| rule.refuse(asked, &rejection))?;
        let checked = rule.take_token(&self.live, asked);
        checked.map_err(|rejection| rule.refuse(asked, &rejection))?;
        match (joined, turn) {
            (Joined::Now(permit), _) => Ok(Ok(permit)),
            (Joined::Later(place), Some(turn)) if self.live.may_wait() => Ok(Err(Turn::new(
                (place, turn),
                (&rule.state, &self.live),
                (count, *max, in_flight_text(&limit.spec)),
            ))),
            (Joined::Later(_), _) => {
                let rejection = count.reject(*max, asked.at, asked.noise);
                Err(rule.refuse(asked, &rejection))
            }
        }
    }

    /// The rules with their counters, in order.
    #[must_use]
    pub fn flows(&self) -> Vec<FlowView> {
        self.rules.iter().map(Rule::view).collect()
    }
}

/// Takes every field of a specification, so that a new one asks what it is to do here.
fn lower(
    rule: &RuleSpec,
    matcher: Matcher,
    (state, counts): (Arc<RuleState>, Arc<RuleState>),
    live: &LiveState,
) -> Rule {
    let RuleSpec {
        id: _,
        cluster: _,
        matches: _,
        mode,
        refuse,
        share: _,
        rate,
        in_flight,
        long_running,
        send_to,
    } = rule;
    let at_once = |spec: &InFlightSpec, id| {
        Limit::new(
            spec,
            |it| &it.key,
            id,
            &live.in_flight,
            |_| InFlight::default(),
        )
    };
    let rate = rate.as_ref().map(|it| Limit::of_rate(it, &counts, live));
    Rule {
        matcher,
        mode: *mode,
        refuse: *refuse,
        rate,
        in_flight: in_flight.as_ref().map(|it| at_once(it, counts.short_id())),
        long_running: long_running
            .as_ref()
            .map(|it| at_once(it, counts.long_id())),
        send_to: Shares::new(send_to),
        state,
        counts,
    }
}

impl Rule {
    /// Whether it only says that what it matches is let in.
    fn is_exempt(&self) -> bool {
        self.rate.is_none() && self.in_flight.is_none() && self.long_running.is_none()
    }

    /// The limit that may be waited for.
    fn line(&self) -> Option<(&Limit<InFlightSpec, InFlight>, QueueSpec)> {
        let limit = self.in_flight.as_ref()?;
        Some((limit, limit.spec.queue?))
    }

    fn decide(&self, live: &LiveState, asked: &Asked<'_>) -> Decision {
        let at_once = if asked.is_long_running {
            &self.long_running
        } else {
            &self.in_flight
        };
        let count = at_once.as_ref().map(|limit| {
            let InFlightSpec { max, key, queue: _ } = &limit.spec;
            (
                limit.entry(key, &live.in_flight, asked, InFlight::default),
                *max,
            )
        });
        let in_flight = count.as_ref().map(|(count, max)| (count, *max));
        let rate = || self.take_token(live, asked);
        decide(in_flight, rate, asked.at, asked.noise)
    }

    fn take_token(&self, live: &LiveState, asked: &Asked<'_>) -> Result<(), Rejection> {
        let rate = self.rate.as_ref().filter(|_| asked.takes_token);
        rate.map_or(Ok(()), |it| it.check(live, asked))
    }

    /// A permit; `None` if the rule only observes and would have rejected the request.
    fn permit(&self, live: &LiveState, asked: &Asked<'_>) -> Result<Option<Permit>, Refusal> {
        match self.decide(live, asked) {
            Decision::Admit(permit) => Ok(Some(permit)),
            Decision::Reject(rejection) if self.mode == Mode::Enforce => {
                Err(self.refuse(asked, &rejection))
            }
            Decision::Reject(_) => Ok(None),
        }
    }

    #[cold]
    fn refuse(&self, asked: &Asked<'_>, rejection: &Rejection) -> Refusal {
        self.state.count_refusal(rejection.reason);
        let limit = match rejection.reason {
            Reason::InFlight if asked.is_long_running => self
                .long_running
                .as_ref()
                .map(|it| in_flight_text(&it.spec)),
            Reason::InFlight => self.in_flight.as_ref().map(|it| in_flight_text(&it.spec)),
            _ => self.rate.as_ref().map(|it| rate_text(&it.spec)),
        };
        refuse::by_limit(&self.state.id, &limit.unwrap_or_default(), rejection)
    }

    fn view(&self) -> FlowView {
        FlowView {
            mode: self.mode.as_str(),
            refuse: self.refuse.map(Refuse::as_str),
            rate: self.rate.as_ref().map(|it| rate_text(&it.spec)),
            in_flight_limit: self.in_flight.as_ref().map(|it| in_flight_text(&it.spec)),
            long_running_limit: self
                .long_running
                .as_ref()
                .map(|it| in_flight_text(&it.spec)),
            counts: self.state.counts(),
        }
    }
}

fn key(rule: RuleId, fields: &[KeyField], asked: &Asked<'_>) -> Key {
    let subject = asked.subject;
    let mut key = Key::new(rule);
    for field in fields {
        match field {
            KeyField::User => key.field(subject.user.name.as_bytes()),
            KeyField::Verb => key.field(asked.verb.as_bytes()),
            KeyField::Namespace => key.field(cut(subject.namespace, LABEL_BYTES_MAX)),
            KeyField::Resource => {
                key.field(cut(subject.group, DOMAIN_BYTES_MAX));
                key.field(cut(subject.resource, LABEL_BYTES_MAX));
                key.field(cut(subject.subresource, LABEL_BYTES_MAX));
            }
        }
    }
    key
}

/// The longest names that exist in a cluster. A caller chooses what it asks for, and keys are kept.
const LABEL_BYTES_MAX: usize = 63;
const DOMAIN_BYTES_MAX: usize = 253;

fn cut(name: &str, bytes_max: usize) -> &[u8] {
    name.as_bytes().get(..bytes_max).unwrap_or(name.as_bytes())
}

fn rate_text(rate: &RateSpec) -> String {
    let (interval, burst) = (rate.quota.interval(), rate.quota.burst());
    let over = if rate.is_global {
        ", over all replicas"
    } else {
        ""
    };
    format!(
        "one each {interval:?}, {burst} in a burst{}{over}",
        by(&rate.key)
    )
}

fn in_flight_text(limit: &InFlightSpec) -> String {
    let mut text = format!("{} at once{}", limit.max, by(&limit.key));
    if let Some(QueueSpec { max, wait }) = limit.queue {
        text.push_str(&format!(", and {max} to wait up to {wait:?}"));
    }
    text
}

fn by(key: &[KeyField]) -> String {
    if key.is_empty() {
        return ", for all together".to_owned();
    }
    let fields: Vec<_> = key.iter().map(|field| field.as_str()).collect();
    format!(", for each {}", fields.join(" and "))
}

/// A rule with its counters, as operators see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct FlowView {
    /// Whether it refuses.
    pub mode: &'static str,
    /// As what it refuses everything it matches.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refuse: Option<&'static str>,
    /// Its rate, in words.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate: Option<String>,
    /// Its limit on short requests at once, in words.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_flight_limit: Option<String>,
    /// Its limit on long-running requests at once, in words.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub long_running_limit: Option<String>,
    /// What has happened.
    #[serde(flatten)]
    pub counts: RuleCounts,
}
