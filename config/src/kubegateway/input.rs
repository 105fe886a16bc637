//! The types of KubeGateway's `UpstreamCluster`.
//!
//! Unknown fields are errors, but server-generated metadata is ignored, so that the output of
//! `kubectl get -o yaml` loads. Values stay strings until translation, which reports all errors at
//! once.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::located::Located;

pub(super) type Texts = Option<Located<Vec<Located<String>>>>;
pub(super) type Text = Option<Located<String>>;
pub(super) type Number = Option<Located<i32>>;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Cluster {
    #[serde(rename = "apiVersion")]
    _api_version: IgnoredAny,
    #[serde(rename = "kind")]
    _kind: IgnoredAny,
    #[serde(deserialize_with = "crate::ignored::metadata")]
    pub(super) metadata: Metadata,
    pub(super) spec: Spec,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Metadata {
    pub(super) name: Located<String>,
    pub(super) annotations: Option<BTreeMap<String, Located<String>>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Spec {
    pub(super) servers: Option<Located<Vec<Endpoint>>>,
    pub(super) client_config: Option<Located<ClientConfig>>,
    pub(super) secure_serving: Option<Located<SecureServing>>,
    pub(super) flow_control: Option<FlowControl>,
    pub(super) dispatch_policies: Option<Located<Vec<Located<Policy>>>>,
    pub(super) logging: Option<Logging>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Endpoint {
    pub(super) endpoint: Located<String>,
    pub(super) disabled: Option<bool>,
}

/// How KubeGateway connects to the apiservers. The data fields and the token are base64.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct ClientConfig {
    pub(super) insecure: Option<Located<bool>>,
    pub(super) bearer_token: Text,
    pub(super) key_data: Text,
    pub(super) cert_data: Text,
    pub(super) ca_data: Text,
    pub(super) qps: Number,
    pub(super) burst: Number,
    pub(super) qps_divisor: Number,
    pub(super) server_name: Text,
}

/// The serving certificate and the client CA.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct SecureServing {
    pub(super) key_data: Text,
    pub(super) cert_data: Text,
    #[serde(rename = "clientCAData")]
    pub(super) client_ca_data: Text,
    pub(super) server_names: Option<Vec<Located<String>>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct FlowControl {
    pub(super) flow_control_schemas: Option<Vec<Located<Schema>>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Schema {
    pub(super) name: Located<String>,
    pub(super) exempt: Option<Exempt>,
    pub(super) max_requests_inflight: Option<Located<Max>>,
    pub(super) token_bucket: Option<Located<Bucket>>,
    pub(super) global_max_requests_inflight: Option<Located<Max>>,
    pub(super) global_token_bucket: Option<Located<Bucket>>,
    pub(super) strategy: Text,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Exempt {}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Max {
    #[serde(default)]
    pub(super) max: i32,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Bucket {
    #[serde(default)]
    pub(super) qps: i32,
    #[serde(default)]
    pub(super) burst: i32,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Policy {
    pub(super) strategy: Text,
    pub(super) upstream_subset: Texts,
    pub(super) flow_control_schema_name: Text,
    pub(super) log_mode: Text,
    pub(super) rules: Option<Located<Vec<Located<Rule>>>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Rule {
    pub(super) verbs: Texts,
    pub(super) api_groups: Texts,
    pub(super) resources: Texts,
    pub(super) resource_names: Texts,
    pub(super) users: Texts,
    pub(super) service_accounts: Option<Located<Vec<Located<ServiceAccount>>>>,
    pub(super) user_groups: Texts,
    #[serde(rename = "nonResourceURLs")]
    pub(super) non_resource_urls: Texts,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ServiceAccount {
    #[serde(default)]
    pub(super) namespace: String,
    #[serde(default)]
    pub(super) name: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Logging {
    pub(super) mode: Text,
}
