//! A copy of the cluster's roles and bindings, and how current each kind is known to be.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use sluice_objects::rbac::{Attributes, Grant, Policy};
use tokio::sync::Notify;

use super::AccessRequest;
use crate::object::parse_revision;

/// How long a proof is valid, counted from its start. A revoked right then stops new reads within
/// ten seconds.
pub(super) const PROOF_VALID_FOR: Duration = Duration::from_secs(9);

/// A proof costs about as much as this many reviews, so fewer decisions get none.
pub(super) const USES_PER_PROOF: u32 = 3;

#[derive(Clone, Copy, Default)]
pub(super) struct Progress {
    /// The copy has every change up to this revision.
    pub(super) revision: u64,
    /// It has every change that was acknowledged before this time.
    pub(super) proven_at: Option<Instant>,
}

/// One of the four RBAC resources.
#[derive(Default)]
pub(super) struct Kind {
    pub(super) resource: &'static str,
    /// Advanced only after the policy has been changed.
    pub(super) progress: Mutex<Progress>,
    /// Why it is not being followed.
    pub(super) error: Mutex<Option<String>>,
    /// Decisions that have depended on it lately.
    pub(super) uses: AtomicU32,
    pub(super) proof_wanted: Notify,
    pub(super) list_wanted: Notify,
}

impl Kind {
    pub(super) fn is_namespaced(&self) -> bool {
        !self.resource.starts_with("cluster")
    }

    pub(super) fn is_binding(&self) -> bool {
        self.resource.ends_with("bindings")
    }
}

/// The binding and the role that allow a read.
#[derive(Clone, Copy)]
pub(super) struct Permission<'a> {
    kinds: [&'a Kind; 2],
    /// The resource versions of the two, which identify them.
    pub(super) versions: [u64; 2],
    /// Neither had changed by this time.
    pub(super) proven_at: Option<Instant>,
}

impl Permission<'_> {
    /// When its proof expires. `None` if it has no proof, which is less than any time.
    fn valid_until(&self) -> Option<Instant> {
        self.proven_at.map(|began| began + PROOF_VALID_FOR)
    }

    /// Counts toward the next proof of both kinds.
    pub(super) fn note_use(&self) {
        for kind in self.kinds {
            if kind.uses.fetch_add(1, Ordering::Relaxed) == USES_PER_PROOF - 1 {
                kind.proof_wanted.notify_one();
            }
        }
    }
}

pub(super) struct Rbac {
    pub(super) policy: RwLock<Policy>,
    pub(super) kinds: [Kind; 4],
    /// Whether proofs are renewed even if no decision needs them.
    pub(super) is_kept_current: AtomicBool,
    /// Notified after each proof of any kind.
    pub(super) proven: Notify,
    /// When the probe began that an apiserver answered last.
    pub(super) last_response: Mutex<Option<Instant>>,
}

impl Rbac {
    pub(super) fn new() -> Self {
        let resources = [
            "clusterrolebindings",
            "rolebindings",
            "clusterroles",
            "roles",
        ];
        Rbac {
            policy: RwLock::default(),
            kinds: resources.map(|resource| Kind {
                resource,
                ..Kind::default()
            }),
            is_kept_current: AtomicBool::new(false),
            proven: Notify::new(),
            last_response: Mutex::default(),
        }
    }

    /// A permission for the read that is valid at `now`, or else the one proven most recently.
    pub(super) fn permission(
        &self,
        request: &AccessRequest,
        now: Instant,
    ) -> Option<Permission<'_>> {
        let action = request.action();
        let asked = Attributes {
            verb: action.verb,
            group: action.group,
            resource: action.resource,
            namespace: action.namespace,
            name: action.name,
            ..Attributes::default()
        };
        let policy = self.policy.read();
        let mut best = None::<Permission<'_>>;
        for grant in policy.allowing(&request.user, &asked) {
            let permission = self.permission_of(&grant);
            if permission.valid_until() > Some(now) {
                return Some(permission);
            }
            if best.is_none_or(|it| it.proven_at < permission.proven_at) {
                best = Some(permission);
            }
        }
        best
    }

    fn permission_of(&self, grant: &Grant<'_>) -> Permission<'_> {
        let [cluster_bindings, bindings, cluster_roles, roles] = &self.kinds;
        let binding = &grant.binding.metadata;
        let role = &grant.role.metadata;
        let kinds = [
            if binding.namespace.is_empty() {
                cluster_bindings
            } else {
                bindings
            },
            if role.namespace.is_empty() {
                cluster_roles
            } else {
                roles
            },
        ];
        // An unreadable version counts as the newest, so the permission is never proven.
        let versions =
            [binding, role].map(|it| parse_revision(&it.resource_version).unwrap_or(u64::MAX));
        let [first, second] = kinds.map(|it| *it.progress.lock());
        // The kinds advance separately. A role that was widened after its binding was deleted must
        // not combine with that binding, so both must be known to have existed at one revision.
        let common = first.revision.min(second.revision);
        let have_coexisted = versions.iter().all(|it| *it <= common);
        Permission {
            kinds,
            versions,
            proven_at: first
                .proven_at
                .min(second.proven_at)
                .filter(|_| have_coexisted),
        }
    }
}
