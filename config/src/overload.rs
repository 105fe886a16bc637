//! `kind: OverloadPolicy`: adaptive protection of a cluster's apiservers.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::cluster::Metadata;
use crate::located::Located;
use crate::rate::Mode;
use crate::selector::{Glob, Terms};
use crate::units::{ByteSize, Count, TimeSpan};

/// The overload protection of one cluster. A cluster without one has the default settings.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct OverloadPolicy {
    /// Always `sluice.io/v1alpha1`.
    pub api_version: String,
    /// Always `OverloadPolicy`.
    pub kind: String,
    /// The policy's name.
    #[serde(deserialize_with = "crate::ignored::metadata")]
    pub metadata: Metadata,
    /// The settings.
    pub spec: OverloadSpec,
}

/// The settings of an `OverloadPolicy`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct OverloadSpec {
    /// The name of an `UpstreamCluster`.
    pub cluster: Located<String>,
    /// With `observe`, no request is queued or rejected; those that would be are only counted.
    #[serde(default)]
    pub mode: Mode,
    /// How long a request may wait in the queue before it gets a 429. A watch of one named object
    /// may wait for a minute.
    #[serde(default = "default_max_wait")]
    pub max_wait: Located<TimeSpan>,
    /// Additional users whose requests have system priority.
    pub system_users: Option<Located<Terms<Glob>>>,
    /// Additional groups whose requests have system priority.
    pub system_groups: Option<Located<Terms<Glob>>>,
    /// Automatically trips the circuit breaker of a client that causes sustained overload.
    pub client_breakers: Option<ClientBreakers>,
    /// Follows the size of etcd's database, and keeps one client from filling it.
    pub etcd: Option<EtcdSpace>,
    /// Names the clients whose writes could fill an apiserver's memory, or holds them back.
    #[serde(default)]
    pub apiserver_memory: MemoryProtection,
}

/// The protection of the apiservers' memory.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct MemoryProtection {
    /// The memory limit of each apiserver. Without it, that is taken from its mirror pod.
    pub limit: Option<Located<ByteSize>>,
    /// Writers are held back only with `enforce`, and only if the policy enforces too.
    #[serde(default = "default_memory_mode")]
    pub mode: Mode,
}

impl Default for MemoryProtection {
    fn default() -> Self {
        MemoryProtection {
            limit: None,
            mode: default_memory_mode(),
        }
    }
}

/// The protection of etcd's space.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct EtcdSpace {
    /// etcd's `--quota-backend-bytes`. Without it, that is taken from etcd's mirror pods.
    pub quota: Option<Located<ByteSize>>,
    /// Whether writers are held back. It only observes if the policy does.
    #[serde(default)]
    pub mode: Mode,
}

/// When a client's circuit breaker trips automatically, and how it closes again.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ClientBreakers {
    /// The breaker trips when a client's demand is this many times its fair share.
    #[serde(default = "default_factor")]
    pub factor: Count,
    /// How long that demand must last, during overload, before the breaker trips.
    #[serde(default = "default_after")]
    pub after: Located<TimeSpan>,
    /// How long the breaker stays open.
    #[serde(default = "default_minute")]
    pub open_for: Located<TimeSpan>,
    /// How long the client's admitted traffic then takes to rise from 5 % to 100 %.
    #[serde(default = "default_minute")]
    pub ramp_over: Located<TimeSpan>,
}

impl OverloadSpec {
    /// `maxWait` where it is not given, as for a cluster without a policy.
    pub const DEFAULT_MAX_WAIT: TimeSpan = TimeSpan::from_secs(10);
}

fn default_max_wait() -> Located<TimeSpan> {
    Located::without_position(OverloadSpec::DEFAULT_MAX_WAIT)
}

/// The cost of a write is an estimate, and no default may hold a client back on that.
fn default_memory_mode() -> Mode {
    Mode::Observe
}

fn default_factor() -> Count {
    Count::of(10)
}

fn default_after() -> Located<TimeSpan> {
    Located::without_position(TimeSpan::from_secs(30))
}

fn default_minute() -> Located<TimeSpan> {
    Located::without_position(TimeSpan::from_secs(60))
}
