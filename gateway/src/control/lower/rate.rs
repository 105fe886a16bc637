//! Converts `kind: RateRules`.

use std::num::NonZeroU64;

use sluice_config as config;
use sluice_core::net::networks::Networks;
use sluice_policy::rules::{
    ClientKey, Extras, FlowSpec, InFlightSpec, KeyField, MatchSpec, Mode, QueueSpec, RateSpec,
    Refuse, RuleExtras, RuleSpec, SendSpec, ShapeMatch, SourceMatch, VolumeSpec,
};
use sluice_ratelimit::{Quota, QuotaError};

/// A rate that is too high for a token bucket.
#[derive(Debug, thiserror::Error)]
#[error("rule {rule}: {source}")]
pub(crate) struct RateError {
    rule: String,
    source: QuotaError,
}

/// Converts all rules, in the order in which they are matched.
pub(in crate::control) fn lower_rates<'a>(
    all: impl Iterator<Item = &'a config::RateRules>,
) -> Result<FlowSpec, RateError> {
    let mut rules = Vec::new();
    for object in all {
        let config::RateRules {
            api_version: _,
            kind: _,
            metadata: config::Metadata { name },
            spec:
                config::RateRulesSpec {
                    cluster,
                    rules: configured,
                },
        } = object;
        let cluster = (cluster.as_str() != "*").then(|| cluster.value.clone());
        for configured in configured.iter() {
            let id = format!("{}/{}", **name, *configured.name);
            let mut rule = rule(id, cluster.clone(), configured)?;
            // Rule names cannot contain a colon, so this ID cannot collide with a rule's.
            let share = configured.share.as_ref();
            rule.share = share.map(|share| format!("{}/share:{}", **name, **share));
            rules.push(rule);
        }
    }
    Ok(FlowSpec { rules })
}

fn rule(
    id: String,
    cluster: Option<String>,
    configured: &config::RateRule,
) -> Result<RuleSpec, RateError> {
    let config::RateRule {
        name: _,
        matches,
        mode,
        // An exempt rule has no limits, so it admits whatever it matches.
        exempt: _,
        refuse,
        share: _,
        rate,
        in_flight,
        long_running,
        send_to,
        // See `extras`.
        message: _,
        cost: _,
        bytes: _,
        stored_bytes: _,
        continues: _,
    } = configured;
    let rate = match rate {
        Some(rate) => Some(lower_rate(rate).map_err(|source| RateError {
            rule: id.clone(),
            source,
        })?),
        None => None,
    };
    Ok(RuleSpec {
        id,
        cluster,
        matches: lower_match(matches),
        mode: lower_mode(*mode),
        refuse: refuse.as_ref().map(|refuse| match refuse.value {
            config::Refuse::Busy => Refuse::Busy,
            config::Refuse::Forbidden => Refuse::Forbidden,
        }),
        share: None,
        rate,
        in_flight: in_flight.as_ref().map(lower_in_flight),
        long_running: long_running.as_ref().map(lower_long_running),
        send_to: send_to.iter().map(lower_send).collect(),
    })
}

pub(super) fn lower_mode(mode: config::Mode) -> Mode {
    match mode {
        config::Mode::Enforce => Mode::Enforce,
        config::Mode::Observe => Mode::Observe,
        config::Mode::Off => Mode::Off,
    }
}

fn lower_rate(rate: &config::Rate) -> Result<RateSpec, QuotaError> {
    let config::Rate {
        per_second,
        period,
        burst,
        global,
        key,
    } = rate;
    let burst = burst.unwrap_or_else(|| rate.default_burst());
    Ok(RateSpec {
        is_global: **global,
        quota: Quota::new(per_second.get(), period.get(), burst.get())?,
        key: lower_key(key),
    })
}

fn lower_send(send: &config::SendTo) -> SendSpec {
    let config::SendTo { subset, weight } = send;
    SendSpec {
        subset: subset.value.clone(),
        weight: weight.get(),
    }
}

fn lower_in_flight(limit: &config::InFlight) -> InFlightSpec {
    let config::InFlight { max, key, queue } = limit;
    InFlightSpec {
        max: max.get().get(),
        key: lower_key(key),
        queue: queue.as_ref().map(|queue| lower_queue(queue)),
    }
}

fn lower_long_running(limit: &config::LongRunning) -> InFlightSpec {
    let config::LongRunning { max, key } = limit;
    InFlightSpec {
        max: max.get().get(),
        key: lower_key(key),
        queue: None,
    }
}

fn lower_queue(queue: &config::Queue) -> QueueSpec {
    let config::Queue { max, wait } = queue;
    QueueSpec {
        max: max.get().get(),
        wait: wait.get(),
    }
}

