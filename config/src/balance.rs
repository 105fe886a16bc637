//! Endpoint subsets and load balancing settings.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::address::EndpointUrl;
use crate::located::Located;
use crate::units::TimeSpan;

/// A named group of a cluster's endpoints that rules can route to, selected by URL or by labels.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Subset {
    /// Unique within the cluster.
    pub name: Located<String>,
    /// Endpoint URLs from `spec.endpoints`. Mutually exclusive with `labels`.
    #[serde(default)]
    pub endpoints: Vec<Located<EndpointUrl>>,
    /// Selects the endpoints that have all of these labels. Mutually exclusive with `endpoints`.
    #[serde(default)]
    pub labels: Vec<Located<String>>,
    /// Keeps requests in the subset even if none of its endpoints is healthy. By default, they fall
    /// back to the other endpoints.
    #[serde(default)]
    pub strict: bool,
}

/// Load balancing settings.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct Balance {
    /// How long a recovered endpoint takes to reach its full weight. `0s` disables slow start.
    pub slow_start: TimeSpan,
}

impl Default for Balance {
    fn default() -> Self {
        Balance {
            slow_start: TimeSpan::from_secs(10),
        }
    }
}
