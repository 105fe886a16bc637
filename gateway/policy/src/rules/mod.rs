//! Classify, break, limit: which rule a request falls under, and whether it may go on.
//!
//! [`RateRule`]s are what operators wrote, as plain values; [`FlowTable::new`] makes of them one
//! immutable table a cluster, evaluated in the order of the rules, each rule's cheapest predicate
//! first. What has happened (buckets, permits, counters, breakers) is not in the table but in
//! [`LiveState`], found by stable ids: any number of tables come and go over it, and a reload
//! neither refills a bucket nor drops a permit.
//!
//! The order within one request: breakers of cluster and client, then for each matching rule its
//! breaker and its limits, up to the first rule that is enforced and does not continue (for each
//! verb, if the request has several), and then the bans of other objects. It reads no body, waits for
//! nothing but a rule's tokens and permits, and knows neither configuration types nor HTTP beyond [`sluice_core::status::Refusal`].

mod admission;
mod global;
mod initial_events;
mod live;
mod refuse;
mod request;
mod request_filter;
mod shares;
mod spec;
mod table;
mod token;
mod turn;
mod volume;
mod waiting;

#[cfg(test)]
mod bucket_tests;
#[cfg(test)]
mod combining_tests;
#[cfg(test)]
mod essential_tests;
#[cfg(test)]
mod health_check_tests;
#[cfg(test)]
mod settings_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod verbs_tests;
#[cfg(test)]
mod waiting_tests;

pub use crate::matching::{MatchSpec, ShapeMatch, SourceMatch, SpecError, is_exempt_health_check};
pub use admission::Admission;
pub use live::{LiveState, RuleCounts};
pub use refuse::Rejected;
pub use request::ClientRequest;
pub use request_filter::RequestFilter;
pub use spec::{
    InFlightSpec, KeyField, Mode, QueueSpec, RateRule, RateSpec, Refuse, SendSpec, VolumeSpec,
};
pub use table::explain::{
    ConcurrencyState, FlowExplanation, MatchedRule, RateState, RuleOutcome, VolumeState,
};
pub use table::{Entry, FlowTable, FlowView};
pub use waiting::Waiting;
