//! One cluster's compiled rules. A table is immutable, and is replaced as a whole.
//!
//! Long-running requests (watches, logs, tunnels) take from the rate of the rule they match when
//! they start, but never hold one of its in-flight permits: a handful of informers would keep
//! everybody else out for hours. They have a gauge, and where the rule says so a limit, of their
//! own. A streaming list is the exception: it also holds an in-flight permit of the rule that it
//! matches as a list, until its initial events are sent.

mod bucket_names;
mod enter;
pub(super) mod explain;
mod index;
mod walk;

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Serialize;
use sluice_core::identity::UserInfo;
use sluice_core::request::{RequestInfo, Verb};
use sluice_core::status::{Refusal, Stage};
use sluice_core::{cost, priority};
use sluice_objects::client_timeout;
use sluice_ratelimit::{
    Bucket, Idle, InFlight, Key, Keyed, Moment, Quota, Reason, Rejection, RuleId,
};

use super::admission::Admission;
use super::live::{Counters, LiveState, RuleCounts, RuleState};
use super::refuse::{BucketLabel, Rejected};
use super::shares::Shares;
use super::spec::{
    InFlightSpec, KeyField, Mode, QueueSpec, RateRule, RateSpec, Refuse, VolumeSpec,
};
use super::token::Token;
use super::volume::Unit;
use super::waiting::Waiting;
use super::{ClientRequest, global, is_exempt_health_check, refuse};
use crate::breakers::Who;
use crate::matching::{Matcher, SpecError, Subject, Verbs};
use index::RuleIndex;
use walk::Walk;

/// The most requests that wait for one bucket, as in the longest queue. It is below the bound for
/// all rules, which one client must not use up.
const DELAYED_MAX: u32 = 10_000;

/// The rules of one cluster, over the live state of the process.
#[derive(Debug)]
pub struct FlowTable {
    cluster: Arc<str>,
    live: Arc<LiveState>,
    rules: Box<[Rule]>,
    index: RuleIndex,
    /// Only the rules with `refuse`.
    bans: RuleIndex,
    /// Whether any rule can delay a request.
    can_delay: bool,
    /// Whether any enforced rule has `refuse`.
    can_ban: bool,
}

#[derive(Debug)]
struct Rule {
    state: Arc<RuleState>,
    object: usize,
    matcher: Matcher,
    mode: Mode,
    continues: bool,
    lifts_other_bans: bool,
    refuse: Option<Refuse>,
    message: Option<Arc<str>>,
    /// Whose numbers its limits are counted under; held, so that they are not swept.
    counts: Arc<RuleState>,
    rate: Option<Limit<RateSpec, Bucket>>,
    /// How long a request may wait for its token.
    wait: Duration,
    in_flight: Option<Concurrency>,
    long_running: Option<Concurrency>,
    volumes: Vec<Volume>,
    send_to: Shares,
}

/// A limit in cost or bytes. Its key is sorted.
#[derive(Debug)]
struct Volume {
    spec: Arc<VolumeSpec>,
    unit: Unit,
    id: RuleId,
    /// The limit in words.
    text: Arc<str>,
}

impl Volume {
    fn new(spec: &VolumeSpec, unit: Unit, id: RuleId) -> Self {
        Volume {
            spec: Arc::new(VolumeSpec {
                key: sorted(&spec.key),
                ..*spec
            }),
            unit,
            id,
            text: volume_text(spec, unit).into(),
        }
    }
}

/// A limit, and where it is counted. Its key is sorted.
#[derive(Debug)]
struct Limit<S, V> {
    spec: S,
    id: RuleId,
    /// The limit in words. Waiting requests keep it beyond a reload.
    text: Arc<str>,
    /// The ordinary entry of a limit without key fields; it stays in its map while it is held here.
    only: Option<Arc<V>>,
}

impl<S, V: Idle> Limit<S, V> {
    fn entry(
        &self,
        fields: &[KeyField],
        map: &Keyed<V>,
        input: &RuleInput<'_>,
        make: impl FnOnce() -> V,
    ) -> Arc<V> {
        match &self.only {
            Some(only) if !input.is_essential => Arc::clone(only),
            _ => map.get(&key(self.id, fields, input), input.at, make),
        }
    }
}

type Concurrency = Limit<InFlightSpec, InFlight>;

impl Concurrency {
    fn of_concurrency(spec: &InFlightSpec, id: RuleId, live: &LiveState) -> Self {
        let map = &live.ordinary.in_flight;
        let only = || map.get(&Key::new(id), Moment::ZERO, InFlight::default);
        Limit {
            only: spec.key.is_empty().then(only),
            text: in_flight_text(spec).into(),
            spec: InFlightSpec {
                key: sorted(&spec.key),
                ..*spec
            },
            id,
        }
    }

