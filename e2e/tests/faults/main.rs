//! Fault injection against the `sluice` binary: failing upstreams, slow and hostile clients, broken
//! files, overload and restarts.
//!
//! `make test` runs each case briefly and asserts outcomes, order and counts. `make faults` runs
//! them at full length on a release build, and checks limits on time, memory and rates as well.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

mod audits;
mod clients;
mod cut_off;
mod files;
mod frames;
mod freezable_proxy;
mod handover;
mod herd;
mod inputs;
mod isolation;
mod memory;
mod neighbour;
mod priority;
mod queues;
mod reloads;
mod rig;
mod rolling;
mod routes;
mod slow;
mod storms;
mod upstreams;
mod workers;
