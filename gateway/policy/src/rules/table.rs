//! One cluster's rules, compiled: immutable, swapped whole, judged without allocation.
//!
//! Long-running requests (watches, logs, tunnels) take from the rate of the rule they match when
//! they start, but never hold one of its in-flight permits: a handful of informers would keep
//! everybody else out for hours. They have a gauge, and where the rule says so a limit, of their
//! own. A streaming list is the exception: it also holds an in-flight permit of the rule that it
//! matches as a list, until its initial events are sent.

pub(super) mod explain;

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use serde::Serialize;
use sluice_core::identity::UserInfo;
use sluice_core::request::{RequestInfo, Verb};
use sluice_core::status::Refusal;
use sluice_ratelimit::{
    Bucket, Debt, Decision, Idle, InFlight, Joined, Key, Keyed, Moment, Permit, Reason, Rejection,
    RuleId, decide,
};
use tokio::sync::oneshot;

use super::admission::{Admission, Ticket};
use super::extras::{ClientKey, Extras, RuleExtras, VolumeSpec};
use super::global;
use super::live::{LiveState, RuleCounts, RuleState};
use super::refuse;
use super::shares::Shares;
use super::spec::{FlowSpec, InFlightSpec, KeyField, Mode, QueueSpec, RateSpec, Refuse, RuleSpec};
use super::turn::{Turn, Waiting};
use super::volume::{Charge, Charges, Unit};
use crate::breakers::Who;
use crate::matching::{Matcher, SpecFault, Subject, Verbs, is_streaming_list};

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
    message: Option<String>,
    /// Whose numbers its limits are counted under; held, so that they are not swept.
    counts: Arc<RuleState>,
    rate: Option<Limit<RateSpec, Bucket>>,
    in_flight: Option<Limit<InFlightSpec, InFlight>>,
    long_running: Option<Limit<InFlightSpec, InFlight>>,
    volumes: Vec<Volume>,
    send_to: Shares,
}

/// A limit in cost or bytes.
#[derive(Debug)]
struct Volume {
    spec: Arc<VolumeSpec>,
    unit: Unit,
    id: RuleId,
}

/// A limit, and where it is counted.
#[derive(Debug)]
struct Limit<S, V> {
    spec: S,
    client_key: ClientKey,
    id: RuleId,
    /// The one entry of a limit without key fields; it stays in its map while it is held here.
    only: Option<Arc<V>>,
}

impl<S, V: Idle> Limit<S, V> {
    fn new(
        spec: &S,
        (fields, client_key): (&[KeyField], ClientKey),
        id: RuleId,
        map: &Keyed<V>,
        make: impl FnOnce(&S) -> V,
    ) -> Self
    where
        S: Clone,
    {
        let one = || map.get(&Key::new(id), Moment::ZERO, || make(spec));
        Limit {
            only: (fields.is_empty() && client_key.names().next().is_none()).then(one),
            client_key,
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
            None => map.get(
                &key(self.id, fields, self.client_key, asked),
                asked.at,
                make,
            ),
        }
    }
}

impl Limit<RateSpec, Bucket> {
    fn of_rate(
        spec: &RateSpec,
        client_key: ClientKey,
        counts: &RuleState,
        live: &LiveState,
    ) -> Self {
        if spec.is_global {
            return Limit {
                spec: spec.clone(),
                client_key,
                id: global::rule(&counts.cluster, &counts.id),
                only: None,
            };
        }
        let make = |it: &RateSpec| Bucket::new(&it.quota);
        Limit::new(
            spec,
            (&spec.key, client_key),
            counts.short_id(),
            &live.buckets,
            make,
        )
    }

