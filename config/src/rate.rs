//! `kind: RateRules`: rate and concurrency limits.
//!
//! Rules are tried in order, by file name and then by position, up to the first match that does not
//! continue. After a limit, the bans of other objects still apply. The `selector` module describes
//! the lists in a [`Match`].

use schemars::JsonSchema;
use serde::Deserialize;

use crate::address::SourceNetwork;
use crate::cluster::{Metadata, default_weight};
use crate::located::Located;
use crate::selector::{Glob, ResourceName, Terms, VerbName, admits, patterns};
use crate::units::{ByteSize, Count, PerSecond, TimeSpan};

/// Rules for one cluster or for all.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct RateRules {
    /// Always `sluice.io/v1alpha1`.
    pub api_version: String,
    /// Always `RateRules`.
    pub kind: String,
    /// With a rule's name, this name is the ID under which a limit's state survives reloads.
    #[serde(deserialize_with = "crate::ignored::metadata")]
    pub metadata: Metadata,
    /// The rules.
    pub spec: RateRulesSpec,
}

/// Rules and their cluster.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct RateRulesSpec {
    /// A cluster's name, `local` for the embedded API server, or `*` for all of them.
    pub cluster: Located<String>,
    /// In the order in which they are tried; at least one.
    pub rules: Located<Vec<RateRule>>,
}

/// One rule.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct RateRule {
    /// Unique within its object.
    pub name: Located<String>,
    /// The requests that it applies to. Defaults to all.
    #[serde(default, rename = "match")]
    pub matches: Match,
    /// Whether it is enforced.
    #[serde(default)]
    pub mode: Mode,
    /// Whether later rules apply as well. Without this key, only the `refuse` rules of other objects
    /// do. A rule with only `sendTo` always continues.
    #[serde(rename = "continue")]
    pub continues: Option<Located<bool>>,
    /// Admits matching requests without a limit, and skips later rules.
    #[serde(default)]
    pub exempt: Located<bool>,
    /// Rejects all matching requests. With the verb `delete`, it also rejects `deletecollection`.
    pub refuse: Option<Located<Refuse>>,
    /// Added to the rejections by `refuse` or by a limit, such as whom to ask.
    pub message: Option<Located<String>>,
    /// Rules in one object with the same `share` use one set of counters. Their limits must be
    /// equal.
    pub share: Option<Located<String>>,
    /// A limit on the request rate.
    pub rate: Option<Rate>,
    /// A limit on the work caused in the apiservers.
    pub cost: Option<CostRate>,
    /// A limit on response bytes.
    pub bytes: Option<ByteRate>,
    /// A limit on the bytes that writes store.
    pub stored_bytes: Option<ByteRate>,
    /// A limit on concurrent short requests.
    pub in_flight: Option<InFlight>,
    /// A limit on concurrent watches, logs and tunnels.
    pub long_running: Option<LongRunning>,
    /// The subsets to route requests to, by weight. Defaults to all endpoints.
    #[serde(default)]
    pub send_to: Located<Vec<SendTo>>,
    /// Whether its requests skip the bans of later objects although no key says so. Only the
    /// conversion of an old `lastGoodFile` sets this.
    #[serde(skip)]
    pub lifts_all_bans: bool,
    /// Whether it refuses `deletecollection` only where `match` selects that. Only the conversion of
    /// an old `lastGoodFile` sets this.
    #[serde(skip)]
    pub spares_collections: bool,
}

impl RateRule {
    /// Whether later rules also apply to the requests that this one admits.
    #[must_use]
    pub fn is_continuing(&self) -> bool {
        self.only_routes() || self.continues.as_ref().is_some_and(|flag| **flag)
    }

    /// Whether the requests that it admits also skip the bans of later objects.
    #[must_use]
    pub fn lifts_other_bans(&self) -> bool {
        self.lifts_all_bans || self.is_exception()
    }

    /// Whether one of its keys says that no later rule applies.
    pub(crate) fn is_exception(&self) -> bool {
        *self.exempt || self.continues.as_ref().is_some_and(|flag| !**flag)
    }