    fn count(&self, input: &RuleInput<'_>) -> Arc<InFlight> {
        let map = &input.counters.in_flight;
        self.entry(&self.spec.key, map, input, InFlight::default)
    }
}

impl Limit<RateSpec, Bucket> {
    fn of_rate(spec: &RateSpec, wait: Duration, counts: &RuleState, live: &LiveState) -> Self {
        let map = &live.ordinary.buckets;
        let id = if spec.is_global {
            global::rule(&counts.cluster, &counts.id)
        } else {
            counts.short_id()
        };
        let only = || map.get(&Key::new(id), Moment::ZERO, || Bucket::new(&spec.quota));
        Limit {
            only: (!spec.is_global && spec.key.is_empty()).then(only),
            text: rate_text(spec, wait).into(),
            spec: RateSpec {
                key: sorted(&spec.key),
                ..*spec
            },
            id,
        }
    }

    /// A token that is due within `wait`, and the time until then.
    fn take(
        &self,
        live: &LiveState,
        input: &RuleInput<'_>,
        wait: Duration,
    ) -> Result<(Token, Duration), Rejection> {
        let quota = &self.spec.quota;
        let fields = &self.spec.key;
        if self.spec.is_global {
            let key = key(self.id, fields, input);
            let name = global::name(&key, input.is_essential);
            live.global.check(name, quota, input.at, input.noise)?;
            return Ok((Token::Global(name), Duration::ZERO));
        }
        let map = &input.counters.buckets;
        let bucket = self.entry(fields, map, input, || Bucket::new(quota));
        if wait.is_zero() {
            bucket.check(quota, input.at, input.noise)?;
            return Ok((Token::Local(bucket), Duration::ZERO));
        }
        let delay = bucket.reserve(quota, wait, input.at, input.noise)?;
        Ok((Token::Local(bucket), delay))
    }
}

/// The fields in the order of a key's bytes, so that reordering a rule's `key` finds the same buckets.
fn sorted(fields: &[KeyField]) -> Vec<KeyField> {
    Vec::from_iter(BTreeSet::from_iter(fields.iter().copied()))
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
        matches!(self, Entry::Admitted(admission) if admission.is_exempt())
    }

    /// Takes the names of the buckets that it draws from, separated by spaces.
    pub fn take_buckets(&mut self) -> Option<Arc<str>> {
        let admission = match self {
            Entry::Admitted(admission) => admission,
            Entry::Waiting(waiting) => waiting.admission(),
        };
        let names = std::mem::take(&mut admission.buckets);
        (!names.is_empty()).then(|| names.into())
    }
}

/// A request as one limit counts it.
#[derive(Clone, Copy)]
struct RuleInput<'a> {
    subject: Subject<'a>,
    is_essential: bool,
    counters: &'a Arc<Counters>,
    /// The verb in the keys of limits.
    verb: &'a str,
    is_long_running: bool,
    /// False if the request has already taken its token from the same bucket.
    takes_token: bool,
    at: Moment,
    noise: u64,
}

impl<'a> RuleInput<'a> {
    fn new(request: &ClientRequest<'a>, live: &'a LiveState, now: Instant) -> Self {
        // Without checks such as `/readyz/etcd`, or a client that polls them would starve its Lease.
        let is_essential = request.info.is_resource()
            && priority::is_essential(request.info, request.user, request.impersonator);
        let at = live.moment(now);
        RuleInput {
            subject: request.subject(),
            is_essential,
            counters: if is_essential {
                &live.essential
            } else {
                &live.ordinary
            },
            verb: request.info.verb_name(),
            takes_token: true,
            // Not by its headers: those of an upgrade are easily added to a list.
            is_long_running: request.info.is_long_running(),
            at,
            noise: live.noise(at),
        }
    }

    /// The watch that follows a streaming list.
    fn as_watch(&self) -> Self {
        RuleInput {
            verb: Verb::Watch.as_str(),
            is_long_running: true,
            takes_token: false,
            ..*self
        }
    }

