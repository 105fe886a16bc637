//! The store through its public API: engines, the store handle, snapshots and the etcd listener.

mod ahead;
mod backup;
mod contract;
mod crash;
mod etcd;
mod follow;
mod import;
mod layers;
#[path = "../../../e2e/src/pki.rs"]
#[expect(
    dead_code,
    unreachable_pub,
    reason = "shared with the end-to-end library"
)]
mod pki;
mod store;
