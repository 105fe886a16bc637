//! The watch cache: serves LIST, WATCH and GET of a real cluster from memory.
//!
//! ```text
//!   kube-apiserver --list, watch--> feed --> contents (objects, index, event ring)
//!                                               |
//!   request -> read -> access -> barrier ----> serve        anything else is forwarded
//! ```
//! There is one feed per resource, version and encoding. Objects are kept as the apiserver sent
//! them and are never converted. Whatever the cache cannot answer exactly, the caller
//! forwards, and the cache takes a forwarded watch over as soon as it can. The only API error that it creates is the 410 that makes a watch's client list again.
//!
//! Its only writes are the opt-in renewals of node Leases; see [`Renewal`]. `DESIGN.md` explains
//! how the parts work together.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod accept;
mod access;
mod aggregation;
mod barrier;
mod budget;
mod cache;
mod codec;
mod comparisons;
mod contents;
mod demand;
mod eviction;
#[cfg(feature = "injected-faults")]
pub mod faults;
mod feed;
mod leases;
mod memory_limit;
mod object;
mod read;
mod recheck;
mod release;
mod selector;
mod serve;
mod settings;
mod sizes;
mod status;
mod stored;
mod stuck;
mod upstream;
mod view;
mod warm;

#[cfg(test)]
mod tests;

pub use access::{AuthorizationStatus, Authorizers, read_flagz};
pub use barrier::{Metastore, PrefixChanges, StoredValue};
pub use cache::Cache;
pub use codec::fuzzing;
pub use comparisons::{Comparisons, ObservingStatus};
pub use contents::Change;
pub use leases::{NO_LEASES_OR_EVENTS, Renewal};
pub use object::Object;
pub use read::starts_with_all_objects;
pub use recheck::{Authentication, WatchCaller};
pub use serve::{Admission, Forwarding, NodePods, Observation, Outcome, Relay};
pub use settings::{CachedResource, Settings};
pub use sizes::{estimate_feeds, estimate_sizes};
pub use status::{FeedStatus, RequestCount};
pub use view::FeedEntry;
pub use view::View;
pub use warm::FeedName;
