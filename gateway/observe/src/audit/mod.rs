//! One event a request, in the `audit.k8s.io/v1` format, with the gateway's facts as annotations.
//!
//! A request hands a value over when its last byte is gone; formatting and writing happen on a
//! thread of their own. The queue is bounded: a disk that cannot keep up costs events, which are
//! counted and said, and never a request. It knows requests and users, and neither limits nor
//! upstreams: those are facts it is told.

mod backlog;
mod event;
mod file;
mod format;
mod pending;
mod policy;
mod recorder;
mod response;
mod stored;

#[doc(hidden)]
pub use event::AuditAnnotations as Facts;
pub use event::{AdminChange, AuditAnnotations, Details, Event, EventStage};
pub use file::{FileOptions, FileSink};
pub use pending::StreamMeter;
pub(crate) use pending::{Pending, Stream};
pub use policy::Policy;
pub use recorder::{Recorder, Sink, spawn};
pub use response::{ResponsePrefix, ResponseSummary};
pub use stored::StoredMeter;

#[cfg(test)]
mod tests;
