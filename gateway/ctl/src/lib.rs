//! The operator's client: it connects to the admin API of one gateway or of all its replicas, and to
//! the cluster of a kubeconfig. The commands that need nothing else are here too.
//!
//! This crate is internal, and must not depend on the server's wiring. Programs use the four types
//! that `sluice_gateway::cli` re-exports. The hidden modules serve the other commands of the
//! `sluice` binary, and may change in any release.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

#[doc(hidden)]
pub mod admin_client;
#[doc(hidden)]
pub mod audit_files;
#[doc(hidden)]
pub mod bin;
#[doc(hidden)]
pub mod clusters;
#[doc(hidden)]
pub mod connection;
#[doc(hidden)]
pub mod fleet;
#[doc(hidden)]
pub mod kubeconfig;
#[doc(hidden)]
pub mod output;
#[doc(hidden)]
pub mod overload;
#[doc(hidden)]
pub mod profile;
#[doc(hidden)]
pub mod progress;
#[doc(hidden)]
pub mod reload;
#[doc(hidden)]
pub mod top;
#[doc(hidden)]
pub mod usage;

mod keyboard;

use connection::ConnectionArgs;

pub use admin_client::{AdminClient, AdminClientError, AdminConnection};
pub use output::OutputFormat;

// The admin API reads the durations and patterns that commands pass on to it.
#[doc(hidden)]
pub use sluice_config::{PatternKind, parse_duration, unmatchable_pattern};
