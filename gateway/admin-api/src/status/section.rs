//! The sections of `sluice status`, which gateways and their clients both fill.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The heading of a section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SectionName {
    Replicas,
    Apiservers,
    Reload,
    Breakers,
    Cache,
    #[serde(rename = "etcd")]
    Etcd,
    Errors,
    Access,
    Host,
    Deletions,
    Clients,
    Observing,
    Balancers,
    #[serde(rename = "Via Sluice")]
    ViaSluice,
    /// From a newer gateway.
    #[serde(untagged)]
    Unknown(String),
}

impl fmt::Display for SectionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
