//! The client CAs that are currently trusted: the configured ones, except those that the apiservers
//! no longer accept ("retired"), or have not accepted lately.
//!
//! Removing a CA is the only way to revoke a client certificate in Kubernetes. The gateway probes
//! the apiservers to detect that. This module stores the results, and sends no requests.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use rustls_pki_types::CertificateDer;
use sluice_core::context::Connection;
use sluice_core::identity::UserInfo;
use sluice_core::runtime::clock;
use sluice_core::status::{Refusal, Stage};
use tokio::sync::Notify;

use super::x509::ClientAuthority;

type Root = CertificateDer<'static>;

/// For each CA that has a probe, when the last one that an apiserver accepted was sent.
pub type CaProofs = HashMap<CertificateDer<'static>, Option<Instant>>;

/// One cluster's configured client CAs, and what the probes have shown about them.
pub struct ClientCas {
    configured: Arc<ClientAuthority>,
    state: ArcSwap<State>,
    updated: Notify,
    round_finished: Notify,
}

struct State {
    /// `None` if all are retired. Connections are verified again when it is replaced.
    trusted: Option<Arc<ClientAuthority>>,
    retired: Vec<Root>,
    /// Without the retired CAs.
    proofs: CaProofs,
}

/// What the probes have shown about the CA of a valid certificate, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Proof {
    Missing,
    Expired,
    /// Also for a CA that has no probe.
    Current,
}

impl Proof {
    fn of(sent: Option<Instant>) -> Self {
        match sent {
            None => Proof::Missing,
            Some(sent) if clock::since(sent) < ClientCas::PROOF_LIFETIME => Proof::Current,
            Some(_) => Proof::Expired,
        }
    }
}

/// The user of a valid certificate, and what the probes have shown about its CA.
#[derive(Debug)]
pub(super) struct CertifiedUser {
    pub(super) user: Arc<UserInfo>,
    pub(super) proof: Proof,
}

/// A certificate's user and proof, or why it is rejected.
type Verified = Result<CertifiedUser, Arc<str>>;

impl ClientCas {
    /// How long an accepted probe vouches for its CA, and so the longest that a retired one works.
    pub const PROOF_LIFETIME: Duration = Duration::from_secs(15);

    pub(super) fn new(configured: Arc<ClientAuthority>) -> Self {
        let state = State {
            trusted: Some(Arc::clone(&configured)),
            retired: Vec::new(),
            proofs: CaProofs::new(),
        };
        ClientCas {
            configured,
            state: ArcSwap::from_pointee(state),
            updated: Notify::new(),
            round_finished: Notify::new(),
        }
    }

    /// All CAs of the configuration.
    #[must_use]
    pub fn configured(&self) -> &ClientAuthority {
        &self.configured
    }

    /// Makes certificates wait for the first [`ClientCas::update`]. Otherwise each start of the
    /// gateway would trust a retired CA for a moment.
    pub fn require_probe(&self) {
        let roots = self.configured.roots().iter();
        self.update(
            self.retired(),
            roots.map(|root| (root.clone(), None)).collect(),
        );
    }

    /// Copies the probe results from before a reload.
    pub fn continue_from(&self, previous: &ClientCas) {
        let previous = previous.state.load();
        let mut proofs = self.proofs();
        for (root, sent) in &mut proofs {
            *sent = previous.proofs.get(root).copied().flatten();
        }
        self.update(previous.retired.clone(), proofs);
    }

    /// The CAs that are not trusted.
    #[must_use]
    pub fn retired(&self) -> Vec<CertificateDer<'static>> {
        self.state.load().retired.clone()
    }

    /// The proofs of the CAs that are not retired.
    #[must_use]
    pub fn proofs(&self) -> CaProofs {
        self.state.load().proofs.clone()
    }

    /// Trusts the configured CAs that are not `retired`: those in `proofs` while their proof lasts.
    pub fn update(&self, retired: Vec<CertificateDer<'static>>, mut proofs: CaProofs) {
        let old = self.state.load();
        // A new bundle invalidates every connection's cached result, so build one only on a change.
        let trusted = if old.retired == retired {
            old.trusted.clone()
        } else {
            self.configured
                .filtered(|root| !retired.contains(root))
                .map(Arc::new)
        };
        proofs.retain(|root, _| !retired.contains(root));
        if old.retired != retired || old.proofs != proofs {
            self.state.store(Arc::new(State {
                trusted,
                retired,
                proofs,
            }));
            self.updated.notify_waiters();
        }
    }

    /// Reports that every apiserver has been tried, so that requests stop waiting for a proof.
    pub fn finish_round(&self) {
        self.round_finished.notify_waiters();
    }

    /// Verifies a connection's certificate against the CAs that are not retired.
    pub(super) fn verify(&self, connection: &Connection, unix_now: Duration) -> Verified {
        let state = self.state.load();
        let chain = &connection.client_chain;
        let trusted = state.trusted.as_ref();
        let trusted = trusted.ok_or("the apiservers accept none of the gateway's client CAs")?;
        let user = trusted.verify_cached(&connection.known, chain, unix_now)?;
        // `None` sorts first, so a CA without any proof counts as the oldest.
        let oldest = state.proofs.values().min();
        let worst = oldest.map_or(Proof::Current, |sent| Proof::of(*sent));
        let of_root = |root: &Root| {
            state
                .proofs
                .get(root)
                .map_or(Proof::Current, |sent| Proof::of(*sent))
        };
        // Finding the issuer costs signature checks, and matters only if the proofs differ.
        if worst == Proof::Current || trusted.roots().iter().all(|root| of_root(root) == worst) {
            return Ok(CertifiedUser { user, proof: worst });
        }
        // A chain can be valid under several roots, and one that the apiservers accept is enough.
        let best = trusted
            .issuers_of(chain, unix_now)
            .iter()
            .map(of_root)
            .max();
        let proof = best.unwrap_or(worst);
        Ok(CertifiedUser { user, proof })
    }

    /// Waits until the certificate is proven or rejected. Unless it `outwaits_failures`, it fails
    /// as soon as no apiserver has responded, as a direct request would.
    pub(super) async fn until_decided(
        &self,
        connection: &Connection,
        unix_now: Duration,
        outwaits_failures: bool,
    ) -> Result<Verified, Refusal> {
        let decided = async {
            loop {
                // This future is created before the check, so that an update in between still wakes
                // it.
                let updated = self.updated.notified();
                match self.verify(connection, unix_now) {
                    Ok(certified) if certified.proof != Proof::Current => updated.await,
                    verified => return verified,
                }
            }
        };
        tokio::select! {
            biased; // a round also finishes after a success
            verified = decided => return Ok(verified),
            () = self.round_finished.notified(), if !outwaits_failures => {}
            () = connection.drain.started(), if outwaits_failures => {}
            () = tokio::time::sleep(Self::PROOF_LIFETIME) => {}
        }
        let message = "the client certificate could not be verified: no apiserver has recently \
                       confirmed its CA";
        // Another thread may have stored a proof after `decided` was polled.
        match self.verify(connection, unix_now) {
            Ok(certified) if certified.proof != Proof::Current => {
                Err(Refusal::unavailable(Stage::Authn, message))
            }
            verified => Ok(verified),
        }
    }
}
