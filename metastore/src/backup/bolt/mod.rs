//! Reads and writes the file format of bbolt, etcd's storage library: a B+tree of buckets in pages.
//!
//! ```text
//! page 0, 1      meta: where the root is, how many pages there are
//! page 2 ..      leaf and branch pages of each bucket, then the leaf of the root
//!                free list, and the pages it names
//! ```
//!
//! The writer plans every page from the row sizes, so it can stream the file from front to back.
//! The reader treats the file as untrusted. `DESIGN.md` has the byte layout. What the buckets
//! contain is up to the parent module.

mod plan;
mod read;
mod sums;
mod write;

pub(super) mod page;

pub(super) use page::RowSizes;
pub(super) use plan::Bucket;
pub(super) use read::{Entry, ReadError, Tree};
pub(super) use write::Image;
