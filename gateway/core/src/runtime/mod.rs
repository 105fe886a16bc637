//! Process-wide services: the clock, per-core runtimes, shutdown, memory pressure, log rate limits.

pub mod clock;
pub mod drain;
pub mod lanes;
pub mod log_limit;
pub mod memory;

pub use crate::compat::ration;
