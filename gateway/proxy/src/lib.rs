//! Both sides of the proxy: [`listener`] accepts clients, [`upstream`] balances over kube-apiservers
//! and pools connections to them, and [`forward`] sends a request and streams its response.
//!
//! This crate is internal. Programs use the paths that `sluice-gateway` re-exports.

pub mod forward;
mod http2;
pub mod listener;
pub mod upstream;
