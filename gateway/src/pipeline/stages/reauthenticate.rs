//! Starts the periodic check of a long-running request's credential.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use sluice_core::context::Cancellation;
use sluice_core::status::Refusal;

use crate::pipeline::exchange::Exchange;
use crate::pipeline::layer::RequestStage;
use crate::pipeline::reauthentication::{Caller, Reauthentication};
use crate::snapshot::{RoutingSnapshot, Target};

pub(in crate::pipeline) struct Reauthenticate {
    snapshot: Arc<ArcSwap<RoutingSnapshot>>,
    interval: Duration,
}

impl Reauthenticate {
    pub(in crate::pipeline) fn new(
        snapshot: Arc<ArcSwap<RoutingSnapshot>>,
        interval: Duration,
    ) -> Self {
        Reauthenticate { snapshot, interval }
    }
}

impl RequestStage for Reauthenticate {
    async fn run(&self, exchange: &mut Exchange) -> Result<(), Refusal> {
        let info = exchange.info.get();
        if !info.is_long_running() && !info.is_upgrade() {
            return Ok(());
        }
        let (route, verdict) = (exchange.route.get(), exchange.caller.get());
        // The check compares with what the authenticator returns, and that does not apply the
        // embedded API server's impersonation.
        let user = match (&route.target, &verdict.impersonator) {
            (Target::Api(_), Some(impersonator)) => impersonator,
            _ => &verdict.user,
        };
        let caller = Caller {
            connection: Arc::clone(&exchange.connection),
            source: exchange.client.ip(),
            headers: exchange.request.headers().clone(),
            info: info.clone(),
            user: ArcSwap::new(Arc::clone(user)),
            is_verified: (!exchange.is_unverified).into(),
            route: Arc::clone(&route.name),
            names: exchange.trace.names(),
            impersonation: verdict.impersonator.is_some().then(|| verdict.clone()),
        };
        let drain = &exchange.connection.drain;
        let cancellation = if info.is_watch() {
            Cancellation::for_watch(drain)
        } else {
            Cancellation::new(drain)
        };
        let snapshot = Arc::clone(&self.snapshot);
        let check =
            Reauthentication::of(caller, snapshot, self.interval, Arc::clone(&cancellation));
        exchange.trace.set_reauthentication(check);
        exchange.cancellation = Some(cancellation);
        Ok(())
    }
}
