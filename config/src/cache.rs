//! `kind: CachePolicy`: which resources of a cluster the watch cache serves.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::cluster::Metadata;
use crate::located::Located;
use crate::rate::Mode;
use crate::units::{ByteSize, Count, TimeSpan};

/// The watch cache of one cluster.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
#[non_exhaustive]
pub struct CachePolicy {
    /// Always `sluice.io/v1alpha1`.
    pub api_version: String,
    /// Always `CachePolicy`.
    pub kind: String,
    /// Its name.
    #[serde(deserialize_with = "crate::ignored::metadata")]
    pub metadata: Metadata,
    /// The settings.
    pub spec: CachePolicySpec,
}

/// What is cached, and within which limits.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
#[non_exhaustive]
pub struct CachePolicySpec {
    /// The name of an `UpstreamCluster`.
    pub cluster: Located<String>,
    /// With `observe`, every read is forwarded, and the cache only counts and compares.
    #[serde(default)]
    pub mode: Mode,
    /// Each is `plural` or `plural.group`.
    pub resources: Located<Vec<Located<String>>>,
    /// For everything that the cache holds or keeps alive.
    #[serde(default = "default_memory_limit")]
    pub memory_limit: Located<ByteSize>,
    /// How long reads are served while no apiserver is reachable.
    pub stale_for: Option<Located<TimeSpan>>,
    /// The interval between comparisons with the apiserver.
    #[serde(default = "default_verify_every")]
    pub verify_every: Located<TimeSpan>,
    /// Large lists of these resources that may be forwarded at once.
    #[serde(default = "default_max_forwarded_lists")]
    pub max_forwarded_lists: Count,
    /// A consistent read with a smaller result is forwarded, unless others arrive with it or the
    /// apiservers are short of capacity.
    #[serde(default = "default_forward_below")]
    pub forward_below: ByteSize,
    /// How long events may wait for further ones, for a client with 100 or more watches.
    pub batch_events: Option<Located<TimeSpan>>,
    /// The apiservers' `--etcd-prefix`, if they store in this process's metastore.
    pub metastore_prefix: Option<Located<String>>,
    /// How cached reads are authorized.
    #[serde(default)]
    pub authorization: CacheAuthorization,
    /// Who writes the renewals of node Leases.
    #[serde(default)]
    pub node_leases: NodeLeases,
}

/// Who writes the renewals of node Leases. By default, the apiservers write all of them.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
#[non_exhaustive]
pub struct NodeLeases {
    /// Lets the gateway write most renewals straight to its metastore. They then pass neither the
    /// apiservers' audit log nor admission that is configured outside the API.
    pub local: Located<bool>,
}

impl Default for NodeLeases {
    fn default() -> Self {
        NodeLeases {
            local: Located::unwritten(false),
        }
    }
}

/// How cached reads are authorized. By default, each needs a `SubjectAccessReview`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
#[non_exhaustive]
pub struct CacheAuthorization {
    /// Declares that the apiservers authorize with Node and RBAC alone, so that the gateway may
    /// allow reads by itself.
    #[serde(default)]
    pub local: bool,
}

fn default_memory_limit() -> Located<ByteSize> {
    Located::unwritten(ByteSize::from_mib(1024))
}

fn default_forward_below() -> ByteSize {
    ByteSize::from_mib(64)
}

fn default_verify_every() -> Located<TimeSpan> {
    Located::unwritten(TimeSpan::from_secs(600))
}

fn default_max_forwarded_lists() -> Count {
    Count::of(8)
}
