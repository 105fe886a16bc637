//! `globalLimits` of the configuration file: the store through which replicas share rate limits.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::address::EndpointUrl;
use crate::located::Located;
use crate::path::FilePath;
use crate::units::Count;

/// The etcd API through which all replicas share the rate limits that have `global: true`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct GlobalLimits {
    /// The members of one etcd cluster, or a Sluice etcd listener, tried in order. At least one.
    pub endpoints: Located<Vec<Located<EndpointUrl>>>,
    /// The TLS settings. Required for `https` endpoints.
    pub tls: Option<ClientTls>,
    /// The etcd key that replicas write and watch. Replicas with the same key share their limits.
    #[serde(default = "default_key")]
    pub key: Located<String>,
    /// The number of replicas. While the store is unreachable, each admits a global rate divided by
    /// this number.
    pub replicas: Count,
    /// Whether a manual trip, ramp or reset of a circuit breaker applies to all replicas.
    #[serde(default)]
    pub share_breakers: bool,
}

/// TLS settings for a client that presents a certificate.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ClientTls {
    /// The CAs that verify the server's certificate, in PEM.
    pub ca_file: FilePath,
    /// The client's certificate chain in PEM, leaf first.
    pub cert_file: FilePath,
    /// The client's private key, in PEM.
    pub key_file: FilePath,
}

fn default_key() -> Located<String> {
    Located::without_position("/sluice/limits".to_owned())
}
