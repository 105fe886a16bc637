//! The running components that the admin API and the metrics read.

use std::sync::Arc;

use arc_swap::ArcSwap;
use axum::Router;
use sluice_config::GatewayConfig;
use sluice_core::runtime::Drain;
use sluice_core::runtime::memory::Memory;
use sluice_observe::audit::Recorder;
use sluice_observe::telemetry::Telemetry;
use sluice_proxy::listener::ListenerCounters;
use tokio_util::sync::CancellationToken;

use super::absent_apiservers::AbsentApiservers;
use super::process::Limits;
use super::profiles::SavedProfiles;
use super::store_slot::StoreSlot;
use super::{bin, cache, dev, gauges, guards, monitoring, overload, overload_metrics, store};
use crate::admin::{self, AdminHandles};
use crate::control::ControlHandle;
use crate::live::status::Statuses;
use crate::serving::Serving;
use crate::snapshot::RoutingSnapshot;

/// [`Telemetry`] keeps this alive, so it cannot be one of the fields.
pub(super) struct Components {
    pub(super) config: GatewayConfig,
    pub(super) is_dev: bool,
    pub(super) control: ControlHandle,
    pub(super) has_audit_policy: bool,
    pub(super) snapshot: Arc<ArcSwap<RoutingSnapshot>>,
    pub(super) checks: Arc<Statuses>,
    pub(super) absent_apiservers: Arc<AbsentApiservers>,
    pub(super) listener: Arc<ListenerCounters>,
    pub(super) limits: Limits,
    pub(super) recorder: Recorder,
    pub(super) memory: Arc<Memory>,
    pub(super) store: Option<StoreSlot>,
    pub(super) drain: Drain,
    pub(super) serving: Serving,
    pub(super) shutdown_requested: CancellationToken,
}

impl Components {
    pub(super) fn register_metrics(self: Arc<Self>, telemetry: &Telemetry) {
        let snapshot = || Arc::clone(&self.snapshot);
        cache::register_metrics(telemetry, snapshot());
        overload_metrics::register(telemetry, snapshot());
        guards::register_metrics(telemetry, snapshot());
        bin::register_metrics(telemetry, bin::bins(&self.snapshot));
        monitoring::register_metrics(telemetry, snapshot(), Arc::clone(&self.checks));
        store::register_metrics(telemetry, self.store.as_ref());
        gauges::register_metrics(telemetry, &self);
        telemetry.observe_process();
    }

    pub(super) fn admin_routes(
        self: &Arc<Self>,
        handles: &AdminHandles,
        profiles: &SavedProfiles,
    ) -> Router<AdminHandles> {
        let snapshot = || Arc::clone(&self.snapshot);
        let caches = snapshot();
        let overloads = snapshot();
        let components = Arc::clone(self);
        let caches = Arc::new(move || cache::admin_status(&caches.load()));
        let is_dev = self.is_dev;
        let overloads = Arc::new(move || {
            let mut policies = overload::status(&overloads.load());
            if is_dev {
                dev::omit_limit_notes(&mut policies);
            }
            policies
        });
        let problems = Arc::new(move |names_objects| components.problems(names_objects));
        let guards = guards::clusters(&self.snapshot);
        let bins = bin::bins(&self.snapshot);
        let slot = self.store.clone();
        let metastore = Arc::new(move || {
            let slot = slot.as_ref();
            let loading = slot.and_then(StoreSlot::loading);
            admin::metastore::Metastore::new(slot.and_then(StoreSlot::get), loading)
        });
        admin::cache::routes(caches)
            .merge(admin::overload::routes(overloads))
            .merge(admin::problems::routes(problems))
            .merge(admin::coverage::routes(
                snapshot(),
                Arc::clone(&self.checks),
                profiles.if_enabled(),
            ))
            .merge(admin::explain::routes(snapshot()))
            .merge(admin::errors::routes(snapshot()))
            .merge(admin::rights::routes(snapshot()))
            .merge(admin::rules::routes(snapshot()))
            .merge(admin::metastore::routes(metastore))
            .merge(admin::guards::routes(guards, handles))
            .merge(admin::bin::routes(bins, Arc::clone(&handles.audit)))
    }
}
