//! Decisions about a request: [`authn`] finds the caller, [`flow`] applies rules, limits and
//! circuit breakers, [`guard`] stops catastrophic changes, and [`overload`] queues what the
//! apiservers have no room for.
//!
//! This crate is internal. Programs use the paths that `sluice-gateway` re-exports.

pub mod authn;
pub mod cost;
pub mod flow;
pub mod guard;
pub mod overload;
