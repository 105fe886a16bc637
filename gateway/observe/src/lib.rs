//! What is recorded about requests: the [`audit`] log, client [`profile`]s, and [`telemetry`].
//!
//! This crate is internal. Programs use the paths that `sluice-gateway` re-exports.

pub mod audit;
pub mod profile;
pub mod telemetry;
