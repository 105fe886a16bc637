//! Connects `kubernetesService` to the rest of the process: its address, cluster and readiness.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use arc_swap::ArcSwap;
use sluice_config::GatewayConfig;

use super::gauges;
use super::process::Process;
use crate::control::live::advertised;
use crate::live::service::unpublished;
use crate::live::status::Statuses;
use crate::publish::{Publisher, Replica};
use crate::snapshot::RoutingSnapshot;

impl Process {
    /// Starts to publish this replica, if that is configured. `bound` is the listener's address.
    pub(super) fn publish(
        &mut self,
        config: &GatewayConfig,
        bound: Option<SocketAddr>,
        snapshot: &Arc<ArcSwap<RoutingSnapshot>>,
        serves_pods: Arc<AtomicBool>,
        statuses: Arc<Statuses>,
    ) {
        let Some(service) = &config.kubernetes_service else {
            return;
        };
        let name = service.cluster.value.clone();
        let snapshot = Arc::clone(snapshot);
        let cluster = name.clone();
        let health = Arc::clone(&self.health);
        let replica = Replica {
            address: advertised(config, bound),
            cluster: Box::new(move || {
                let mut clusters = gauges::clusters(&snapshot.load()).into_iter();
                clusters.find(|it| it.name() == name)
            }),
            is_ready: Box::new(move || health.failures().is_empty()),
            serves_pods,
            report: Box::new(move |problem| {
                let all = statuses.lock().clone();
                if let Some((_, status)) = all.iter().find(|(name, _)| *name == cluster) {
                    *status.unpublished.lock() = problem.map(unpublished);
                }
            }),
            drain: self.drain.clone(),
            writes_endpoints: service.write_endpoints,
        };
        self.publisher = Some(Publisher::spawn(
            replica,
            self.stop_background.child_token(),
        ));
    }
}
