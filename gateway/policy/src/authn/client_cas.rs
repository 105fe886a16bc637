//! The client CAs that are trusted now: the configured ones, without those that the apiservers have
//! retired.
//!
//! Removing a CA is the only way to revoke a client certificate in Kubernetes. This module holds
//! the result of probing for that; it sends no requests.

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

/// See the module.
pub struct ClientCas {
    configured: Arc<ClientAuthority>,
    /// `None` if all are retired. Connections are verified again when it is replaced.
    trusted: ArcSwapOption<ClientAuthority>,
    retired: Mutex<Vec<CertificateDer<'static>>>,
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

    /// Takes over what is known before a reload.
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
        if *retired != roots {
            let trusted = self.configured.filtered(|it| !roots.contains(it));
            self.trusted.store(trusted.map(Arc::new));
            *retired = roots;
        }
        self.is_pending.send_replace(false);
    }

    /// `None` if all are retired.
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
