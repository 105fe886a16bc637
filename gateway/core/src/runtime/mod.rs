//! Process-wide services: the clock, per-core runtimes, shutdown, memory pressure, log rate limits.

pub mod clock;
pub mod drain;
pub mod lanes;
pub mod memory;
pub mod ration;
