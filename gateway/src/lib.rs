//! The gateway: the `sluice` binary, which composes the crates below it.
//!
//! `pipeline` composes the stages of a request, `bootstrap` builds the process, and [`control`]
//! publishes the configuration.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod admin;
mod bootstrap;
pub mod cli;
pub mod control;
mod direct_api;
mod global_limits;
mod live;
mod pipeline;
mod publish;
mod serving;
mod snapshot;

pub use pipeline::{Gateway, GatewayOptions};
pub use snapshot::{ClusterState, Route, RoutingSnapshot, Target};
