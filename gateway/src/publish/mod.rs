//! Lists gateway replicas as the endpoints of the `kubernetes` Service.
//!
//! The apiservers keep reconciling its EndpointSlice, and each replica is a mutating `webhook` on
//! their writes. If no replica responds, the apiservers' own list is stored, so nothing has to clean
//! up after a dead one. An apiserver writes only while the slice differs from its list, so the
//! `publisher` causes a write when this replica joins or leaves.

mod address;
mod calls;
mod connector;
pub(crate) mod manifest;
mod objects;
mod patch;
mod publisher;
mod webhook;

pub(crate) use address::{local_address, lookup, source_address};
pub(crate) use objects::{SERVICE, Slice, Write, apiservers, listed_apiservers};
pub(crate) use publisher::{Publisher, withdraw};
pub(crate) use webhook::{Replica, Webhook};

/// What the live checks know about the default cluster's pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Setup {
    /// No check has found `pods.yaml` applied.
    #[default]
    NotApplied,
    /// It is applied, and no check has shown whether pods could use this replica.
    Unchecked,
    Usable,
    Unusable,
}

/// What the Service lists, for the metrics and `sluice status`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    /// Whether `pods.yaml` is applied.
    pub(crate) is_applied: bool,
    pub(crate) gateways: usize,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum PublishError {
    #[error("no apiserver is ready")]
    NoApiserver,
    #[error("the Endpoints object does not list the apiservers")]
    NoEndpoints,
    #[error("a write of the EndpointSlice does not list it")]
    NotListed,
    #[error("no check has shown that pods could use it")]
    Unchecked,
    #[error(transparent)]
    Request(#[from] sluice_kube::Error),
}

impl PublishError {
    pub(crate) fn fix(&self) -> &'static str {
        match self {
            Self::NoEndpoints => "remove --endpoint-reconciler-type=none from the apiservers",
            Self::NotListed => {
                "apply a pods.yaml that names this replica in the Service's IP family, and run `sluice check --live`"
            }
            _ => "run `sluice check --live`",
        }
    }
}
