//! Which of the requests in its scope a breaker rejects, and which it always spares.

use std::net::IpAddr;

use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sluice_core::identity::UserInfo;
use sluice_core::net::Networks;
use sluice_core::priority;
use sluice_core::request::{RequestInfo, Verb};

use super::{Heartbeats, Scope};
use crate::matching::terms::{Terms, excluding};
use crate::matching::{
    MatchSpec, Matcher, SourceMatch, SpecError, Subject, is_exempt_health_check, verb_names,
};

/// Programs that a person waits for. They print nothing while they obey `Retry-After`.
const INTERACTIVE: [&str; 2] = ["kubectl", "oc"];

/// Narrows a breaker. The first four lists read as in a rule's `match`; an empty one matches all.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(default, rename_all = "camelCase")]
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
    /// Only requests to these clusters.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub clusters: Vec<String>,
    /// Only clients at these IP addresses or networks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<String>,
    /// Whether a trip also closes the open watches that it would reject.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub close_watches: bool,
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

    /// The filter in the words of the command line; empty if it has no terms.
    #[must_use]
    pub fn describe(&self, stops_heartbeats: bool) -> String {
        let lists = [
            ("verb", &self.verbs),
            ("resource", &self.resources),
            ("namespace", &self.namespaces),
            ("user-agent", &self.user_agents),
            ("cluster", &self.clusters),
            ("source", &self.sources),
            ("allow-user", &self.allow_users),
            ("allow-group", &self.allow_groups),
        ];
        let lists = lists.into_iter().filter(|(_, list)| !list.is_empty());
        let mut words: Vec<_> = lists
            .map(|(name, list)| format!("{name}={}", list.join(",")))
            .collect();
        words.extend(self.close_watches.then(|| "close-watches".to_owned()));
        words.extend(self.stop_admins.then(|| "stop-admins".to_owned()));
        words.extend(stops_heartbeats.then(|| "stop-heartbeats".to_owned()));
        words.join(" ")
    }
}

/// Why a filter is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum FilterError {
    #[error("verbs: {0:?} is not a verb; use one of {known}", known = verb_names().join(", "))]
    UnknownVerb(String),
    #[error("userAgents: an entry is empty")]
    EmptyUserAgent,
    #[error("sources: {0:?} is neither an IP address nor a network such as 10.0.0.0/24")]
    Source(String),
    #[error("closeWatches: the clients would reopen their watches at once; add watch to the verbs")]
    WatchesPass,
    #[error("{}: {}", .0.field.trim_start_matches("match."), .0.fault)]
    Match(SpecError),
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
    pub(super) cluster: &'a str,
}

impl<'a> Who<'a> {
    pub(crate) fn new(
        cluster: &'a str,
        subject: &'a Subject<'a>,
        impersonator: Option<&'a UserInfo>,
    ) -> Self {
        Who {
            subject,
            impersonator,
            cluster,
        }
    }

    /// The user, and the real caller if that is somebody else.
    pub(super) fn users(&self) -> impl Iterator<Item = &'a UserInfo> + use<'a> {
        std::iter::once(self.subject.user).chain(self.impersonator)
    }

    pub(super) fn is_interactive(&self) -> bool {
        let program = self.subject.user_agent.split_once('/');
        program.is_some_and(|(name, _)| INTERACTIVE.contains(&name.trim_end_matches(".exe")))
    }

    fn is_essential(&self) -> bool {
        let info = self.subject.info;
        let user = self.subject.user;
        // An operator must be able to stop a client that tampers with the nodes' heartbeats.
        let is_foreign_lease = info.namespace() == "kube-node-lease"
            && !user.is_member("system:nodes")
            && !priority::is_node_monitoring(info, user);
        priority::is_essential(info, user, self.impersonator) && !is_foreign_lease
    }
}

/// A compiled [`BreakerFilter`].
#[derive(Debug)]
pub(super) struct Selection {
    matcher: Matcher,
    allow_users: Option<Terms>,
    allow_groups: Option<Terms>,
    clusters: Vec<String>,
    spares_admins: bool,
    /// A cluster's trip also spares checks such as `/readyz/etcd`, even if it stops heartbeats.
    spares_single_checks: bool,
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
        // Any other verb is a typing error, and would leave a breaker that stops nothing.
        let is_known = |verb: &str| verb == "*" || verb_names().contains(&verb);
        let mut verbs = filter.verbs.iter();
        if let Some(verb) = verbs.find(|it| !is_known(excluding(it).unwrap_or(it))) {
            return Err(FilterError::UnknownVerb(verb.clone()));
        }
        if filter.user_agents.iter().any(String::is_empty) {
            return Err(FilterError::EmptyUserAgent);
        }
        let as_prefix = |agent: &String| {
            if agent.contains('*') {
                agent.clone()
            } else {
                format!("{agent}*")
            }
        };
        let matches = MatchSpec {
            verbs: filter.verbs.clone(),
            resources: filter.resources.clone(),
            namespaces: filter.namespaces.clone(),
            user_agents: filter.user_agents.iter().map(as_prefix).collect(),
            sources: Some(source_match(&filter.sources)?),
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
        let verbs = terms("verbs", &filter.verbs)?;
        if filter.close_watches && verbs.is_some_and(|verbs| !verbs.admits(Verb::Watch.as_str())) {
            return Err(FilterError::WatchesPass);
        }
        Ok(Selection {
            matcher,
            clusters: filter.clusters.clone(),
            spares_single_checks: scope == Scope::Cluster,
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
        // Both, or a proxy that impersonates its users would take all of them through.
        let is_spared = who.users().all(|user| self.allows(user));
        !is_spared && self.contains_for_some_caller(who)
    }

    /// The part of [`Selection::contains`] that also holds for a user without a name or groups.
    pub(super) fn contains_for_some_caller(&self, who: &Who<'_>) -> bool {
        let subject = who.subject;
        let is_spared = is_exempt_health_check(subject.info)
            || (self.spares_single_checks && priority::is_health_check(subject.info))
            || (self.spares_heartbeats && who.is_essential())
            || (is_discovery(subject.info) && who.is_interactive());
        let matches =
            |subject: &Subject<'_>| self.matcher.matches(subject, subject.verbs).is_some();
        !is_spared
            && (self.clusters.is_empty() || self.clusters.iter().any(|name| name == who.cluster))
            && (matches(subject)
                || (self.counts_as_delete(subject) && matches(&subject.as_delete())))
    }

    /// A breaker that stops deletions also stops the other ways to delete, unless it excludes them.
    fn counts_as_delete(&self, subject: &Subject<'_>) -> bool {
        (subject.is_eviction() && !self.matcher.excludes_resource(subject))
            || (subject.verbs.contains(Verb::DeleteCollection) && !self.spares_collections)
    }

    fn allows(&self, user: &UserInfo) -> bool {
        let users = self.allow_users.as_ref();
        let groups = self.allow_groups.as_ref();
        (self.spares_admins && priority::is_administrator(user))
            || users.is_some_and(|it| it.admits(&user.name))
            || groups.is_some_and(|it| it.admits_all(&user.groups))
    }
}

fn source_match(entries: &[String]) -> Result<SourceMatch, FilterError> {
    let network = |entry: &String| match entry.parse::<IpAddr>() {
        Ok(address) => Ok(IpNet::from(address.to_canonical())),
        Err(_) => entry
            .parse()
            .map_err(|_| FilterError::Source(entry.clone())),
    };
    let networks: Vec<IpNet> = entries.iter().map(network).collect::<Result<_, _>>()?;
    Ok(SourceMatch {
        included: Networks::new(networks),
        excluded: Networks::default(),
    })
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
