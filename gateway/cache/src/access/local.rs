//! Allows reads without a review, as the apiservers' Node and RBAC authorizers would, and checks
//! against reviews that they do.

use std::hash::BuildHasher as _;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sluice_core::identity::MASTERS;
use sluice_core::runtime::clock;
use sluice_kube::{Client, Limits, Verdict};
use tokio::sync::Notify;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::authorizers::{FlagMonitor, IneligibleReason};
use super::follow::Follower;
use super::rbac::{PROOF_VALID_FOR, Permission, Rbac};
use super::trust::{Class, Fallback, Trust};
use super::volumes::{NodeVolumes, PodGrant};
use super::{AccessRequest, node};
use crate::cache::Shared;
use crate::settings::qualified;
use crate::upstream::Upstream;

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

/// How one cluster's cached reads are authorized, as the admin API shows it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct AuthorizationStatus {
    /// The cluster's name.
    pub cluster: String,
    /// Of local authorization: `off`, `ready`, `loading`, `unavailable` or `fallback`.
    pub state: String,
    /// Why it is `unavailable` or in `fallback`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Reads that were allowed without a review.
    pub allowed_locally: u64,
    /// Reviews that were sent for reads.
    pub reviews: u64,
}

impl AuthorizationStatus {
    pub(super) const OFF: &str = "off";
    const FALLBACK: &str = "fallback";
    const LOADING: &str = "loading";

    pub(crate) fn is_loading(&self) -> bool {
        self.state == Self::LOADING
    }

    /// Whether local authorization is not configured.
    #[must_use]
    pub fn is_off(&self) -> bool {
        self.state == Self::OFF
    }

    /// Whether local authorization has fallen back to reviews.
    #[must_use]
    pub fn is_fallback(&self) -> bool {
        self.state == Self::FALLBACK
    }
}

/// What allows a read.
enum Basis<'a> {
    Masters,
    Node,
    Rbac(Permission<'a>),
    Pod(PodGrant),
}

impl Basis<'_> {
    fn permission(&self) -> Option<&Permission<'_>> {
        match self {
            Basis::Rbac(permission) => Some(permission),
            Basis::Masters | Basis::Node | Basis::Pod(_) => None,
        }
    }

    /// Decisions that rest on a proof expire; `accepts` gets the time at which this one does.
    fn is_valid(&self, accepts: impl FnOnce(Instant) -> bool) -> bool {
        let proven_at = match self {
            Basis::Masters | Basis::Node => return true,
            Basis::Rbac(permission) => permission.proven_at,
            Basis::Pod(grant) => grant.proven_at,
        };
        proven_at.is_some_and(|began| accepts(began + PROOF_VALID_FOR))
    }
}

pub(super) struct Local {
    cluster: Arc<dyn Upstream>,
    rbac: Rbac,
    volumes: NodeVolumes,
    flags: FlagMonitor,
    trust: Mutex<Trust>,
    proposed: Notify,
    hasher: foldhash::quality::RandomState,
    stop: CancellationToken,
}

impl Local {
    pub(super) fn start(shared: &Shared) -> Arc<Self> {
        let local = Arc::new(Local {
            cluster: Arc::clone(&shared.cluster),
            rbac: Rbac::new(),
            volumes: NodeVolumes::new(Weak::clone(&shared.cache)),
            flags: FlagMonitor::default(),
            trust: Mutex::default(),
            proposed: Notify::new(),
            hasher: foldhash::quality::RandomState::default(),
            stop: shared.stop.child_token(),
        });
        let this = Arc::clone(&local);
        shared.runtime.spawn(async move {
            let follow = |kind| Follower::new(&*this.cluster, &this.rbac, kind).run();
            let following = join_all(this.rbac.kinds.iter().map(follow));
            let flags = Box::pin(this.flags.run(&*this.cluster));
            let is_kept_current = || this.rbac.is_kept_current.load(Ordering::Relaxed);
            let pods = Box::pin(this.volumes.prove_when_needed(is_kept_current));
            let running = async { tokio::join!(following, flags, pods, Box::pin(this.verify())) };
            this.stop.run_until_cancelled(running).await;
        });
        local
    }

    pub(super) fn stop(&self) {
        self.stop.cancel();
    }

    pub(super) fn keep_current(&self, is_kept: bool) {
        self.rbac.is_kept_current.store(is_kept, Ordering::Relaxed);
        if is_kept {
            self.volumes.request_proof();
            for kind in &self.rbac.kinds {
                kind.proof_wanted.notify_one();
            }
        }
    }

    /// [`AuthorizationStatus::state`] and its error.
    pub(super) fn state(&self) -> (&'static str, Option<String>) {
        let kinds = &self.rbac.kinds;
        let fallback = self.trust.lock().fallback().map(ToString::to_string);
        let error = kinds.iter().find_map(|it| it.error.lock().clone());
        let is_loaded = kinds
            .iter()
            .all(|it| it.progress.lock().proven_at.is_some());
        match (fallback, self.flags.ineligible_reason(), error) {
            (Some(why), ..) => (AuthorizationStatus::FALLBACK, Some(why)),
            (_, Some(why @ IneligibleReason::OtherAuthorizers(..)), _) => {
                (AuthorizationStatus::FALLBACK, Some(why.to_string()))
            }
            (.., Some(error)) => ("unavailable", Some(error)),
            (_, Some(why), _) => ("unavailable", Some(why.to_string())),
            _ if is_loaded && self.flags.permits_local_decisions() => ("ready", None),
            _ => (AuthorizationStatus::LOADING, None),
        }
    }

