//! Connects `kubernetesService` to the rest of the process: its address, cluster and readiness.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use sluice_config::GatewayConfig;

use super::gauges;
use super::process::Process;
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
    ) {
        let Some(service) = &config.kubernetes_service else {
            return;
        };
        let advertised = service.advertise_address.as_ref().map(|it| it.get());
        let (name, snapshot) = (service.cluster.value.clone(), Arc::clone(snapshot));
        let health = Arc::clone(&self.health);
        let replica = Replica {
            address: advertised.or(bound).unwrap_or(config.listen.address.get()),
            cluster: Box::new(move || {
                let mut clusters = gauges::clusters(&snapshot.load()).into_iter();
                clusters.find(|it| it.name() == name)
            }),
            is_ready: Box::new(move || {
                serves_pods.load(Ordering::Relaxed) && health.failures().is_empty()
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
