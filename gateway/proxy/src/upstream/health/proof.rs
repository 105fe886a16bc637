//! Checks the apiserver behind a new connection, before that takes requests from a working one.
//!
//! The endpoint may be a balancer that checks only the port, so its probes say nothing about where
//! a new connection leads.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::probe::{self, ProbeState};
use crate::upstream::endpoint::Endpoint;
use crate::upstream::pool::connect::{Address, Connector};
use crate::upstream::pool::http2::Http2;
use crate::upstream::view::View;

/// While its check of etcd hangs, for up to 2 s, an apiserver repeats the previous result.
const REPEAT_AFTER: Duration = Duration::from_secs(3);

/// The health check for the new connections of one pool.
pub(in crate::upstream) struct Proof {
    endpoint: Arc<Endpoint>,
    view: Arc<View>,
}

impl Proof {
    /// `None` if the endpoint forbids the check, or if that would be anonymous on these
    /// connections: a kube-apiserver, which always uses TLS, would then close them.
    pub(in crate::upstream) fn of(to: &Arc<Address>, connector: &Arc<Connector>) -> Option<Self> {
        let view = to.cluster.get()?.upgrade()?.view();
        let is_at = |endpoint: &&Arc<Endpoint>| Arc::ptr_eq(&endpoint.address, to);
        let endpoint = Arc::clone(view.endpoints().find(is_at)?);
        let is_own = Arc::ptr_eq(connector, &view.own_connector);
        let stays_open =
            view.bearer.is_some() || (is_own && (view.files.has_client() || !to.is_tls));
        (stays_open && endpoint.probe_status.get() != ProbeState::Unjudged)
            .then_some(Proof { endpoint, view })
    }

    /// Whether the endpoint's own probes fail. They look for a healthy apiserver with fewer
    /// handshakes than all pools would.
    pub(in crate::upstream) fn is_premature(&self) -> bool {
        self.endpoint.probe_status.error().is_some()
    }

    pub(in crate::upstream) async fn passes(&self, sender: &Http2) -> bool {
        let health = &self.view.spec.health;
        for pause in [Duration::ZERO, REPEAT_AFTER] {
            sleep(pause).await;
            let probing = probe::request(&self.endpoint, &self.view, sender, &health.path, false);
            let response = timeout(health.timeout, probing).await;
            if !matches!(response, Ok(Ok(status)) if status.is_success()) {
                return false;
            }
        }
        !sender.is_closed()
    }
}
