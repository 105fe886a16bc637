//! API discovery, in its aggregated and unaggregated forms.

mod aggregated;
mod groups;
mod legacy;

#[cfg(test)]
mod tests;

pub(crate) use aggregated::{AggregatedKey, Version, aggregated};
pub(crate) use legacy::{legacy, path_of, root};
