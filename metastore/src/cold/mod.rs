//! Values that can be evicted from memory and read back from disk.
//!
//! ```text
//! no memory limit    index -> Record
//! memory limit       index -> Cell { metadata, disk location, record if in memory }
//! ```
//!
//! The location is set when the write is durable, and moves with each checkpoint. All copies of the
//! state share a cell and it changes in place, so eviction modifies no index node and does not
//! involve the sequencer. Keys and metadata always stay in memory: counts, revision compares and
//! key-only lists never read a file.
//!
//! Data read from disk is verified against a checksum taken while it was in memory.

mod cell;
mod load;
mod residence;

pub(crate) use cell::{Cell, StoredRecord};
pub(crate) use load::load;
pub(crate) use residence::Residence;
