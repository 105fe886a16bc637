//! The client CAs that are currently trusted: the configured ones, except those that the apiservers
//! no longer accept ("retired").
//!
//! Removing a CA is the only way to revoke a client certificate in Kubernetes. The gateway probes
//! the apiservers to detect that. This module stores the result, and sends no requests.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use sluice_core::status::{Refusal, Stage};
use tokio::sync::watch;

use super::x509::ClientAuthority;

/// Longer than the pause between two probes while no apiserver has responded.
const FIRST_PROBE_WAIT: Duration = Duration::from_secs(3);

/// One cluster's configured client CAs, and which of them are retired.
pub struct ClientCas {
    configured: Arc<ClientAuthority>,
    /// `None` if all are retired. Connections are verified again when it is replaced.
    trusted: ArcSwapOption<ClientAuthority>,
    retired: Mutex<Vec<CertificateDer<'static>>>,
    /// Whether certificates must wait for the first probe.
    is_pending: watch::Sender<bool>,
}

impl ClientCas {
    pub(super) fn new(configured: Arc<ClientAuthority>) -> Self {
        ClientCas {
            trusted: ArcSwapOption::new(Some(Arc::clone(&configured))),
            configured,
            retired: Mutex::default(),
            is_pending: watch::Sender::new(false),
        }
    }

    /// All CAs of the configuration.
    #[must_use]
    pub fn configured(&self) -> &ClientAuthority {
        &self.configured
    }

    /// Makes certificates wait for the first [`ClientCas::set_retired`]. Otherwise each start of
    /// the gateway would trust a retired CA for a moment.
    pub fn require_probe(&self) {
        self.is_pending.send_replace(true);
    }

    /// Copies the last probe result from before a reload, if there is one.
    pub fn continue_from(&self, previous: &ClientCas) {
        if !*previous.is_pending.borrow() {
            self.set_retired(previous.retired());
        }
    }

    /// The CAs that are not trusted.
    #[must_use]
    pub fn retired(&self) -> Vec<CertificateDer<'static>> {
        self.retired.lock().clone()
    }

    /// Trusts all configured CAs but these.
    pub fn set_retired(&self, roots: Vec<CertificateDer<'static>>) {
        let mut retired = self.retired.lock();
        // A new bundle invalidates every connection's cached result, so build one only on a change.
        if *retired != roots {
            let trusted = self.configured.filtered(|it| !roots.contains(it));
            self.trusted.store(trusted.map(Arc::new));
            *retired = roots;
        }
        self.is_pending.send_replace(false);
    }

    /// The trusted CAs, or `None` if all are retired. Waits for the first probe if one is required.
    pub(super) async fn trusted(&self) -> Result<Option<Arc<ClientAuthority>>, Refusal> {
        if *self.is_pending.borrow() {
            Box::pin(self.first_probe()).await?;
        }
        Ok(self.trusted.load_full())
    }

    async fn first_probe(&self) -> Result<(), Refusal> {
        let mut changes = self.is_pending.subscribe();
        let waiting = tokio::time::timeout(FIRST_PROBE_WAIT, changes.wait_for(|it| !it));
        waiting.await.map(drop).map_err(|_| {
            let message = "the client certificate could not be verified: no apiserver has \
                           confirmed the client CAs since the gateway started";
            Refusal::unavailable(Stage::Authn, message)
        })
    }
}