    /// Whether it refuses `deletecollection`. A ban on `delete` does, unless it excludes that verb.
    /// Its `names` do not narrow that, because a collection can contain an object of any name.
    #[must_use]
    pub fn bans_collections(&self) -> bool {
        let verbs = &self.matches.verbs;
        let admits_verb = |name: &str| admits(verbs, |verb| ["*", name].contains(&verb.as_str()));
        let is_excluded = patterns(verbs, true).any(|verb| *verb == VerbName::DELETE_COLLECTION);
        self.refuse.is_some()
            && !self.spares_collections
            && !is_excluded
            && (admits_verb("delete") || admits_verb("deletecollection"))
    }

    /// Whether it has `sendTo`, and neither limits, exempts nor refuses.
    #[must_use]
    pub fn only_routes(&self) -> bool {
        !self.send_to.is_empty() && !self.has_limit() && !*self.exempt && self.refuse.is_none()
    }

    /// The `key` of each limit that it has.
    pub fn limit_keys(&self) -> impl Iterator<Item = &Located<Vec<KeyField>>> {
        let keys = [
            self.rate.as_ref().map(|limit| &limit.key),
            self.in_flight.as_ref().map(|limit| &limit.key),
            self.long_running.as_ref().map(|limit| &limit.key),
            self.cost.as_ref().map(|limit| &limit.key),
            self.bytes.as_ref().map(|limit| &limit.key),
            self.stored_bytes.as_ref().map(|limit| &limit.key),
        ];
        keys.into_iter().flatten()
    }

    pub(crate) fn has_limit(&self) -> bool {
        self.limit_keys().next().is_some()
    }
}

/// A weighted route to a subset.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct SendTo {
    /// A subset's name.
    pub subset: Located<String>,
    /// Its relative share of the requests.
    #[serde(default = "default_weight")]
    pub weight: Count,
}

/// Selects requests. Every field that is set must match, and an absent field matches anything. In a
/// list, `*` is a wildcard and `-x` excludes `x`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Match {
    /// User names.
    pub users: Option<Located<Terms<Glob>>>,
    /// Groups. `-x` excludes every member of `x`, whatever their other groups.
    pub groups: Option<Located<Terms<Glob>>>,
    /// Verbs.
    pub verbs: Option<Located<Terms<VerbName>>>,
    /// Resources, as `resource[.group][/subresource]`. `*` includes subresources. If only
    /// `nonResourcePaths` is set, no resource matches.
    pub resources: Option<Located<Terms<ResourceName>>>,
    /// Namespaces. `""` matches cluster-scoped and all-namespace requests.
    pub namespaces: Option<Located<Terms<Glob>>>,
    /// Object names. `""` matches requests without a name.
    pub names: Option<Located<Terms<Glob>>>,
    /// User agents. `""` matches requests without one.
    pub user_agents: Option<Located<Terms<Glob>>>,
    /// Non-resource paths, in which `*` also matches slashes. If only `resources` is set, no path
    /// matches.
    pub non_resource_paths: Option<Located<Terms<Glob>>>,
    /// Matches only lists and streaming lists of this shape.
    pub list_shape: Option<ListShape>,
    /// Client addresses.
    pub source_networks: Option<Located<Terms<SourceNetwork>>>,
}

/// Properties of a list. Each that is given must have that value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ListShape {
    /// All objects come in one response.
    pub unpaged: Option<bool>,
    /// It names no namespace.
    pub cluster_wide: Option<bool>,
    /// It has neither a label nor a field selector.
    pub no_selector: Option<bool>,
    /// The apiserver may have to ask etcd.
    pub read_through: Option<bool>,
}

/// A limit in cost units per second.
#[derive(Clone, Debug, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct CostRate {
    /// Sustained units per second.
    pub per_second: Count,
    /// Units that may be owed; ten seconds' worth without it.
    pub burst: Option<Count>,
    /// The fields that select a bucket. Defaults to the user; empty means one bucket for all.
    #[serde(default = "default_key")]
    pub key: Located<Vec<KeyField>>,
}

/// A limit in bytes per second.
#[derive(Clone, Debug, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ByteRate {
    /// Sustained bytes per second.
    pub per_second: Located<ByteSize>,
    /// Bytes that may be owed; ten seconds' worth without it.
    pub burst: Option<ByteSize>,
    /// The fields that select a bucket. Defaults to the user; empty means one bucket for all.
    #[serde(default = "default_key")]
    pub key: Located<Vec<KeyField>>,
}

