//! Audit events in the `audit.k8s.io/v1` format, with the gateway's details as annotations.
//!
//! A request queues its event after its last byte, and a separate thread formats and writes it. The
//! queue is bounded. If the disk cannot keep up, events are dropped, counted and logged, and no
//! request waits. This module knows requests and users, but does not depend on limits or upstreams.

mod backlog;
mod event;
mod file;
mod format;
mod losses;
mod pending;
mod policy;
mod recorder;
mod response;
mod stored;
mod view;

pub use event::{AdminChange, Event, EventStage};
pub(crate) use file::rotated_files;
pub use file::{FileOptions, FileSink};
pub(crate) use losses::Loss;
pub use pending::StreamMeter;
pub(crate) use pending::{Pending, Stream};
pub use policy::Policy;
pub use recorder::{Recorder, Sink, spawn};
pub use response::{ResponsePrefix, ResponseSummary};
pub use stored::StoredMeter;
pub use view::EventView;

#[cfg(test)]
mod tests;
