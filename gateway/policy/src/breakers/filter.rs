//! Which of the requests in its scope a breaker rejects, and which it always spares.

use serde::{Deserialize, Serialize};
use sluice_core::identity::UserInfo;
use sluice_core::priority;
use sluice_core::request::{RequestInfo, Verb};

use super::{Heartbeats, Scope};
use crate::matching::terms::{Terms, excluding};
use crate::matching::{MatchSpec, Matcher, SpecFault, Subject};

/// A verb outside this list is a typing error, and would leave a breaker that stops nothing.
const VERBS: [&str; 13] = [
    "get",
    "list",
    "watch",
    "create",
    "update",
    "patch",
    "delete",
    "deletecollection",
    "proxy",
    "head",
    "options",
    "post",
    "put",
];

/// Programs that a person waits for. They print nothing while they obey `Retry-After`.
const INTERACTIVE: [&str; 2] = ["kubectl", "oc"];

/// Narrows a breaker. The first four lists read as in a rule's `match`; an empty one matches all.
#[derive(
    Clone,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    schemars::JsonSchema,
)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct BreakerFilter {
    /// Only these verbs. `list` includes streaming lists.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub verbs: Vec<String>,
    /// Only these resources.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resources: Vec<String>,
    /// Only these namespaces.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<String>,
    /// Only these user agents. An entry without `*` is a prefix.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub user_agents: Vec<String>,
    /// Users who still pass; `*` matches any text.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allow_users: Vec<String>,
    /// Groups whose members still pass.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allow_groups: Vec<String>,
    /// Whether a cluster's breaker also rejects administrators.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stop_admins: bool,
}

impl BreakerFilter {
    /// Checks every entry.
    ///
    /// # Errors
    /// The field and what is wrong with it.
    pub fn check(&self) -> Result<(), String> {
        Selection::compile(self, Scope::Cluster, Heartbeats::Spare)
            .map(drop)
            .map_err(|it| it.to_string())
    }
}

/// Why a filter is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum FilterError {
    #[error("verbs: {0:?} is not a verb; use one of {known}", known = VERBS.join(", "))]
    UnknownVerb(String),
    #[error("userAgents: an entry is empty")]
    EmptyUserAgent,
    #[error("{}: {}", .0.field.trim_start_matches("match."), .0.fault)]
    Match(SpecFault),
    #[error("{field}[{index}]: {reason}")]
    Exception {
        field: &'static str,
        index: usize,
        reason: String,
    },
}

/// A request and who makes it.
#[derive(Clone, Copy)]
pub(crate) struct Who<'a> {
    subject: &'a Subject<'a>,
    impersonator: Option<&'a UserInfo>,
    user_agent: Option<&'a str>,
}

impl<'a> Who<'a> {
    pub(crate) fn new(
        subject: &'a Subject<'a>,
        impersonator: Option<&'a UserInfo>,
        user_agent: Option<&'a str>,
    ) -> Self {
        Who {
            subject,
            impersonator,
            user_agent,
        }
    }

    /// The user, and the real caller if that is somebody else.
    pub(super) fn users(&self) -> impl Iterator<Item = &'a UserInfo> + use<'a> {
        std::iter::once(self.subject.user).chain(self.impersonator)
    }

    pub(super) fn is_interactive(&self) -> bool {
        let program = self.user_agent.and_then(|it| it.split_once('/'));
        program.is_some_and(|(name, _)| INTERACTIVE.contains(&name.trim_end_matches(".exe")))
    }

    /// Acting as a node does not make a heartbeat, nor does a write to a node's lease by others.
    fn is_heartbeat(&self) -> bool {
        let (info, user) = (self.subject.info, self.subject.user);
        let is_sent = priority::is_heartbeat(info, user)
            && (info.namespace() != "kube-node-lease" || user.is_member("system:nodes"));
        // A heartbeat that the control plane cannot read keeps no node alive.
        self.impersonator.is_none() && (is_sent || priority::is_node_monitoring(info, user))
    }
}

/// A compiled [`BreakerFilter`].
#[derive(Debug)]
pub(super) struct Selection {
    matcher: Matcher,
    allow_users: Option<Terms>,
    allow_groups: Option<Terms>,
    spares_admins: bool,
    spares_heartbeats: bool,
    /// The filter has `-deletecollection`.
    spares_collections: bool,
}

impl Selection {
    pub(super) fn compile(
        filter: &BreakerFilter,
        scope: Scope,
        heartbeats: Heartbeats,
    ) -> Result<Self, FilterError> {
        let is_known = |verb: &str| verb == "*" || VERBS.contains(&verb);
        let mut verbs = filter.verbs.iter();
        if let Some(verb) = verbs.find(|it| !is_known(excluding(it).unwrap_or(it))) {
            return Err(FilterError::UnknownVerb(verb.clone()));
        }
        if filter.user_agents.iter().any(String::is_empty) {
            return Err(FilterError::EmptyUserAgent);
        }
        let as_prefix = |agent: &String| match agent.contains('*') {
            true => agent.clone(),
            false => format!("{agent}*"),
        };
        let matches = MatchSpec {
            verbs: filter.verbs.clone(),
            resources: filter.resources.clone(),
            namespaces: filter.namespaces.clone(),
            user_agents: filter.user_agents.iter().map(as_prefix).collect(),
            ..MatchSpec::default()
        };
        let matcher = Matcher::compile("", &matches).map_err(FilterError::Match)?;
        let terms = |field, entries: &[String]| {
            Terms::compile(entries).map_err(|(index, reason)| FilterError::Exception {
                field,
                index,
                reason,
            })
        };
        Ok(Selection {
            matcher,
            allow_users: terms("allowUsers", &filter.allow_users)?,
            allow_groups: terms("allowGroups", &filter.allow_groups)?,
            spares_admins: scope == Scope::Cluster && !filter.stop_admins,
            spares_heartbeats: heartbeats == Heartbeats::Spare,
            spares_collections: filter
                .verbs
                .iter()
                .any(|it| excluding(it) == Some(Verb::DeleteCollection.as_str())),
        })
    }

    pub(super) fn contains(&self, who: &Who<'_>) -> bool {
        let subject = who.subject;
        let is_spared = (self.spares_heartbeats && who.is_heartbeat())
            // Both, or a proxy that impersonates its users would take all of them through.
            || who.users().all(|user| self.allows(user))
            || (is_discovery(subject.info) && who.is_interactive());
        let matches = |it: &Subject<'_>| self.matcher.matches(it, it.verbs).is_some();
        !is_spared
            && (matches(subject)
                || (self.counts_as_delete(subject) && matches(&subject.as_delete())))
    }

    /// A breaker that stops deletions also stops the other ways to delete, unless it excludes them.
    fn counts_as_delete(&self, subject: &Subject<'_>) -> bool {
        (subject.is_eviction() && !self.matcher.excludes_resource(subject))
            || (subject.verbs.contains(Verb::DeleteCollection) && !self.spares_collections)
    }

    fn allows(&self, user: &UserInfo) -> bool {
        let (users, groups) = (self.allow_users.as_ref(), self.allow_groups.as_ref());
        (self.spares_admins && priority::is_administrator(user))
            || users.is_some_and(|it| it.admits(&user.name))
            || groups.is_some_and(|it| it.admits_all(&user.groups))
    }
}

/// client-go drops the message of an error on these paths, so kubectl can only show the reason for
/// the request that follows them.
fn is_discovery(info: &RequestInfo) -> bool {
    !info.is_resource()
        && info.verb() == Verb::Get
        && matches!(
            info.path().split('/').nth(1),
            Some("api" | "apis" | "openapi" | "version")
        )
}
