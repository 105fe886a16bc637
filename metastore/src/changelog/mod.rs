//! The in-memory log of changes in revision order. The sequencer appends to it; watchers and
//! snapshots read it.

pub(crate) mod family;
pub(crate) mod log;
pub(crate) mod order;
mod packed;
