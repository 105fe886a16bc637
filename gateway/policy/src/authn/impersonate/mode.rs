//! The modes that can allow an impersonation, and the permissions that each requires.
//!
//! Classic impersonation authorizes the target identity. Each constrained mode applies to one kind
//! of target and also authorizes the action. This module makes no authorization calls.

use std::sync::Arc;

use sluice_core::identity::{MASTERS, UserInfo, service_account};
use sluice_core::net::dns_names::is_subdomain;
use sluice_core::request::RequestInfo;

use super::target::RequestedIdentity;
use crate::authn::attributes::Attributes;

const AUTHENTICATION_GROUP: &str = "authentication.k8s.io";
/// The extra of a bound token that names its pod's node.
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";
/// The extra that replaces all others, and lists their keys, when a pod impersonates its node.
const ASSOCIATED_KEYS: &str = "authentication.kubernetes.io/associated-node-keys";

/// A way to authorize impersonation. All except `Classic` are constrained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Mode {
    /// A pod impersonates the node that it runs on.
    AssociatedNode,
    ArbitraryNode,
    ServiceAccount,
    UserInfo,
    Classic,
}

impl Mode {
    /// The modes that could let `caller` impersonate `target`, in kube-apiserver's order.
    pub(super) fn applicable(caller: &UserInfo, target: &RequestedIdentity) -> &'static [Mode] {
        let is_name_only = target.header_count() == 1;
        match (target.node(), service_account(&target.name)) {
            (Some(node), _) if is_name_only && runs_on(caller, node) => {
                &[Mode::AssociatedNode, Mode::ArbitraryNode, Mode::Classic]
            }
            (Some(_), _) if is_name_only => &[Mode::ArbitraryNode, Mode::Classic],
            (_, Some(_)) if is_name_only => &[Mode::ServiceAccount, Mode::Classic],
            (None, None) if is_valid_user_info(target) => &[Mode::UserInfo, Mode::Classic],
            _ => &[Mode::Classic],
        }
    }

    /// The mode's name in verbs such as `impersonate:user-info`.
    fn constraint(self) -> Option<&'static str> {
        match self {
            Mode::AssociatedNode => Some("associated-node"),
            Mode::ArbitraryNode => Some("arbitrary-node"),
            Mode::ServiceAccount => Some("serviceaccount"),
            Mode::UserInfo => Some("user-info"),
            Mode::Classic => None,
        }
    }

    /// The caller to send in a review. `AssociatedNode` omits the values of extras, so that all
    /// pods of a DaemonSet share cached decisions.
    pub(super) fn subject(self, caller: &Arc<UserInfo>) -> Arc<UserInfo> {
        if self != Mode::AssociatedNode {
            return Arc::clone(caller);
        }
        let mut keys: Vec<_> = caller.extra.iter().map(|(key, _)| key.clone()).collect();
        keys.sort_unstable();
        Arc::new(UserInfo {
            extra: vec![(ASSOCIATED_KEYS.to_owned(), keys)],
            ..UserInfo::clone(caller)
        })
    }

    /// The permissions that this mode requires. The first is for the user name.
    pub(super) fn required_permissions(
        self,
        target: &RequestedIdentity,
        info: &RequestInfo,
    ) -> Vec<Attributes> {
        let (verb, api_group) = match self.constraint() {
            Some(constraint) => (format!("impersonate:{constraint}"), AUTHENTICATION_GROUP),
            None => ("impersonate".to_owned(), ""),
        };
        let permission = |group: &str, resource: &str, name: &str| Attributes {
            verb: verb.clone(),
            group: group.to_owned(),
            // Empty means all versions. Apiservers differ in the version that they use with the
            // classic verb.
            version: if self == Mode::Classic { "" } else { "v1" }.to_owned(),
            resource: resource.to_owned(),
            name: name.to_owned(),
            ..Attributes::default()
        };
        let user = match (self, target.node(), service_account(&target.name)) {
            (Mode::AssociatedNode, ..) => permission(api_group, "nodes", "*"),
            (Mode::ArbitraryNode, Some(node), _) => permission(api_group, "nodes", node),
            (.., Some((namespace, name))) => Attributes {
                namespace: namespace.to_owned(),
                ..permission(api_group, "serviceaccounts", name)
            },
            _ => permission(api_group, "users", &target.name),
        };
        let mut required_permissions = vec![user];
        required_permissions.extend(
            target
                .groups
                .iter()
                .map(|it| permission(api_group, "groups", it)),
        );
        for (key, values) in &target.extra {
            required_permissions.extend(values.iter().map(|value| Attributes {
                subresource: key.clone(),
                ..permission(AUTHENTICATION_GROUP, "userextras", value)
            }));
        }
        if !target.uid.is_empty() {
            required_permissions.push(permission(AUTHENTICATION_GROUP, "uids", &target.uid));
        }
        // A constrained mode also needs permission for the request itself.
        if let Some(constraint) = self.constraint() {
            let verb = format!("impersonate-on:{constraint}:{}", info.verb_name());
            required_permissions.push(Attributes::from_request(verb, info));
        }
        required_permissions
    }
}

/// Whether the caller is a service account whose token is bound to this node.
fn runs_on(caller: &UserInfo, node: &str) -> bool {
    let mut extra = caller.extra.iter();
    service_account(&caller.name).is_some()
        && extra.any(|(key, values)| key == NODE_NAME && *values == [node])
}

/// Whether the `UserInfo` mode can allow this target: it is not in `system:masters`, and its extras
/// are well-formed.
fn is_valid_user_info(target: &RequestedIdentity) -> bool {
    let mut extra = target.extra.iter();
    target.groups.iter().all(|group| group != MASTERS)
        && extra
            .all(|(key, values)| is_domain_and_path(key) && values.iter().all(|it| !it.is_empty()))
}

/// Whether `key` has the form `example.org/team`, in lower case.
fn is_domain_and_path(key: &str) -> bool {
    let is_path_char =
        |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "/-._~%!$&'()*+,;=:".contains(c);
    key.split_once('/').is_some_and(|(domain, path)| {
        is_subdomain(domain) && !path.is_empty() && path.chars().all(is_path_char)
    })
}
