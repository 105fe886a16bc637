//! Checks local decisions against reviews, and falls back to reviews while they differ.

use std::sync::Arc;
use std::time::Duration;

use sluice_core::runtime::clock;
use sluice_kube::{Client, Limits, Verdict};
use sluice_objects::resource::qualified;
use tokio::time::sleep;

use super::{Basis, Local};
use crate::access::AccessRequest;
use crate::access::trust::Fallback;

/// One local decision is reviewed this often, if there was any.
const SAMPLE_EVERY: Duration = Duration::from_secs(2);

/// A contradiction is reviewed so many more times, which gives the apiservers six seconds to learn
/// of a new grant. As many reviews must agree before a fallback ends.
const REPEATS: usize = 3;
const REPEAT_EVERY: Duration = Duration::from_secs(2);
const RECOVERY_CHECK_EVERY: Duration = Duration::from_secs(5);

/// Longer than the interval of proofs plus the time that one takes.
const PROOF_WAIT: Duration = Duration::from_secs(12);
const PROOF_POLL: Duration = Duration::from_millis(250);

impl Local {
    /// Compares the result of any review with the local decision.
    pub(in crate::access) fn compare(&self, request: &Arc<AccessRequest>, verdict: Verdict) {
        // Node and RBAC never deny, so this is no lag of the copy: the apiserver has another
        // authorizer.
        if verdict == Verdict::Denied {
            self.fall_back(Fallback::Denied(describe(request)));
            return self.stop();
        }
        let now = clock::now();
        let Some(basis) = self.basis(request, now) else {
            return;
        };
        let class = self.class(&basis, request);
        if verdict == Verdict::Allowed {
            self.trust.lock().confirm(class);
        } else if basis.is_valid(|until| now < until) && !self.cluster.is_starting() {
            self.trust.lock().contradict(class, request);
        }
    }

    fn fall_back(&self, why: Fallback) {
        if self.trust.lock().fall_back(why.clone()) {
            let cluster = self.cluster.name();
            tracing::error!(cluster, "every cached read now needs a review: {why}");
        }
    }

    /// `None` if there is no result, or it may be from an apiserver that has not loaded its roles.
    async fn review(&self, request: &Arc<AccessRequest>) -> Option<Verdict> {
        let client = Client::new(&*self.cluster, Limits::SMALL);
        let action = request.action();
        let verdict = Box::pin(client.review(&request.user, &action)).await.ok()?;
        self.compare(request, verdict);
        (!self.cluster.is_starting()).then_some(verdict)
    }

    pub(super) async fn verify(&self) {
        let confirming = async {
            loop {
                self.proposed.notified().await;
                let candidates = self.trust.lock().take_candidates();
                let mut has_failed = false;
                for request in candidates {
                    has_failed |= self.review(&request).await != Some(Verdict::Allowed);
                }
                if has_failed {
                    sleep(REPEAT_EVERY).await;
                }
            }
        };
        let sampling = async {
            loop {
                sleep(SAMPLE_EVERY).await;
                let sample = self.trust.lock().take_sample();
                if let Some(request) = sample {
                    self.review(&request).await;
                }
            }
        };
        let examining = async {
            loop {
                sleep(REPEAT_EVERY).await;
                let suspect = self.trust.lock().suspect();
                let Some(request) = suspect else { continue };
                if self.is_real_difference(&request).await {
                    self.fall_back(Fallback::Differs(describe(&request)));
                    self.await_agreement(&request).await;
                }
                self.trust.lock().dismiss();
            }
        };
        tokio::join!(confirming, sampling, examining);
    }

    /// Whether the apiservers keep refusing a read while a pod, or the same binding and role, allow it.
    async fn is_real_difference(&self, request: &Arc<AccessRequest>) -> bool {
        let versions = |basis: &Basis<'_>| basis.permission().map(|rbac| rbac.versions);
        let before = match self.basis(request, clock::now()) {
            Some(Basis::Pod(grant)) if !grant.is_contradicted(request).await => return false,
            Some(basis) => versions(&basis),
            None => return false,
        };
        for _ in 0..REPEATS {
            sleep(REPEAT_EVERY).await;
            if self.review(request).await != Some(Verdict::NoOpinion) {
                return false;
            }
        }
        // Only a later proof rules out a revocation that the copy has not seen yet.
        let refused = clock::now();
        while clock::since(refused) < PROOF_WAIT {
            let basis = self.basis(request, clock::now());
            let Some(basis) = basis.filter(|basis| versions(basis) == before) else {
                return false;
            };
            match basis {
                Basis::Rbac(rbac) if rbac.proven_at < Some(refused) => rbac.note_use(),
                Basis::Pod(grant) if grant.proven_at < Some(refused) => {
                    self.volumes.request_proof();
                }
                _ => return true,
            }
            sleep(PROOF_POLL).await;
        }
        false
    }

    /// Returns when the difference has gone, as when a stuck apiserver has caught up.
    async fn await_agreement(&self, request: &Arc<AccessRequest>) {
        // The copy may have missed an event.
        for kind in &self.rbac.kinds {
            kind.list_wanted.notify_one();
        }
        let mut agreements = 0;
        while agreements < REPEATS {
            sleep(RECOVERY_CHECK_EVERY).await;
            let is_loaded = self
                .rbac
                .kinds
                .iter()
                .all(|kind| kind.progress.lock().proven_at.is_some());
            let agrees = (is_loaded && self.basis(request, clock::now()).is_none())
                || self.review(request).await == Some(Verdict::Allowed);
            agreements = if agrees { agreements + 1 } else { 0 };
        }
        tracing::info!(cluster = self.cluster.name(), "local authorization resumes");
    }
}

/// `list of pods in "shop" by "jane"`.
fn describe(request: &AccessRequest) -> String {
    let action = request.action();
    let resource = qualified(action.resource, action.group);
    let scope = match action.namespace {
        "" => String::new(),
        namespace => format!(" in {namespace:?}"),
    };
    format!(
        "{} of {resource}{scope} by {:?}",
        action.verb, request.user.name
    )
}
