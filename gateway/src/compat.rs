//! The paths of earlier releases.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use sluice_observe::audit::Recorder;
use sluice_observe::telemetry::RequestMetrics;

use crate::pipeline::Gateway;
use crate::snapshot::RoutingSnapshot;

impl Gateway {
    /// The former name of [`Gateway::with_reauth_interval`].
    #[doc(hidden)]
    #[must_use]
    pub fn rejudging(
        snapshot: Arc<ArcSwap<RoutingSnapshot>>,
        recorder: Recorder,
        metrics: RequestMetrics,
        interval: Duration,
    ) -> Arc<Self> {
        Gateway::with_reauth_interval(snapshot, recorder, metrics, interval)
    }
}

/// The former home of rules and breakers.
#[deprecated(note = "use `rules` and `breakers`")]
pub mod flow {
    pub use sluice_policy::breakers::{
        BreakerFault, BreakerFilter, BreakerTerms, Breakers, Heartbeats, ManualBreaker, Scope, Trip,
    };
    pub use sluice_policy::rules::*;
}
