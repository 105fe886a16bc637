//! The store through its public API: engines, the store handle, snapshots and the etcd listener.

mod ahead;
mod backup;
mod contract;
mod crash;
mod etcd;
mod follow;
mod import;
mod layers;
mod store;

use sluice_testkit::pki;