    /// The request as seen by a rule that matches it under `verbs`.
    fn under(&self, verbs: Verbs) -> Self {
        let counted_as = [Verb::List, Verb::Create]
            .into_iter()
            .find(|verb| verbs.contains(*verb));
        RuleInput {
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
    pub fn new(all: &[RateRule], cluster: &str, live: &Arc<LiveState>) -> Result<Self, SpecError> {
        let cluster: Arc<str> = cluster.into();
        let mut seen = HashSet::new();
        let mut rules = Vec::new();
        let mut index = RuleIndex::default();
        let mut bans = RuleIndex::default();
        for rule in all {
            let matcher = Matcher::compile(&rule.id, &rule.matches)?;
            if !seen.insert(&rule.id) {
                return Err(SpecError {
                    rule: rule.id.clone(),
                    field: "name".to_owned(),
                    fault: "another rule has the same name: rename one".to_owned(),
                });
            }
            let is_here = rule.cluster.as_deref().is_none_or(|it| it == &*cluster);
            if is_here && rule.mode != Mode::Off {
                index.add(rules.len(), &rule.matches);
                if rule.refuse.is_some() {
                    bans.add(rules.len(), &rule.matches);
                }
                rules.push(lower(rule, matcher, &cluster, live));
            }
        }
        Ok(FlowTable {
            cluster,
            index,
            bans,
            live: Arc::clone(live),
            can_delay: rules.iter().any(Rule::can_delay),
            can_ban: rules.iter().any(Rule::is_enforced_ban),
            rules: rules.into(),
        })
    }

    /// The rules that can apply to a request.
    fn rules_for(&self, info: &RequestInfo) -> &[Rule] {
        if is_exempt_health_check(info) {
            return &[];
        }
        &self.rules
    }

    /// Whether a `refuse` rule or a breaker could reject the request of a caller who is not known
    /// yet. Changes nothing.
    #[must_use]
    pub fn could_refuse(
        &self,
        source: Option<IpAddr>,
        info: &RequestInfo,
        user_agent: Option<&str>,
        now: Instant,
    ) -> bool {
        self.could_refuse_as(source, info, user_agent, true, now)
    }

    /// As [`FlowTable::could_refuse`]. Without impersonation, breakers also spare leader election.
    #[must_use]
    pub fn could_refuse_as(
        &self,
        source: Option<IpAddr>,
        info: &RequestInfo,
        user_agent: Option<&str>,
        is_impersonating: bool,
        now: Instant,
    ) -> bool {
        // The index cannot help with an unknown caller, but most tables have nothing to find.
        if !self.can_ban && !self.has_breakers() {
            return false;
        }
        let nobody = UserInfo::default();
        let mut subject = Subject::new(info, &nobody, user_agent);
        subject.source = source;
        let mut rules = Vec::new();
        for rule in self
            .rules_for(info)
            .iter()
            .filter(|rule| rule.matcher.matches_some_caller(&subject))
        {
            if rule.is_enforced_ban() {
                return true;
            }
            rules.push(&*rule.state.id);
        }
        let who = Who::new(&self.cluster, &subject, is_impersonating.then_some(&nobody));
        self.live.breakers().could_stop(&who, &rules, now)
    }

    /// Whether any breaker is open or ramping up.
    #[must_use]
    pub fn has_breakers(&self) -> bool {
        self.live.breakers().any_open()
    }

    /// Checks an admitted request again for bans and open breakers, but for no ramp or limit.
    ///
    /// # Errors
    /// The [`Refusal`] that a new request would get from that ban or breaker.
    pub fn recheck(&self, request: &ClientRequest<'_>, now: Instant) -> Result<(), Refusal> {
        let breakers = self.live.breakers();
        let input = RuleInput::new(request, &self.live, now);
        let who = Who::new(&self.cluster, &input.subject, request.impersonator);
        breakers.recheck(&who, &[], now)?;
        for (rule, _) in Walk::new(self, &input.subject, request.is_unverified) {
            let passed = breakers.recheck(&who, &[&*rule.state.id], now);
            passed.inspect_err(|_| rule.state.count_refusal(Reason::BreakerOpen))?;
            rule.check_ban(&input)?;
        }
        let source = request.source;
        let agent = request.user_agent;
        let is_impersonating = request.impersonator.is_some();
        if request.is_unverified
            && self.could_refuse_as(source, request.info, agent, is_impersonating, now)
        {
            let message =
                "the caller could not be verified, and a rule or a breaker may apply to it";
            return Err(Refusal::unavailable(Stage::Authn, message));
        }
        Ok(())
    }

    /// Whether an open breaker closes this watch.
    #[must_use]
    pub fn closes_watch(&self, watch: &ClientRequest<'_>, now: Instant) -> bool {
        let breakers = self.live.breakers();
        if !breakers.any_open() || !watch.info.is_watch() {
            return false;
        }
        let subject = watch.subject().as_watch();
        let walk = Walk::new(self, &subject, watch.is_unverified);
        let rules: Vec<&str> = walk.map(|(rule, _)| &*rule.state.id).collect();
        let who = Who::new(&self.cluster, &subject, watch.impersonator);
        breakers.closes_watch(&who, &rules, now)
    }

    /// Changes whenever [`FlowTable::closes_watch`] may have become true, also after a reload.
    #[must_use]
    pub fn closing_trips(&self) -> tokio::sync::watch::Receiver<()> {
        self.live.breakers().closing_trips()
    }

    /// The rules with their counters, in order.
    #[must_use]
    pub fn flows(&self) -> Vec<FlowView> {
        self.rules.iter().map(Rule::view).collect()
    }
}

fn lower(rule: &RateRule, matcher: Matcher, cluster: &Arc<str>, live: &LiveState) -> Rule {
    let state = live.rule(cluster, &rule.id);
    let counts = match &rule.share {
        Some(share) => live.share(cluster, share),
        None => Arc::clone(&state),
    };
    let at_once = |limit: &Option<_>, id| Some(Limit::of_concurrency(limit.as_ref()?, id, live));
    let rate = rule.rate.as_ref();
    let wait = match rate {
        Some(spec) if !spec.is_global => spec.wait.min(spec.quota.interval() * DELAYED_MAX),
        _ => Duration::ZERO,
    };
    let volumes = [
        (&rule.cost, Unit::Cost, counts.short_id()),
        (&rule.bytes, Unit::Bytes, counts.long_id()),
        (&rule.stored_bytes, Unit::StoredBytes, counts.stored_id()),
    ];
    let volumes = volumes
        .into_iter()
        .filter_map(|(spec, unit, id)| Some(Volume::new(spec.as_ref()?, unit, id)));
    Rule {
        object: rule.object,
        matcher,
        continues: rule.continues,
        lifts_other_bans: rule.lifts_other_bans,
        mode: rule.mode,
        refuse: rule.refuse,
        message: rule.message.as_deref().map(Arc::from),
        volumes: volumes.collect(),
        rate: rate.map(|rate| Limit::of_rate(rate, wait, &counts, live)),
        wait,
        in_flight: at_once(&rule.in_flight, counts.short_id()),
        long_running: at_once(&rule.long_running, counts.long_id()),
        send_to: Shares::new(&rule.send_to),
        state,
        counts,
    }
}

impl Rule {
    fn has_limit(&self) -> bool {
        self.rate.is_some()
            || self.in_flight.is_some()
            || self.long_running.is_some()
            || !self.volumes.is_empty()
    }

    /// Whether it admits what it matches, and keeps later rules from limiting that.
    fn is_exempt(&self) -> bool {
        !self.has_limit() && !self.continues && self.refuse.is_none()
    }

    /// A client that has stored too much can still read, delete and keep its leadership.
    fn volumes_for(&self, input: &RuleInput<'_>) -> impl Iterator<Item = &Volume> {
        let info = input.subject.info;
        let is_essential = input.is_essential;
        self.volumes.iter().filter(move |volume| {
            volume.unit != Unit::StoredBytes || (cost::may_store(info) && !is_essential)
        })
    }

    fn is_enforced_ban(&self) -> bool {
        self.mode == Mode::Enforce && self.refuse.is_some()
    }

    fn can_delay(&self) -> bool {
        self.mode == Mode::Enforce && !self.wait.is_zero()
    }

    /// How long this request may wait. A token that is due after its timeout would be wasted.
    fn wait_for(&self, input: &RuleInput<'_>) -> Duration {
        if self.wait.is_zero() {
            return self.wait;
        }
        client_timeout(input.subject.info).map_or(self.wait, |timeout| timeout.min(self.wait))
    }

    fn concurrency_for(&self, input: &RuleInput<'_>) -> Option<&Concurrency> {
        if input.is_long_running {
            self.long_running.as_ref()
        } else {
            self.in_flight.as_ref()
        }
    }

    fn check_ban(&self, input: &RuleInput<'_>) -> Result<(), Refusal> {
        let Some(refuse) = self.refuse.filter(|_| self.mode == Mode::Enforce) else {
            return Ok(());
        };
        self.state.count_refused_always();
        let message = self.message.as_deref();
        Err(refuse::always(&self.state.id, refuse, message, input.noise))
    }

    fn label(&self, limit: &Arc<str>, fields: &[KeyField], input: &RuleInput<'_>) -> BucketLabel {
        BucketLabel {
            limit: Arc::clone(limit),
            name: self.bucket_name(fields, input),
            advice: self.message.clone(),
        }
    }

    /// The rejection by its rate or by its concurrency limit.
    #[cold]
    fn refuse(&self, input: &RuleInput<'_>, rejection: &Rejection) -> Rejected {
        let limit = match rejection.reason {
            Reason::InFlight => self
                .concurrency_for(input)
                .map(|it| (&it.text, &it.spec.key)),
            _ => self.rate.as_ref().map(|it| (&it.text, &it.spec.key)),
        };
        let (text, fields) = limit.expect("only a limit that the rule has can reject");
        let mut label = self.label(text, fields, input);
        if rejection.reason == Reason::Rate && self.wait_for(input) < self.wait {
            label.limit = format!("{text}, but the request's timeout is shorter").into();
        }
        label.reject(&self.state, rejection)
    }

    fn view(&self) -> FlowView {
        let volumes = self.volumes.iter().map(|it| it.text.to_string());
        let rate = self.rate.iter().map(|limit| limit.text.to_string());
        let rates: Vec<_> = rate.chain(volumes).collect();
        let text = |limit: &Concurrency| limit.text.to_string();
        FlowView {
            mode: self.mode.as_str(),
            refuse: self.refuse.map(Refuse::as_str),
            rate: (!rates.is_empty()).then(|| rates.join("; ")),
            in_flight_limit: self.in_flight.as_ref().map(text),
            long_running_limit: self.long_running.as_ref().map(text),
            counts: self.state.counts(),
        }
    }
}

/// `fields` must be [`sorted`].
fn key(rule: RuleId, fields: &[KeyField], input: &RuleInput<'_>) -> Key {
    let subject = input.subject;
    let mut key = Key::new(rule);
    for field in fields {
        match field {
            KeyField::User => key.field(subject.user.name.as_bytes()),
            KeyField::Verb => key.field(input.verb.as_bytes()),
            KeyField::Namespace => key.field(cut(subject.namespace, LABEL_BYTES_MAX)),
            KeyField::Resource => {
                key.field(cut(subject.group, DOMAIN_BYTES_MAX));
                key.field(cut(subject.resource, LABEL_BYTES_MAX));
                key.field(cut(subject.subresource, LABEL_BYTES_MAX));
            }
            KeyField::SourceAddress => match subject.source.map(|it| it.to_canonical()) {
                Some(IpAddr::V4(address)) => key.field(&address.octets()),
                Some(IpAddr::V6(address)) => key.field(&address.octets()),
                None => key.field(&[]),
            },
            KeyField::UserAgent => key.field(cut(subject.user_agent, DOMAIN_BYTES_MAX)),
        }
    }
    key
}

/// The longest names that exist in a cluster. A caller can request longer ones, and keys stay in
/// memory.
const LABEL_BYTES_MAX: usize = 63;
const DOMAIN_BYTES_MAX: usize = 253;

fn cut(name: &str, bytes_max: usize) -> &[u8] {
    name.as_bytes().get(..bytes_max).unwrap_or(name.as_bytes())
}

fn volume_text(spec: &VolumeSpec, unit: Unit) -> String {
    let unit = match unit {
        Unit::Cost => "cost units",
        Unit::Bytes => "bytes",
        Unit::StoredBytes => "stored bytes",
    };
    let rate = spec.per_second;
    let burst = spec.burst;
    let by = by(&spec.key);
    format!("{rate} {unit} a second, {burst} in a burst{by}")
}

fn rate_text(rate: &RateSpec, wait: Duration) -> String {
    let burst = rate.quota.burst();
    let by = by(&rate.key);
    let mut text = format!("{}, {burst} in a burst{by}", refill_text(&rate.quota));
    if rate.is_global {
        text.push_str(", over all replicas");
    } else if !wait.is_zero() {
        text.push_str(&format!(", with a wait of up to {wait:?}"));
    }
    text
}

/// The interval between tokens if it is in whole milliseconds, and otherwise the rate.
fn refill_text(quota: &Quota) -> String {
    let interval = quota.interval();
    if interval.subsec_nanos().is_multiple_of(1_000_000) {
        return format!("one each {interval:?}");
    }
    // The interval was rounded to nanoseconds, so find the shortest number that leads to it.
    let nanos = interval.as_nanos() as f64;
    let exact = 1e9 / nanos;
    let mut rounded = (0..9).filter_map(|digits| format!("{exact:.digits$e}").parse().ok());
    let written = rounded.find(|rate: &f64| (1e9 / rate - nanos).abs() < 1.0);
    format!("{} a second", written.unwrap_or(exact))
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
    // The address and the user agent come last, and the other fields stay as they were written.
    let mut fields = key.to_vec();
    fields.sort_by_key(|field| KeyField::Namespace.max(*field));
    let names = Vec::from_iter(fields.into_iter().map(KeyField::as_str));
    format!(", for each {}", names.join(" and "))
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
