//! Fault injection against the `sluice` binary: failing upstreams, slow and hostile clients, broken
//! files, overload and restarts.
//!
//! `make test-e2e` runs each case briefly and asserts outcomes, order, counts and loose memory limits.
//! `make faults` runs them at full length on a release build, with limits on time, memory and rates.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

mod audits;
mod clients;
mod cut_off;
mod degraded;
mod files;
mod frames;
mod herd;
mod inputs;
mod isolation;
mod memory;
mod neighbour;
mod priority;
mod queues;
mod rate_wait;
mod reloads;
mod rig;
mod rolling;
mod routes;
mod slow;
mod storms;
mod uploads;
mod upstreams;
mod workers;
