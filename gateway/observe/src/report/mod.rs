//! What the gateway did in a period, for `sluice report`.
//!
//! A [`Collector`] counts the events of the audit thread by hour, so requests do no work for it. An
//! [`Archive`] moves those counts to files, and adds both up to a [`Report`]. [`LogEstimate`] gives
//! the report's first section from an audit log.

mod archive;
mod collector;
mod counts;
mod files;
mod log;
mod next;
mod page;
mod ranking;
mod reads;
mod usage;
mod writes;

pub use archive::{Archive, KEPT_DAYS};
pub use collector::{Collector, Readings};
pub use counts::Counter;
pub use log::{LogEstimate, LogOffload};
pub use next::Next;
pub use page::{
    Comparisons, Cost, Feature, FeatureMode, LargeResource, Offload, Protection, Ranked, Report,
    Share, Stored,
};

#[cfg(test)]
mod tests;
