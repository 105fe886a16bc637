//! `globalLimits` of the configuration file: the store through which replicas share rate limits.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::address::EndpointUrl;
use crate::located::Located;
use crate::path::FilePath;
use crate::units::Count;

/// An etcd API that all replicas reach, for rates with `global: true`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct GlobalLimits {
    /// The members of one etcd cluster, or a Sluice etcd listener, tried in order. At least one.
    pub endpoints: Located<Vec<Located<EndpointUrl>>>,
    /// Required for `https` endpoints.
    pub tls: Option<ClientTls>,
    /// The key that replicas write and watch. Replicas with the same key share their limits.
    #[serde(default = "default_key")]
    pub key: Located<String>,
    /// The number of replicas. While the store is unreachable, each admits that fraction of a rate.
    pub replicas: Count,
    /// Whether a breaker that is tripped, ramped or reset on one replica changes on all.
    #[serde(default)]
    pub share_breakers: bool,
}

/// TLS settings for a client that presents a certificate.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ClientTls {
    /// CAs of the server's certificate, PEM.
    pub ca_file: FilePath,
    /// Certificate chain, PEM, leaf first.
    pub cert_file: FilePath,
    /// Private key, PEM.
    pub key_file: FilePath,
}

fn default_key() -> Located<String> {
    Located::unwritten("/sluice/limits".to_owned())
}
