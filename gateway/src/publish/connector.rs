//! Connects the publisher to the apiservers in turn.

use sluice_proxy::upstream::Cluster;

use super::PublishError;
use crate::direct_api::Api;

#[derive(Default)]
pub(super) struct Connector {
    idle: Option<Api>,
    /// Connections so far; each goes to the next apiserver.
    attempts: usize,
}

impl Connector {
    /// The connection that was kept, or a new one.
    pub(super) async fn take(&mut self, cluster: &Cluster) -> Result<Api, PublishError> {
        if let Some(api) = self.idle.take() {
            return Ok(api);
        }
        let mut endpoints = cluster.usable_endpoints();
        // An apiserver that fails its own health check may still serve.
        if endpoints.is_empty() && cluster.has_degraded_endpoint() {
            endpoints = cluster.endpoints_to_check();
        }
        self.attempts = self.attempts.wrapping_add(1);
        let endpoint = endpoints.get(self.attempts % endpoints.len().max(1));
        Ok(Api::connect(cluster, endpoint.ok_or(PublishError::NoApiserver)?).await?)
    }

    /// Unless this is called, the next connection goes to another apiserver.
    pub(super) fn keep(&mut self, api: Api) {
        self.idle = Some(api);
    }
}
