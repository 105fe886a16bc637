//! A hash of every key's latest version at a revision, in key order.
//!
//! `HashKV` returns it, and it is used to compare a store with a snapshot. Superseded versions, the
//! set of leases and the compact revision do not affect it.

use crate::Record;

/// A running hash of records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest(u32);

impl Digest {
    /// Adds the next record in key order.
    pub fn add(&mut self, record: &Record) {
        self.0 = crc32c::crc32c_append(self.0, record.encoded());
    }

    /// The hash of the records added so far.
    #[must_use]
    pub fn get(self) -> u32 {
        self.0
    }
}
