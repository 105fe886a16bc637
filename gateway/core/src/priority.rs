//! Which requests a cluster needs most, for overload protection and circuit breakers.

use crate::identity::UserInfo;
use crate::request::{RequestInfo, Verb};

/// The priority class of a request, highest first. The docs and metrics call it a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Lane {
    /// Node heartbeats, the control plane's reads of them, leader election and health checks.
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
        if is_health_check(info)
            || (impersonator.is_none()
                && (is_heartbeat(info, user) || is_node_monitoring(info, user)))
        {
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

/// Whether the control plane reads leases or nodes.
///
/// The node lifecycle controller sees heartbeats only through its informers, so it marks every node
/// NotReady if these cannot resume. The informers run as the controller manager even when each
/// controller has its own account; `node-controller` reads a node again after a failed update. Other
/// accounts that end in `-controller` are left out: anybody can name an add-on so, and a breaker must
/// be able to stop its lists.
#[must_use]
pub fn is_node_monitoring(info: &RequestInfo, user: &UserInfo) -> bool {
    matches!(info.verb(), Verb::Get | Verb::List | Verb::Watch)
        && matches!(
            (info.resource(), info.group(), info.subresource()),
            ("leases", "coordination.k8s.io", "") | ("nodes", "", "")
        )
        && (COMPONENTS.contains(&user.name.as_str()) || user.name == NODE_CONTROLLER)
}

/// Whether the user is in one of the administrator groups that Kubernetes and kubeadm define.
#[must_use]
pub fn is_administrator(user: &UserInfo) -> bool {
    user.is_member("system:masters") || user.is_member("kubeadm:cluster-admins")
}

/// The users of the control plane's processes.
const COMPONENTS: [&str; 4] = [
    "system:apiserver",
    "system:cloud-controller-manager",
    "system:kube-controller-manager",
    "system:kube-scheduler",
];

const NODE_CONTROLLER: &str = "system:serviceaccount:kube-system:node-controller";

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
    match user.name.strip_prefix("system:serviceaccount:kube-system:") {
        Some(account) => account.ends_with("-controller") || CONTROLLER_ACCOUNTS.contains(&account),
        None => COMPONENTS.contains(&user.name.as_str()),
    }
}

fn is_health_check(info: &RequestInfo) -> bool {
    !info.is_resource()
        && matches!(
            info.path().split('/').nth(1),
            Some("healthz" | "livez" | "readyz")
        )
}
