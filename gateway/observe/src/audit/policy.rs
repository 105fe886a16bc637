//! An `audit.k8s.io/v1` `Policy`, evaluated as kube-apiserver does.
//!
//! The gateway records no bodies, so every level but `None` means `Metadata`.

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;

use super::event::{Event, EventStage};

/// Chooses the events that are written.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Policy {
    api_version: String,
    kind: String,
    #[serde(default, deserialize_with = "list")]
    rules: Vec<Rule>,
    #[serde(default, deserialize_with = "list")]
    omit_stages: Vec<Stage>,
    #[serde(rename = "metadata")]
    _metadata: Option<IgnoredAny>,
    #[serde(rename = "omitManagedFields")]
    _omit_managed_fields: Option<IgnoredAny>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Rule {
    level: Level,
    #[serde(default, deserialize_with = "list")]
    users: Vec<String>,
    #[serde(default, deserialize_with = "list")]
    user_groups: Vec<String>,
    #[serde(default, deserialize_with = "list")]
    verbs: Vec<String>,
    #[serde(default, deserialize_with = "list")]
    resources: Vec<GroupResources>,
    #[serde(default, deserialize_with = "list")]
    namespaces: Vec<String>,
    #[serde(default, deserialize_with = "list", rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    #[serde(default, deserialize_with = "list")]
    omit_stages: Vec<Stage>,
    #[serde(rename = "omitManagedFields")]
    _omit_managed_fields: Option<IgnoredAny>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct GroupResources {
    group: Option<String>,
    #[serde(default, deserialize_with = "list")]
    resources: Vec<String>,
    #[serde(default, deserialize_with = "list")]
    resource_names: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
enum Level {
    None,
    Metadata,
    Request,
    RequestResponse,
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
enum Stage {
    RequestReceived,
    ResponseStarted,
    ResponseComplete,
    Panic,
}

/// Kubernetes reads a key without a value as an empty list.
fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Vec<T>, D::Error> {
    Ok(Option::<Vec<T>>::deserialize(from)?.unwrap_or_default())
}

impl Policy {
    /// Applies kube-apiserver's validation.
    ///
    /// # Errors
    /// What is wrong with the first invalid rule, and how to fix it.
    pub fn validate(&self) -> Result<(), String> {
        if self.api_version != "audit.k8s.io/v1" || self.kind != "Policy" {
            return Err("expected `apiVersion: audit.k8s.io/v1` and `kind: Policy`".to_owned());
        }
        if self.rules.is_empty() {
            return Err("the policy has no rules; `- level: Metadata` logs everything".to_owned());
        }
        for (index, rule) in self.rules.iter().enumerate() {
            rule.validate()
                .map_err(|why| format!("rules[{index}]: {why}"))?;
        }
        Ok(())
    }

    /// Describes the rules that leave finished requests out. An earlier rule may still log those.
    pub(crate) fn omissions(&self) -> Vec<String> {
        if self.omit_stages.contains(&Stage::ResponseComplete) {
            return vec!["every request that has ended".to_owned()];
        }
        let mut omitted = Vec::new();
        for rule in &self.rules {
            let omits =
                rule.level == Level::None || rule.omit_stages.contains(&Stage::ResponseComplete);
            match (rule.describe(), omits) {
                (Some(selection), true) => omitted.push(selection),
                (Some(_), false) => {}
                (None, true) => break,
                (None, false) => return omitted,
            }
        }
        omitted.push("every request that no rule logs".to_owned());
        omitted
    }

    /// Whether the event is written. The first matching rule decides.
    pub(super) fn selects(&self, event: &Event) -> bool {
        // kube-apiserver evaluates the policy before impersonation.
        let user = event.impersonator.as_deref().or(event.user.as_deref());
        let stage = match event.stage {
            EventStage::Started => Stage::ResponseStarted,
            EventStage::Complete => Stage::ResponseComplete,
        };
        let rule = self
            .rules
            .iter()
            .find(|it| it.matches(user, event.info.as_ref()));
        !self.omit_stages.contains(&stage)
            && rule.is_some_and(|it| it.level != Level::None && !it.omit_stages.contains(&stage))
    }
}

/// Why a rule is invalid.
#[derive(Debug, thiserror::Error)]
enum RuleError {
    #[error("nonResourceURLs cannot be combined with resources or namespaces; use two rules")]
    UrlsWithResources,
    #[error("{0:?} must start with `/`, and may have `*` only at its end")]
    Url(String),
    #[error("resourceNames needs at least one resource")]
    NamesWithoutResource,
    #[error("{0:?} is not an API group; leave out the version")]
    GroupWithVersion(String),
}

impl Rule {
    fn validate(&self) -> Result<(), RuleError> {
        if !self.non_resource_urls.is_empty() && self.is_for_resources() {
            return Err(RuleError::UrlsWithResources);
        }
        for url in self.non_resource_urls.iter().filter(|url| *url != "*") {
            if !url.starts_with('/') || url.strip_suffix('*').unwrap_or(url).contains('*') {
                return Err(RuleError::Url(url.clone()));
            }
        }
        for entry in &self.resources {
            if entry.resources.is_empty() && !entry.resource_names.is_empty() {
                return Err(RuleError::NamesWithoutResource);
            }
            if let Some(group) = entry.group.as_ref().filter(|it| it.contains('/')) {
                return Err(RuleError::GroupWithVersion(group.clone()));
            }
        }
        Ok(())
    }

    /// What it matches, such as `users=a,b verbs=get`. `None` if that is every request.
    fn describe(&self) -> Option<String> {
        let resources = Vec::from_iter(self.resources.iter().flat_map(GroupResources::names));
        let terms = [
            ("users", &self.users),
            ("groups", &self.user_groups),
            ("verbs", &self.verbs),
            ("resources", &resources),
            ("namespaces", &self.namespaces),
            ("paths", &self.non_resource_urls),
        ];
        let given = terms.iter().filter(|(_, values)| !values.is_empty());
        let given = given.map(|(key, values)| format!("{key}={}", values.join(",")));
        Some(Vec::from_iter(given).join(" ")).filter(|text| !text.is_empty())
    }

    fn is_for_resources(&self) -> bool {
        !self.resources.is_empty() || !self.namespaces.is_empty()
    }

    fn matches(&self, user: Option<&UserInfo>, info: Option<&RequestInfo>) -> bool {
        let is_member = |group: &String| user.is_some_and(|it| it.is_member(group));
        if !allows(&self.users, user.map(|it| it.name.as_str()))
            || !(self.user_groups.is_empty() || self.user_groups.iter().any(is_member))
            || !allows(&self.verbs, info.map(RequestInfo::verb_name))
        {
            return false;
        }
        if self.is_for_resources() {
            return info.is_some_and(|info| {
                info.is_resource()
                    && allows(&self.namespaces, Some(info.namespace()))
                    && (self.resources.is_empty()
                        || self.resources.iter().any(|it| it.matches(info)))
            });
        }
        let path = info.filter(|it| !it.is_resource()).map(RequestInfo::path);
        let matches_path = |url: &String| match (path, url.strip_suffix('*')) {
            (Some(path), Some(prefix)) => path.starts_with(prefix),
            (path, _) => path == Some(url.as_str()),
        };
        self.non_resource_urls.is_empty() || self.non_resource_urls.iter().any(matches_path)
    }
}

impl GroupResources {
    /// Such as `leases.coordination.k8s.io`, with the names of its objects in parentheses.
    fn names(&self) -> Vec<String> {
        let mut suffix = match self.group.as_deref() {
            None | Some("") => String::new(),
            Some(group) => format!(".{group}"),
        };
        if !self.resource_names.is_empty() {
            suffix += &format!("({})", self.resource_names.join(","));
        }
        if self.resources.is_empty() {
            return vec![format!("*{suffix}")];
        }
        let resources = self.resources.iter();
        resources.map(|it| format!("{it}{suffix}")).collect()
    }

    fn matches(&self, info: &RequestInfo) -> bool {
        let group = self.group.as_deref().unwrap_or_default();
        let resource = info.resource();
        let subresource = info.subresource();
        let matches_resource = |pattern: &String| match pattern.split_once('/') {
            None => pattern == "*" || (pattern == resource && subresource.is_empty()),
            Some((base, "*")) => base == resource,
            Some((base, sub)) => {
                !sub.is_empty() && sub == subresource && (base == "*" || base == resource)
            }
        };
        (group == "*" || group == info.group())
            && (self.resources.is_empty() || self.resources.iter().any(matches_resource))
            && allows(&self.resource_names, Some(info.name()))
    }
}

/// An empty list allows everything.
fn allows(list: &[String], value: Option<&str>) -> bool {
    list.is_empty() || list.iter().any(|it| Some(it.as_str()) == value)
}