    /// Takes one admission out.
    fn check(&self, live: &LiveState, asked: &Asked<'_>) -> Result<(), Rejection> {
        let RateSpec {
            quota,
            is_global,
            key: fields,
        } = &self.spec;
        if *is_global {
            let name = global::name(&key(self.id, fields, self.client_key, asked));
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
        FlowTable::compile_with(spec, &Extras::new(), cluster, live)
    }

    /// As [`FlowTable::compile`], with the rules' further settings.
    ///
    /// # Errors
    /// As [`FlowTable::compile`].
    pub fn compile_with(
        spec: &FlowSpec,
        extras: &Extras,
        cluster: &str,
        live: &Arc<LiveState>,
    ) -> Result<Self, SpecFault> {
        let none = RuleExtras::default();
        let cluster: Arc<str> = cluster.into();
        let mut seen = HashSet::new();
        let mut rules = Vec::new();
        for rule in &spec.rules {
            let extras = extras.get(&rule.id).unwrap_or(&none);
            let (shape, sources) = (extras.list_shape, extras.sources.clone());
            let matcher = Matcher::compile_with(&rule.id, &rule.matches, shape, sources)?;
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
                rules.push(lower(rule, extras, matcher, (state, counts), live));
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
        self.enter_from(None, info, user, impersonator, user_agent, now)
    }

    /// As [`FlowTable::enter`], for a client at `source`.
    ///
    /// # Errors
    /// As [`FlowTable::admit`].
    pub fn enter_from(
        &self,
        source: Option<IpAddr>,
        info: &RequestInfo,
        user: &UserInfo,
        impersonator: Option<&UserInfo>,
        user_agent: Option<&str>,
        now: Instant,
    ) -> Result<Entry, Refusal> {
        let at = self.live.moment(now);
        let mut subject = Subject::new(info, user, user_agent);
        subject.source = source;
        let asked = Asked {
            subject,
            verb: info.verb_name(),
            takes_token: true,
            // Not by its headers: those of an upgrade are easily added to a list.
            is_long_running: info.is_long_running(),
            at,
            noise: self.live.noise(at),
        };
        let breakers = self.live.breakers();
        let any_open = breakers.any_open();
        let who = Who::new(&asked.subject, impersonator, user_agent);
        if any_open {
            breakers.admit(&self.cluster, &who, now, asked.noise)?;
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
            if any_open
                && let Err(refusal) = breakers.admit_rule(&rule.state.id, &who, now, asked.noise)
            {
                rule.state.count_refusal(Reason::BreakerOpen);
                return Err(refusal);
            }
            if let Some(refuse) = rule.refuse {
                if rule.mode == Mode::Enforce {
                    rule.state.count_refused_always();
                    return Err(refuse::always(
                        &rule.state.id,
                        refuse,
                        rule.message.as_deref(),
                        asked.noise,
                    ));
                }
                admission.observe_refusal(&rule.state);
                continue;
            }
            let verbs = matched.and(undecided);
            let mut asked = asked.under(verbs);
            asked.takes_token = !decided_by.is_some_and(|it| Arc::ptr_eq(&it.counts, &rule.counts));
            if !self.reserve_volumes(rule, &asked, &mut admission, now)? {
                admission.observe_refusal(&rule.state);
                continue;
            }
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

    /// Reserves the request's estimate under the rule's limits in cost and bytes. Returns false if
    /// the rule only observes and would have rejected the request.
    fn reserve_volumes(
        &self,
        rule: &Rule,
        asked: &Asked<'_>,
        admission: &mut Admission,
        now: Instant,
    ) -> Result<bool, Refusal> {
        for Volume { spec, unit, id } in rule.volumes.iter().filter(|_| asked.takes_token) {
            let key = key(*id, &spec.key, spec.client_key, asked);
            let bucket = self.live.debts.get(&key, asked.at, Debt::default);
            if let Err(mut rejection) = bucket.check(spec.per_second, spec.burst, asked.at) {
                if rule.mode != Mode::Enforce {
                    return Ok(false);
                }
                rule.state.count_refusal(rejection.reason);
                // Up to twice as long, so that the clients of one bucket do not return together.
                rejection.retry_after += rejection
                    .retry_after
                    .mul_f64((asked.noise % 100) as f64 / 100.0);
                return Err(refuse::by_limit(
                    &rule.state.id,
                    &volume_text(spec, *unit),
                    &rejection,
                ));
            }
            let info = asked.subject.info;
            let charges = admission.charges.get_or_insert_with(|| {
                Box::new(Charges {
                    epoch: self.live.epoch,
                    list: self.live.costs().estimate(&self.cluster, info, now),
                    is_watch: info.is_watch(),
                    all: Vec::new(),
                })
            });
            let charge = Charge::reserve(bucket, spec, *unit, charges.list.as_ref(), asked.at);
            charges.all.push(charge);
        }
        Ok(true)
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
                (count, *max, in_flight_text(limit)),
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
    extras: &RuleExtras,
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
    let at_once = |spec: &InFlightSpec, client_key, id| {
        Limit::new(spec, (&spec.key, client_key), id, &live.in_flight, |_| {
            InFlight::default()
        })
    };
    let rate = rate
        .as_ref()
        .map(|it| Limit::of_rate(it, extras.rate_key, &counts, live));
    let volumes = [
        (&extras.cost, Unit::Cost, counts.short_id()),
        (&extras.bytes, Unit::Bytes, counts.long_id()),
    ];
    let volumes = volumes.into_iter().filter_map(|(spec, unit, id)| {
        let spec = Arc::new(spec.clone()?);
        Some(Volume { spec, unit, id })
    });
    Rule {
        matcher,
        mode: *mode,
        refuse: *refuse,
        message: extras.message.clone(),
        volumes: volumes.collect(),
        rate,
        in_flight: in_flight
            .as_ref()
            .map(|it| at_once(it, extras.in_flight_key, counts.short_id())),
        long_running: long_running
            .as_ref()
            .map(|it| at_once(it, extras.long_running_key, counts.long_id())),
        send_to: Shares::new(send_to),
        state,
        counts,
    }
}

impl Rule {
    /// Whether it only says that what it matches is let in.
    fn is_exempt(&self) -> bool {
        self.rate.is_none()
            && self.in_flight.is_none()
            && self.long_running.is_none()
            && self.volumes.is_empty()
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
            Reason::InFlight if asked.is_long_running => {
                self.long_running.as_ref().map(in_flight_text)
            }
            Reason::InFlight => self.in_flight.as_ref().map(in_flight_text),
            _ => self.rate.as_ref().map(rate_text),
        };
        refuse::by_limit(&self.state.id, &limit.unwrap_or_default(), rejection)
    }

    fn view(&self) -> FlowView {
        let volumes = self.volumes.iter().map(|it| volume_text(&it.spec, it.unit));
        let rates: Vec<_> = self.rate.iter().map(rate_text).chain(volumes).collect();
        FlowView {
            mode: self.mode.as_str(),
            refuse: self.refuse.map(Refuse::as_str),
            rate: (!rates.is_empty()).then(|| rates.join("; ")),
            in_flight_limit: self.in_flight.as_ref().map(in_flight_text),
            long_running_limit: self.long_running.as_ref().map(in_flight_text),
            counts: self.state.counts(),
        }
    }
}

fn key(rule: RuleId, fields: &[KeyField], client: ClientKey, asked: &Asked<'_>) -> Key {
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
    if client.source_address {
        match subject.source.map(|it| it.to_canonical()) {
            Some(IpAddr::V4(address)) => key.field(&address.octets()),
            Some(IpAddr::V6(address)) => key.field(&address.octets()),
            None => key.field(&[]),
        }
    }
    if client.user_agent {
        key.field(cut(subject.user_agent, DOMAIN_BYTES_MAX));
    }
    key
}

/// The longest names that exist in a cluster. A caller chooses what it asks for, and keys are kept.
const LABEL_BYTES_MAX: usize = 63;
const DOMAIN_BYTES_MAX: usize = 253;

fn cut(name: &str, bytes_max: usize) -> &[u8] {
    name.as_bytes().get(..bytes_max).unwrap_or(name.as_bytes())
}

fn volume_text(spec: &VolumeSpec, unit: Unit) -> String {
    let unit = match unit {
        Unit::Cost => "cost units",
        Unit::Bytes => "bytes",
    };
    let (rate, burst, by) = (spec.per_second, spec.burst, by(&spec.key, spec.client_key));
    format!("{rate} {unit} a second, {burst} in a burst{by}")
}

fn rate_text(limit: &Limit<RateSpec, Bucket>) -> String {
    let rate = &limit.spec;
    let (interval, burst) = (rate.quota.interval(), rate.quota.burst());
    let over = if rate.is_global {
        ", over all replicas"
    } else {
        ""
    };
    format!(
        "one each {interval:?}, {burst} in a burst{}{over}",
        by(&rate.key, limit.client_key)
    )
}

fn in_flight_text(limit: &Limit<InFlightSpec, InFlight>) -> String {
    let (limit, client_key) = (&limit.spec, limit.client_key);
    let mut text = format!("{} at once{}", limit.max, by(&limit.key, client_key));
    if let Some(QueueSpec { max, wait }) = limit.queue {
        text.push_str(&format!(", and {max} to wait up to {wait:?}"));
    }
    text
}

fn by(key: &[KeyField], client: ClientKey) -> String {
    let fields: Vec<_> = key
        .iter()
        .map(|it| it.as_str())
        .chain(client.names())
        .collect();
    if fields.is_empty() {
        return ", for all together".to_owned();
    }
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
