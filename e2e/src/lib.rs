//! The harness of the end-to-end tests: the `sluice` binary, real Kubernetes and etcd programs
//! ("parts"), certificates and clients.
//!
//! Tests use free ports and temporary directories, and never the developer's kubeconfig. A process
//! is stopped when the value that owns it is dropped.

pub mod apiserver;
pub mod client;
mod compat;
pub mod component;
pub mod dev;
pub mod etcd;
pub mod fake;
mod freshness;
pub mod history;
pub mod kubectl;
pub mod lines;
pub mod load;
pub mod metrics;
pub mod namespace;
pub mod parts;
pub mod pki;
pub mod plane;
pub mod ports;
pub mod postgres;
pub mod process;
pub mod renewals;
pub mod robust;
pub mod site;
pub mod sluice;
pub mod stack;
pub mod store;
pub mod tcp_proxy;
pub mod threshold;
pub mod tikv;
pub mod workload;

/// A count or duration: `short` in `make test`, and `full` in `make test-long`.
pub fn scale<T>(short: T, full: T) -> T {
    match std::env::var_os("SLUICE_LONG") {
        Some(_) => full,
        None => short,
    }
}
