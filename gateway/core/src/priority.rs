//! Which requests a cluster needs most, for overload protection and circuit breakers.

use crate::identity::UserInfo;
use crate::request::{RequestInfo, Verb};

/// The priority of a request, highest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Lane {
    /// Node heartbeats, leader election and health checks.
    Critical,
    /// Control-plane components and administrators.
    System,
    /// Everything else.
    Workload,
}

impl Lane {
    /// All lanes, highest first.
    pub const ALL: [Lane; 3] = [Lane::Critical, Lane::System, Lane::Workload];

    /// The lane of a request. One made by impersonation gets no more than its real caller would.
    #[must_use]
    pub fn of(info: &RequestInfo, user: &UserInfo, impersonator: Option<&UserInfo>) -> Lane {
        let caller = impersonator.unwrap_or(user);
        if is_health_check(info) || (impersonator.is_none() && is_heartbeat(info, user)) {
            Lane::Critical
        } else if is_administrator(caller) || is_control_plane(caller) {
            Lane::System
        } else {
            Lane::Workload
        }
    }

    /// The lane's name in metrics and the admin API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Lane::Critical => "critical",
            Lane::System => "system",
            Lane::Workload => "workload",
        }
    }
}

/// Whether a node reports that it is alive, or a controller takes or keeps its leadership.
#[must_use]
pub fn is_heartbeat(info: &RequestInfo, user: &UserInfo) -> bool {
    let verb = info.verb();
    if !matches!(verb, Verb::Get | Verb::Create | Verb::Update | Verb::Patch) {
        return false;
    }
    match (info.resource(), info.group(), info.subresource()) {
        ("leases", "coordination.k8s.io", "") => !user.is_member("system:unauthenticated"),
        ("nodes", "", "status") => user.is_member("system:nodes"),
        // A kubelet reads its node before each status update.
        ("nodes", "", "") => verb == Verb::Get && user.is_member("system:nodes"),
        _ => false,
    }
}

/// Whether the user is in one of the administrator groups that Kubernetes and kubeadm define.
#[must_use]
pub fn is_administrator(user: &UserInfo) -> bool {
    user.is_member("system:masters") || user.is_member("kubeadm:cluster-admins")
}

/// The controller manager's service accounts whose names do not end in `-controller`.
const CONTROLLER_ACCOUNTS: [&str; 10] = [
    "bootstrap-signer",
    "generic-garbage-collector",
    "horizontal-pod-autoscaler",
    "kube-apiserver-serving-clustertrustbundle-publisher",
    "legacy-service-account-token-cleaner",
    "persistent-volume-binder",
    "pod-garbage-collector",
    "podcertificaterequestcleaner",
    "root-ca-cert-publisher",
    "token-cleaner",
];

/// Whether the user is a control-plane component or one of its per-controller service accounts.
/// Not every account in `kube-system` is: the per-node agents that cause list storms live there.
#[must_use]
pub fn is_control_plane(user: &UserInfo) -> bool {
    let Some(name) = user.name.strip_prefix("system:") else {
        return false;
    };
    match name.strip_prefix("serviceaccount:kube-system:") {
        Some(account) => account.ends_with("-controller") || CONTROLLER_ACCOUNTS.contains(&account),
        None => matches!(
            name,
            "apiserver" | "cloud-controller-manager" | "kube-controller-manager" | "kube-scheduler"
        ),
    }
}

fn is_health_check(info: &RequestInfo) -> bool {
    !info.is_resource()
        && matches!(
            info.path().split('/').nth(1),
            Some("healthz" | "livez" | "readyz")
        )
}
