//! From what operators write to the plain values that the live parts take, one file a kind.
//!
//! Every struct is taken apart field by field, so that a key which is accepted and then forgotten
//! does not compile.

mod bin;
mod cache;
mod clients;
mod cluster;
mod guards;
mod overload;
mod process;
mod rate;

pub(crate) use bin::lower_bin;
pub(super) use cache::lower_cache;
pub(super) use clients::{AuthnPlan, FrontProxiesPlan, IssuerPlan, KeysPlan, TokensPlan};
pub(super) use cluster::{ClusterPlan, lower_cluster, material};
pub(super) use guards::{allowing_increases, lower_guard, lower_guard_webhook, lower_guards};
pub(super) use overload::lower_overload;
pub(crate) use process::lower_replicas;
pub(super) use process::{TlsPlan, lower_admin, lower_api, lower_listen};
pub(super) use rate::{lower_extras, lower_rates};

#[cfg(test)]
mod tests;
