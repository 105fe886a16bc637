//! Endpoint health: active probes, and outlier detection from the outcomes of real requests.

pub(super) mod divert;
mod ejection;
pub(super) mod failure;
mod feeds;
mod latency;
pub(super) mod outlier;
pub(super) mod peer;
pub(super) mod probe;
pub(super) mod proof;
mod stall;
