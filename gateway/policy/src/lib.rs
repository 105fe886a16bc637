//! Decisions about a request: [`authn`] finds the caller, [`flow`] applies rules, limits and
//! circuit breakers.
//!
//! This crate is internal. Programs use the paths that `sluice-gateway` re-exports.

pub mod authn;
pub mod flow;
