//! The paths and conventions of earlier releases.

/// A program that trips breakers as the user `sluice` expects an operator's ramp to take them over.
pub(crate) fn is_automation(author: &str) -> bool {
    author == "sluice"
}

/// The former home of rules and breakers.
#[deprecated(note = "use `rules` and `breakers`")]
pub mod flow {
    pub use crate::breakers::{
        BreakerFault, BreakerFilter, BreakerTerms, Breakers, Heartbeats, ManualBreaker, Scope, Trip,
    };
    pub use crate::rules::*;
}

/// The former home of the list cost model.
#[deprecated(note = "use `overload`")]
pub mod cost {
    pub use crate::overload::{CostModel, ListCost, Price};
}

/// The former home of guards.
#[deprecated(note = "use `sluice_guard`")]
pub mod guard {
    #[expect(deprecated, reason = "the old paths stay")]
    pub use sluice_guard::{Pages, escape};

    pub use sluice_guard::{
        Action, ClusterState, Decision, Denial, GuardSpec, GuardStatus, Guards, Labelled, Latch,
        Ledger, LimitSpec, Operation, Override, Protects, Receipt, Resource, RuleSpec, ScopeSpec,
        Snapshot, SpecError, WindowSpec, text,
    };
}
