//! The paths of earlier releases.

/// The former home of rules and breakers.
#[deprecated(note = "use `rules` and `breakers`")]
pub mod flow {
    pub use sluice_policy::breakers::{
        BreakerFault, BreakerFilter, BreakerTerms, Breakers, Heartbeats, ManualBreaker, Scope, Trip,
    };
    pub use sluice_policy::rules::*;
}
