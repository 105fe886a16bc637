//! `globalLimits` of the process file: where replicas tell each other what they have admitted.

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
    /// Members of one etcd, or a Sluice's etcd listener, tried in turn; at least one.
    pub endpoints: Located<Vec<Located<EndpointUrl>>>,
    /// For `https`.
    pub tls: Option<ClientTls>,
    /// The one key that is written and watched; replicas with the same count together.
    #[serde(default = "default_key")]
    pub key: Located<String>,
    /// How many replicas run: while the store is out, each admits one part in so many.
    pub replicas: Count,
    /// Whether a breaker that is tripped, ramped or reset on one replica changes on all.
    #[serde(default)]
    pub share_breakers: bool,
}

/// A client's side of mutual TLS.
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
