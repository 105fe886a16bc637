//! `kind: OverloadPolicy`: adaptive protection of a cluster's apiservers.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::cluster::Metadata;
use crate::located::Located;
use crate::rate::Mode;
use crate::selector::{Glob, Terms};
use crate::units::{Count, TimeSpan};

/// The overload protection of one cluster.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
#[non_exhaustive]
pub struct OverloadPolicy {
    /// Always `sluice.io/v1alpha1`.
    pub api_version: String,
    /// Always `OverloadPolicy`.
    pub kind: String,
    /// Its name.
    #[serde(deserialize_with = "crate::ignored::metadata")]
    pub metadata: Metadata,
    /// The settings.
    pub spec: OverloadSpec,
}

/// The cluster, and the few things that can be tuned.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
#[non_exhaustive]
pub struct OverloadSpec {
    /// The name of an `UpstreamCluster`.
    pub cluster: Located<String>,
    /// With `observe`, it only counts what it would have queued and shed.
    #[serde(default)]
    pub mode: Mode,
    /// How long a request may wait for its turn.
    #[serde(default = "default_max_wait")]
    pub max_wait: Located<TimeSpan>,
    /// Further users of the system lane.
    pub system_users: Option<Located<Terms<Glob>>>,
    /// Further groups of the system lane.
    pub system_groups: Option<Located<Terms<Glob>>>,
    /// Trips the breakers of clients that cause a lasting overload.
    pub client_breakers: Option<ClientBreakers>,
}

/// When a client's breaker trips by itself, and how it is released.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
#[non_exhaustive]
pub struct ClientBreakers {
    /// How many times its fair share a client has to ask for.
    #[serde(default = "default_factor")]
    pub factor: Count,
    /// For how long, during overload.
    #[serde(default = "default_after")]
    pub after: Located<TimeSpan>,
    /// How long the breaker stays open.
    #[serde(default = "default_minute")]
    pub open_for: Located<TimeSpan>,
    /// How long the ramp after that takes.
    #[serde(default = "default_minute")]
    pub ramp_over: Located<TimeSpan>,
}

fn default_max_wait() -> Located<TimeSpan> {
    Located::unwritten(TimeSpan::from_secs(10))
}

fn default_factor() -> Count {
    Count::of(10)
}

fn default_after() -> Located<TimeSpan> {
    Located::unwritten(TimeSpan::from_secs(30))
}

fn default_minute() -> Located<TimeSpan> {
    Located::unwritten(TimeSpan::from_secs(60))
}