fn lower_key(key: &[config::KeyField]) -> Vec<KeyField> {
    key.iter()
        .filter_map(|field| match field {
            config::KeyField::User => Some(KeyField::User),
            config::KeyField::Verb => Some(KeyField::Verb),
            config::KeyField::Resource => Some(KeyField::Resource),
            config::KeyField::Namespace => Some(KeyField::Namespace),
            // `client_key` handles these.
            config::KeyField::SourceAddress | config::KeyField::UserAgent => None,
        })
        .collect()
}

fn client_key(key: &[config::KeyField]) -> ClientKey {
    let mut client = ClientKey::default();
    client.source_address = key.contains(&config::KeyField::SourceAddress);
    client.user_agent = key.contains(&config::KeyField::UserAgent);
    client
}

/// Converts the rule settings that [`FlowSpec`] has no fields for.
pub(in crate::control) fn lower_extras<'a>(
    all: impl Iterator<Item = &'a config::RateRules>,
) -> Extras {
    let rules = all.flat_map(|object| {
        let id = |rule: &config::RateRule| format!("{}/{}", *object.metadata.name, *rule.name);
        object
            .spec
            .rules
            .iter()
            .map(move |rule| (id(rule), extras(rule)))
    });
    rules.collect()
}

fn extras(rule: &config::RateRule) -> RuleExtras {
    let mut extras = RuleExtras::default();
    extras.message = rule.message.as_ref().map(|it| it.value.clone());
    extras.rate_key = rule
        .rate
        .as_ref()
        .map(|it| client_key(&it.key))
        .unwrap_or_default();
    extras.in_flight_key = rule
        .in_flight
        .as_ref()
        .map(|it| client_key(&it.key))
        .unwrap_or_default();
    extras.long_running_key = rule
        .long_running
        .as_ref()
        .map(|it| client_key(&it.key))
        .unwrap_or_default();
    extras.cost = rule.cost.as_ref().map(|it| {
        let burst = it.burst.map(|it| it.get().get().into());
        volume_spec(it.per_second.get().into(), burst, &it.key)
    });
    extras.bytes = rule.bytes.as_ref().map(lower_bytes);
    extras.stored_bytes = rule.stored_bytes.as_ref().map(lower_bytes);
    extras.continues = rule.is_continuing();
    extras.list_shape = rule.matches.list_shape.map(|configured| {
        let mut shape = ShapeMatch::default();
        shape.unpaged = configured.unpaged;
        shape.cluster_wide = configured.cluster_wide;
        shape.no_selector = configured.no_selector;
        shape.read_through = configured.read_through;
        shape
    });
    extras.sources = rule.matches.source_networks.as_ref().map(|terms| {
        let networks = |excludes: bool| {
            let terms = terms.iter().filter(|it| it.excludes == excludes);
            Networks::new(terms.flat_map(|it| it.pattern.networks()).copied())
        };
        let mut sources = SourceMatch::default();
        (sources.included, sources.excluded) = (networks(false), networks(true));
        sources
    });
    extras
}

fn lower_bytes(limit: &config::ByteRate) -> VolumeSpec {
    // Validation rejects zero.
    let per_second = NonZeroU64::new(limit.per_second.bytes()).unwrap_or(NonZeroU64::MIN);
    volume_spec(
        per_second,
        limit.burst.map(config::ByteSize::bytes),
        &limit.key,
    )
}

/// Converts a `cost` or `bytes` limit. The default burst is ten times the rate, because a single
/// list request often exceeds the limit for one second.
fn volume_spec(per_second: NonZeroU64, burst: Option<u64>, key: &[config::KeyField]) -> VolumeSpec {
    let burst = burst.unwrap_or(per_second.get().saturating_mul(10));
    VolumeSpec::new(per_second, burst, lower_key(key), client_key(key))
}

fn lower_match(matches: &config::Match) -> MatchSpec {
    let config::Match {
        users,
        groups,
        verbs,
        resources,
        namespaces,
        names,
        user_agents,
        non_resource_paths,
        // See `extras`.
        list_shape: _,
        source_networks: _,
    } = matches;
    MatchSpec {
        users: entries(users),
        groups: entries(groups),
        verbs: entries(verbs),
        resources: entries(resources),
        namespaces: entries(namespaces),
        names: entries(names),
        user_agents: entries(user_agents),
        non_resource_paths: entries(non_resource_paths),
    }
}

/// The entries of a match list as strings. An absent list becomes an empty one, which matches
/// everything. Validation rejects explicitly empty lists.
pub(super) fn entries<T: std::fmt::Display>(
    list: &Option<config::Located<config::Terms<T>>>,
) -> Vec<String> {
    let terms = list.iter().flat_map(|list| list.iter());
    terms.map(|term| term.value.to_string()).collect()
}
