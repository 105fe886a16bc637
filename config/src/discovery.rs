//! Discovery of a cluster's endpoints, in addition to the configured ones.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::address::EndpointUrl;
use crate::located::Located;
use crate::units::TimeSpan;

/// The source of endpoints. Exactly one must be set. Configured endpoints are the fallback when no
/// discovered one is usable.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Discovery {
    /// Resolves a DNS name.
    pub dns: Option<Dns>,
    /// Reads the cluster's own `default/kubernetes` EndpointSlice.
    pub kubernetes: Option<Slice>,
}

/// DNS discovery. Each address becomes an endpoint.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Dns {
    /// `https://name:port`. Certificates must be valid for that name, or for `tls.serverName`.
    pub url: Located<EndpointUrl>,
    /// The time between lookups, with 10 % jitter.
    #[serde(default = "default_dns_interval")]
    pub interval: Located<TimeSpan>,
}

/// Discovery through the EndpointSlice that kube-apiservers maintain.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Slice {
    /// The polling interval, if the slice cannot be watched.
    #[serde(default = "default_slice_interval")]
    pub interval: Located<TimeSpan>,
}

/// The usual TTL of cluster DNS.
fn default_dns_interval() -> Located<TimeSpan> {
    Located::without_position(TimeSpan::from_secs(30))
}

/// A stopped apiserver leaves the slice after 15 seconds.
fn default_slice_interval() -> Located<TimeSpan> {
    Located::without_position(TimeSpan::from_secs(5))
}