/// Whether a rule or policy acts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Mode {
    /// It does.
    #[default]
    Enforce,
    /// It only counts what it would have done; requests go on to the next rule.
    Observe,
    /// It does nothing; requests go on to the next rule.
    Off,
}

/// The error for requests that a rule always rejects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Refuse {
    /// 429 with `Retry-After`, as from an open breaker.
    Busy,
    /// 403.
    Forbidden,
}

/// A request rate limit, with one token bucket per key.
#[derive(Clone, Debug, PartialEq, Deserialize, JsonSchema)]
#[serde(from = "RawRate")]
pub struct Rate {
    /// Sustained requests per `period`.
    pub per_second: Count,
    /// One second, unless `perSecond` was written with decimals: 0.2 is one request in five seconds.
    pub period: TimeSpan,
    /// The bucket's size. Defaults to [`Rate::default_burst`].
    pub burst: Option<Count>,
    /// How long a request may wait for its token. By default, it is rejected immediately.
    pub wait: Option<Located<TimeSpan>>,
    /// Whether all replicas share the limit.
    pub global: Located<bool>,
    /// The fields that select a bucket. Defaults to the user; empty means one bucket for all.
    pub key: Located<Vec<KeyField>>,
}

impl Rate {
    /// The requests of one second, rounded up.
    #[must_use]
    pub fn default_burst(&self) -> Count {
        let seconds = u32::try_from(self.period.get().as_secs()).unwrap_or(u32::MAX);
        let burst = self.per_second.get().get().div_ceil(seconds.max(1));
        Count::new(burst).unwrap_or(self.per_second)
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct RawRate {
    per_second: PerSecond,
    burst: Option<Count>,
    wait: Option<Located<TimeSpan>>,
    #[serde(default)]
    global: Located<bool>,
    #[serde(default = "default_key")]
    key: Located<Vec<KeyField>>,
}

impl From<RawRate> for Rate {
    fn from(written: RawRate) -> Self {
        Rate {
            per_second: written.per_second.count,
            period: written.per_second.period,
            burst: written.burst,
            wait: written.wait,
            global: written.global,
            key: written.key,
        }
    }
}

/// A limit on concurrent short requests, per key.
#[derive(Clone, Debug, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct InFlight {
    /// The most concurrent requests.
    pub max: Count,
    /// The fields that select a counter. Defaults to the user; empty means one counter for all.
    #[serde(default = "default_key")]
    pub key: Located<Vec<KeyField>>,
    /// A queue for requests over the limit. By default, they are rejected immediately.
    pub queue: Option<Located<Queue>>,
}

/// A limit on concurrent long-running requests, per key. It has no queue, because a permit can take
/// hours to free up.
#[derive(Clone, Debug, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct LongRunning {
    /// The most concurrent requests.
    pub max: Count,
    /// The fields that select a counter. Defaults to the user; empty means one counter for all.
    #[serde(default = "default_key")]
    pub key: Located<Vec<KeyField>>,
}

/// The queue of a concurrency limit.
#[derive(Clone, Debug, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Queue {
    /// The most waiting requests per key.
    pub max: Located<Count>,
    /// How long a request waits before it is rejected.
    pub wait: Located<TimeSpan>,
}

/// A request field that a limit is keyed by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum KeyField {
    /// The user's name.
    User,
    /// The verb.
    Verb,
    /// Group, resource and subresource.
    Resource,
    /// The namespace.
    Namespace,
    /// The client's IP address.
    SourceAddress,
    /// The `User-Agent` header.
    UserAgent,
}

impl KeyField {
    /// The field's name in configuration files.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            KeyField::User => "user",
            KeyField::Verb => "verb",
            KeyField::Resource => "resource",
            KeyField::Namespace => "namespace",
            KeyField::SourceAddress => "sourceAddress",
            KeyField::UserAgent => "userAgent",
        }
    }
}

fn default_key() -> Located<Vec<KeyField>> {
    Located::without_position(vec![KeyField::User])
}
