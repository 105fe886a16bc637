//! Methods of earlier releases that Sluice itself no longer calls.

use http::HeaderMap;
use rustls_pki_types::CertificateDer;

use super::{Authenticator, CaProofs, ClientCas, impersonate};

impl Authenticator {
    /// Whether [`Authenticator::impersonate`] could need more reviews than it sends at once.
    #[must_use]
    pub fn is_impersonation_costly(&self, headers: &HeaderMap) -> bool {
        let target = self
            .impersonation
            .as_ref()
            .and_then(|_| impersonate::read(headers).ok()?);
        target.is_some_and(|target| {
            target.header_count() > impersonate::CONCURRENT_REVIEWS_PER_REQUEST
        })
    }
}

impl ClientCas {
    /// Trusts all configured CAs but these, for an unlimited time.
    pub fn set_retired(&self, roots: Vec<CertificateDer<'static>>) {
        self.update(roots, CaProofs::new());
    }
}
