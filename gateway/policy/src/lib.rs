//! Decisions about a request: [`authn`] finds the caller, [`flow`] applies rules, limits and
//! circuit breakers, and [`guard`] stops catastrophic changes.
//!
//! This crate is internal. Programs use the paths that `sluice-gateway` re-exports.

pub mod authn;
pub mod flow;
pub mod guard;