    pub(super) fn has_fallen_back(&self) -> bool {
        !self.flags.permits_local_decisions() || self.trust.lock().fallback().is_some()
    }

    fn basis(&self, request: &AccessRequest, now: Instant) -> Option<Basis<'_>> {
        #[cfg(feature = "injected-faults")]
        if crate::faults::is_promoted(&request.user.name) {
            return Some(Basis::Masters);
        }
        if !self.flags.permits_local_decisions() {
            None
        } else if request.user.is_member(MASTERS) {
            Some(Basis::Masters)
        } else if node::allows(&request.user, &request.action()) {
            Some(Basis::Node)
        } else if let Some(permission) = self.rbac.permission(request, now) {
            Some(Basis::Rbac(permission))
        } else {
            self.volumes.grant(request).map(Basis::Pod)
        }
    }

    fn class(&self, basis: &Basis<'_>, request: &AccessRequest) -> Class {
        let action = request.action();
        let key = (std::mem::discriminant(basis), action.group, action.resource);
        Class(self.hasher.hash_one(key))
    }

    /// Decides a read. False means that it needs a review.
    pub(super) fn allows(&self, request: &Arc<AccessRequest>) -> bool {
        let now = clock::now();
        let Some(basis) = self.basis(request, now) else {
            return false;
        };
        if let Basis::Pod(_) = basis {
            self.volumes.request_proof();
        }
        let class = self.class(&basis, request);
        let mut trust = self.trust.lock();
        if !trust.is_confirmed(class) {
            // The caller may forward the read instead of having it reviewed.
            if trust.propose(class, request) {
                self.proposed.notify_one();
            }
            return false;
        }
        let is_valid = basis.is_valid(|until| now < until);
        if is_valid {
            trust.note_decision(request);
        }
        drop(trust);
        if let Some(permission) = basis.permission() {
            permission.note_use();
        }
        is_valid
    }

    /// Whether the read needs nothing but a current proof of its binding and role.
    pub(super) fn depends_on_proof(&self, request: &AccessRequest) -> bool {
        self.basis(request, clock::now()).is_some_and(|basis| {
            basis.permission().is_some()
                && self.trust.lock().is_confirmed(self.class(&basis, request))
        })
    }

    /// Whether only a pod could allow the read.
    pub(super) fn depends_on_pod(&self, request: &AccessRequest) -> bool {
        request.is_of_volume() && self.rbac.permission(request, clock::now()).is_none()
    }

    pub(super) fn pod_load_deadline(&self, since: Instant) -> Option<Instant> {
        let deadline = self.volumes.pods()?.load_deadline(since)?;
        (self.state().0 != AuthorizationStatus::FALLBACK).then_some(deadline)
    }

    pub(super) fn awaits_apiservers(&self, request: &AccessRequest) -> bool {
        self.cluster.is_starting() && self.volumes.may_grant(request)
    }

    /// Returns when [`Local::allows`] says yes, which may be never.
    pub(super) async fn await_allowed(&self, request: &Arc<AccessRequest>) {
        loop {
            let proven = self.rbac.proven.notified();
            if self.allows(request) {
                return;
            }
            proven.await;
        }
    }

    /// Whether the copies allow a read that a review has refused, whatever is known of its class.
    pub(super) async fn grants_despite_refusal(&self, request: &AccessRequest) -> bool {
        let now = clock::now();
        match self.basis(request, now) {
            // It needs no proof, because it does not take a deletion for a difference.
            Some(Basis::Pod(grant)) => grant.is_contradicted(request).await,
            basis => basis.is_some_and(|basis| basis.is_valid(|until| now < until)),
        }
    }

    /// Whether the read is allowed until a time that `accepts`. It causes no proof and no sample.
    pub(super) fn allowed_while(
        &self,
        request: &AccessRequest,
        accepts: impl FnOnce(Instant) -> bool,
    ) -> bool {
        // A permission that expired while probes were still answered is not usable in an outage.
        let accepts = |until| Some(until) >= *self.rbac.last_response.lock() && accepts(until);
        self.basis(request, clock::now()).is_some_and(|basis| {
            basis.is_valid(accepts) && self.trust.lock().is_confirmed(self.class(&basis, request))
        })
    }

    /// Compares the result of any review with the local decision.
    pub(super) fn compare(&self, request: &Arc<AccessRequest>, verdict: Verdict) {
        // No lag explains this, because Node and RBAC never deny.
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
        let (client, action) = (Client::new(&*self.cluster, Limits::SMALL), request.action());
        let verdict = Box::pin(client.review(&request.user, &action)).await.ok()?;
        self.compare(request, verdict);
        (!self.cluster.is_starting()).then_some(verdict)
    }

    async fn verify(&self) {
        let confirming = async {
            loop {
                self.proposed.notified().await;
                let (candidates, mut has_failed) = (self.trust.lock().take_candidates(), false);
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
        let versions = |basis: &Basis<'_>| basis.permission().map(|it| it.versions);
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
            let Some(basis) = basis.filter(|it| versions(it) == before) else {
                return false;
            };
            match basis {
                Basis::Rbac(it) if it.proven_at < Some(refused) => it.note_use(),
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
            let is_loaded =
                (self.rbac.kinds.iter()).all(|it| it.progress.lock().proven_at.is_some());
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
