//! Leases, which delete their keys when they expire.
//!
//! A lease and its keys are part of the state and the log. Its deadline is only in
//! `expiry::Expiry`, and restarts at the full TTL when the store is opened, so that no lease
//! expires early.

pub(crate) mod expiry;

use std::time::Duration;

use bytes::Bytes;

/// The current state of a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseView {
    /// The granted TTL, which each renewal restores.
    pub granted: Duration,
    /// The remaining TTL.
    pub remaining: Duration,
    /// The attached keys, in order.
    pub keys: Vec<Bytes>,
}
