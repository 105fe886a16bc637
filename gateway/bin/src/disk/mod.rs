//! The files of one cluster's bin, and what the process knows about them.

mod catalog;
mod draft;
pub(crate) mod format;
mod links;
mod store;

pub use catalog::Bounds;
pub(crate) use catalog::Name;
pub(crate) use draft::{Draft, Saved};
pub(crate) use links::{Link, Phase, Subject, Ticket};
pub use store::Store;
