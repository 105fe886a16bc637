//! Decisions about a request: [`authn`] finds the caller, [`breakers`] and [`rules`] stop or limit
//! it, and [`overload`] queues what the apiservers have no room for.
//!
//! This crate is internal. Programs use the paths that `sluice-gateway` re-exports.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod authn;
pub mod breakers;
mod compat;
mod matching;
pub mod overload;
mod rejection;
pub mod rules;

#[expect(deprecated, reason = "the old paths stay")]
pub use compat::{cost, flow, guard};

#[cfg(test)]
fn test_request(method: http::Method, uri: &str) -> sluice_core::request::RequestInfo {
    let uri = uri.parse().unwrap();
    let headers = http::HeaderMap::new();
    sluice_core::request::RequestInfo::parse(&method, &uri, &headers).unwrap()
}
