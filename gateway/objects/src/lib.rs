//! Kubernetes objects without a client or a store: kinds, metadata, selectors, tables, and the
//! readers of their JSON and protobuf.
//!
//! This crate is internal. Programs use the paths that `sluice-gateway` re-exports.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod builtin;
mod compat;
pub mod errors;
pub mod json_path;
pub mod merge;
pub mod meta;
pub mod names;
pub mod object;
pub mod protobuf;
pub mod raw;
pub mod rbac;
pub mod resource;
pub mod selectors;
pub mod table;
#[doc(hidden)]
pub mod timeout;

pub use compat::seek;
