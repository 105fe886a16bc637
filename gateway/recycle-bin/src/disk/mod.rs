//! The files of one cluster's bin, and what the process knows about them.

mod catalog;
mod draft;
mod eviction;
pub(crate) mod format;
mod links;
pub(crate) mod search;
mod store;

pub use catalog::Bounds;
pub(crate) use catalog::{Batch, Catalog, Id, Name, Part};
pub(crate) use draft::{Draft, Saved};
pub(crate) use links::{Link, Phase, Subject, Ticket};
pub use store::Store;
