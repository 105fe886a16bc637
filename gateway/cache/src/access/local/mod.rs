//! Allows reads without a review, as the apiservers' Node and RBAC authorizers would.

mod status;
mod verify;

use std::hash::BuildHasher as _;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Instant;

use futures_util::future::join_all;
use parking_lot::Mutex;
use sluice_core::identity::MASTERS;
use sluice_core::runtime::clock;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::authorizers::FlagMonitor;
use super::follow::Follower;
use super::rbac::{PROOF_VALID_FOR, Permission, Rbac};
use super::trust::{Class, Trust};
use super::volumes::{NodeVolumes, PodGrant};
use super::{AccessRequest, node};
use crate::cache::Shared;
use crate::upstream::Upstream;

pub use status::AuthorizationStatus;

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
        // A use counts even if the proof has expired, because uses are what requests the next
        // proof.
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
        let (state, _) = self.state();
        (state != AuthorizationStatus::FALLBACK).then_some(deadline)
    }

    pub(super) fn awaits_apiservers(&self, request: &AccessRequest) -> bool {
        self.cluster.is_starting() && self.volumes.may_grant(request)
    }

    /// Waits until [`Local::allows`] returns true, which may never happen.
    pub(super) async fn await_allowed(&self, request: &Arc<AccessRequest>) {
        loop {
            // This subscribes before the check, so that it misses no proof in between.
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
            // No proof is needed, because a deleted pod does not count as a difference.
            Some(Basis::Pod(grant)) => grant.is_contradicted(request).await,
            basis => basis.is_some_and(|basis| basis.is_valid(|until| now < until)),
        }
    }

    /// Whether the read is allowed, and `accepts` its expiry. It requests no proof and no sample.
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
}
