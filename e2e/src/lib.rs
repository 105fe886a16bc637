//! The harness of the end-to-end tests: the `sluice` binary, real Kubernetes and etcd programs
//! ("parts"), certificates and clients.
//!
//! Tests use free ports and temporary directories, and never the developer's kubeconfig. A process
//! is stopped when the value that owns it is dropped.

pub mod apiserver;
pub mod browser;
pub mod client;
pub mod component;
pub mod dev;
pub mod etcd;
pub mod fake;
mod freshness;
pub mod history;
pub mod host;
pub mod kubectl;
pub mod lease;
pub mod lines;
pub mod load;
pub mod metrics;
pub mod parts;
pub mod plane;
pub mod postgres;
pub mod renewals;
pub mod robust;
pub mod site;
pub mod sluice;
pub mod stack;
pub mod store;
pub mod tcp_proxy;
pub mod tikv;
pub mod workload;

pub use sluice_testkit::{namespace, pki, ports, process, threshold};

/// A count or duration: `short` in `make test-e2e`, and `full` in `make test-long`.
pub fn scale<T>(short: T, full: T) -> T {
    match std::env::var_os("SLUICE_LONG") {
        Some(_) => full,
        None => short,
    }
}
