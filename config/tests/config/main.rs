//! Tests of the configuration crate through its public API.

mod examples;
mod faults;
mod kubegateway;
mod reference;
