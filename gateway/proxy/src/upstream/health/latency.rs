//! Times a trivial request to an endpoint, as evidence of whether it has capacity to spare.
//!
//! The request has its own connection, so it queues behind no response, and its outcome does not
//! count for or against the endpoint's health.

use std::sync::Arc;
use std::time::Duration;

use sluice_core::runtime::clock;
use tokio::sync::Mutex;

use super::probe;
use crate::upstream::cluster::Cluster;
use crate::upstream::endpoint::Endpoint;
use crate::upstream::pool::http2::Http2;
use crate::upstream::pool::window::Window;
use crate::upstream::view::View;

/// Every user may get this, and it calls no admission or conversion webhook and no store. Priority
/// and Fairness exempts exactly `/healthz`, `/livez` and `/readyz`; any other path could queue behind
/// requests that wait for a webhook.
const PATH: &str = "/livez?exclude=etcd";

/// The connection for these requests.
#[derive(Default)]
pub(in crate::upstream) struct LatencyConnection(Mutex<Option<OpenConnection>>);

struct OpenConnection {
    /// The generation of the credentials with which it was opened.
    generation: u64,
    sender: Arc<Http2>,
}

impl LatencyConnection {
    async fn get(&self, endpoint: &Endpoint, view: &View) -> Option<Arc<Http2>> {
        let mut slot = self.0.lock().await;
        let connector = &view.own_connector;
        if let Some(OpenConnection { generation, sender }) = &*slot
            && *generation == connector.generation
            && !sender.is_closed()
        {
            return Some(Arc::clone(sender));
        }
        let (sender, driver) = Box::pin(connector.http2(&endpoint.address, Window::Narrow))
            .await
            .ok()?;
        tokio::spawn(driver);
        let sender = Arc::new(sender);
        *slot = Some(OpenConnection {
            generation: connector.generation,
            sender: Arc::clone(&sender),
        });
        Some(sender)
    }
}

impl Cluster {
    /// How long the endpoint with this URL takes to respond to a trivial request, with any status.
    /// Returns `timeout` if there is no response by then, and `None` if it cannot be reached.
    pub async fn measure_latency(&self, endpoint: &str, timeout: Duration) -> Option<Duration> {
        let view = self.view();
        let endpoint = view.endpoints().find(|it| &*it.id == endpoint)?;
        endpoint.address.resolver.first_lookup().await;
        let measured = tokio::time::timeout(timeout, measure(endpoint, &view)).await;
        measured.unwrap_or(Some(timeout))
    }
}

async fn measure(endpoint: &Endpoint, view: &View) -> Option<Duration> {
    let sender = endpoint.probe_status.latency.get(endpoint, view).await?;
    let sent = clock::now();
    let probing = probe::request(endpoint, view, &sender, PATH, false);
    probing.await.ok()?;
    Some(clock::now().saturating_duration_since(sent))
}
