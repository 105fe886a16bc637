//! The gateway: the `sluice` binary, and the public paths of the crates below it.
//!
//! A request meets the modules in this order: [`listener`] accepts and terminates TLS, [`request`]
//! parses it, [`authn`] finds the caller, [`breakers`] and [`rules`] limit it, [`forward`] or
//! [`api`] responds, and [`audit`] records it. [`pipeline`] composes those stages, [`bootstrap`]
//! builds the process, and [`control`] publishes the configuration.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod admin;
mod aggregated_apis;
pub mod bootstrap;
pub mod cli;
mod compat;
pub mod control;
mod direct_api;
mod global_limits;
mod live;
pub mod pipeline;
mod publish;
pub mod snapshot;

#[expect(deprecated, reason = "the old path stays")]
pub use compat::flow;
pub use sluice_apiserver as api;
pub use sluice_core::net::{file_or_inline, forwarded, material, networks};
pub use sluice_core::runtime::{clock, drain, memory};
pub use sluice_core::{body, context, identity, request, status};
pub use sluice_migrate as migrate;
pub use sluice_migrate::etcd;
pub use sluice_observe::{audit, profile, telemetry};
pub use sluice_policy::{authn, breakers, rules};
pub use sluice_proxy::{forward, listener, upstream};
