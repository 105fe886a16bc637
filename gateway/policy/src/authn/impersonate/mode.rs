//! The ways in which an impersonation can be allowed, and what the authorizer is asked for each.
//!
//! Classic impersonation authorizes the target identity. Each constrained mode applies to one kind
//! of target and also authorizes the action. This module makes no authorization calls.

use std::sync::Arc;

use sluice_core::identity::{MASTERS, UserInfo, service_account};
use sluice_core::net::dns_names::is_subdomain;
use sluice_core::request::RequestInfo;

use super::target::Target;
use crate::authn::attributes::Attributes;

const AUTHENTICATION_GROUP: &str = "authentication.k8s.io";
/// The extra of a bound token that names its pod's node.
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";
/// The extra that stands for all others where a pod acts as its own node.
const ASSOCIATED_KEYS: &str = "authentication.kubernetes.io/associated-node-keys";

/// See the module.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Mode {
    AssociatedNode,
    ArbitraryNode,
    ServiceAccount,
    UserInfo,
    Classic,
}

impl Mode {
    /// Those by which `caller` might be `target`, in the order in which a kube-apiserver tries them.
    pub(super) fn fitting(caller: &UserInfo, target: &Target) -> &'static [Mode] {
        let is_bare = target.lines() == 1;
        match (target.node(), service_account(&target.name)) {
            (Some(node), _) if is_bare && runs_on(caller, node) => {
                &[Mode::AssociatedNode, Mode::ArbitraryNode, Mode::Classic]
            }
            (Some(_), _) if is_bare => &[Mode::ArbitraryNode, Mode::Classic],
            (_, Some(_)) if is_bare => &[Mode::ServiceAccount, Mode::Classic],
            (None, None) if is_ordinary(target) => &[Mode::UserInfo, Mode::Classic],
            _ => &[Mode::Classic],
        }
    }

    /// Its word in verbs.
    fn constraint(self) -> Option<&'static str> {
        match self {
            Mode::AssociatedNode => Some("associated-node"),
            Mode::ArbitraryNode => Some("arbitrary-node"),
            Mode::ServiceAccount => Some("serviceaccount"),
            Mode::UserInfo => Some("user-info"),
            Mode::Classic => None,
        }
    }

    /// The caller as the authorizer is told of it: the pods of one daemon set share their verdicts.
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

    /// All that has to be allowed; the first is about the user's name.
    pub(super) fn questions(self, target: &Target, info: &RequestInfo) -> Vec<Attributes> {
        let (verb, home) = match self.constraint() {
            Some(word) => (format!("impersonate:{word}"), AUTHENTICATION_GROUP),
            None => ("impersonate".to_owned(), ""),
        };
        let about = |group: &str, resource: &str, name: &str| Attributes {
            verb: verb.clone(),
            group: group.to_owned(),
            // None stands for all; apiservers differ in what they say with the classic verb.
            version: if self == Mode::Classic { "" } else { "v1" }.to_owned(),
            resource: resource.to_owned(),
            name: name.to_owned(),
            ..Attributes::default()
        };
        let user = match (self, target.node(), service_account(&target.name)) {
            (Mode::AssociatedNode, ..) => about(home, "nodes", "*"),
            (Mode::ArbitraryNode, Some(node), _) => about(home, "nodes", node),
            (.., Some((namespace, name))) => Attributes {
                namespace: namespace.to_owned(),
                ..about(home, "serviceaccounts", name)
            },
            _ => about(home, "users", &target.name),
        };
        let mut questions = vec![user];
        questions.extend(target.groups.iter().map(|it| about(home, "groups", it)));
        for (key, values) in &target.extra {
            questions.extend(values.iter().map(|value| Attributes {
                subresource: key.clone(),
                ..about(AUTHENTICATION_GROUP, "userextras", value)
            }));
        }
        if !target.uid.is_empty() {
            questions.push(about(AUTHENTICATION_GROUP, "uids", &target.uid));
        }
        if let Some(word) = self.constraint() {
            let verb = format!("impersonate-on:{word}:{}", info.verb_name());
            questions.push(Attributes::of(verb, info));
        }
        questions
    }
}

/// Whether the caller is a service account whose token is bound to this node.
fn runs_on(caller: &UserInfo, node: &str) -> bool {
    let mut extra = caller.extra.iter();
    service_account(&caller.name).is_some()
        && extra.any(|(key, values)| key == NODE_NAME && *values == [node])
}

/// Without what no constrained right can grant.
fn is_ordinary(target: &Target) -> bool {
    let mut extra = target.extra.iter();
    target.groups.iter().all(|group| group != MASTERS)
        && extra
            .all(|(key, values)| is_domain_and_path(key) && values.iter().all(|it| !it.is_empty()))
}

/// As `example.org/team`, in lower case.
fn is_domain_and_path(key: &str) -> bool {
    let is_of_path =
        |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "/-._~%!$&'()*+,;=:".contains(c);
    key.split_once('/').is_some_and(|(domain, path)| {
        is_subdomain(domain) && !path.is_empty() && path.chars().all(is_of_path)
    })
}
