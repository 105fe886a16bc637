//! Exceptions that an operator grants for one change of one object.
//!
//! The first request that needs an override ties it to the versions of the objects it changes. That
//! same request then also passes the webhook, while any later change is denied again. A deletion is
//! tied to the UID alone, because a busy object has another version by the time the webhook sees it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use sluice_core::terms::ResourceTerm;

use super::object::{text, uid};
use super::operation::{Action, Operation};

/// Overrides are granted by hand, and expire within a day.
const OVERRIDES_MAX: usize = 1000;

/// Their share of the stored form: about 200 with a short reason.
const SHARED_BYTES_MAX: usize = 48 << 10;

#[derive(Debug, thiserror::Error)]
pub(crate) enum TooManyOverrides {
    #[error(
        "{OVERRIDES_MAX} overrides are active; wait until some expire, or set the guard's mode to observe"
    )]
    Count,
    #[error(
        "shared overrides can take 48 KiB; shorten the reason, wait until some expire, or set the guard's mode to observe"
    )]
    Size,
}

/// One exception.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Override {
    /// What it allows.
    pub action: Action,
    /// `resource[.group]`.
    pub resource: String,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    /// The object, or `*` for one deletion of the collection.
    pub name: String,
    /// Who may use it; anyone whom RBAC allows, if absent.
    pub user: Option<String>,
    /// The operator.
    pub granted_by: String,
    /// The operator's reason.
    pub reason: String,
    /// In milliseconds since the Unix epoch.
    pub expires_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    id: u64,
    grant: Override,
    /// `UID/resourceVersion` of each object that it was used for; `UID/` for a deletion, and also
    /// `UID/forced` for a forced one.
    used_for: BTreeSet<String>,
}

impl Entry {
    /// Whatever the name: the webhook sees a collection item by item.
    fn applies(&self, op: &Operation<'_>, now: u64) -> bool {
        let grant = &self.grant;
        grant.expires_ms > now
            && grant.action == op.action
            && grant.namespace == op.namespace
            && grant.user.as_ref().is_none_or(|it| *it == op.user.name)
            && op.resource.matches(&ResourceTerm::parse(&grant.resource))
    }

    fn is_unused_for(&self, op: &Operation<'_>, now: u64) -> bool {
        let name = if op.is_collection() { "*" } else { op.name };
        self.used_for.is_empty() && self.grant.name == name && self.applies(op, now)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Overrides(Vec<Entry>);

impl Overrides {
    pub(super) fn add(&mut self, grant: Override) -> Result<(), TooManyOverrides> {
        if self.0.len() >= OVERRIDES_MAX {
            return Err(TooManyOverrides::Count);
        }
        self.0.push(Entry {
            id: self.0.last().map_or(0, |it| it.id.wrapping_add(1)),
            grant,
            used_for: BTreeSet::new(),
        });
        Ok(())
    }

    /// Adds a shared override. One that is unused and differs only in its expiry is renewed.
    pub(super) fn renew(&mut self, grant: Override) -> Result<(), TooManyOverrides> {
        for entry in self.0.iter_mut().filter(|it| it.used_for.is_empty()) {
            let renewed = Override {
                expires_ms: grant.expires_ms,
                ..entry.grant.clone()
            };
            if renewed == grant {
                entry.grant = renewed;
                return Ok(());
            }
        }
        self.add_shared(grant)
    }

    fn add_shared(&mut self, grant: Override) -> Result<(), TooManyOverrides> {
        let all: Vec<&Override> = self.0.iter().map(|it| &it.grant).chain([&grant]).collect();
        if !serde_json::to_vec(&all).is_ok_and(|it| it.len() <= SHARED_BYTES_MAX) {
            return Err(TooManyOverrides::Size);
        }
        self.add(grant)
    }

    /// Adds what another copy knows, as far as it fits. What either has used stays used.
    pub(super) fn merge(&mut self, other: &Overrides) {
        for theirs in &other.0 {
            if !self.0.iter().any(|it| it.grant == theirs.grant) {
                let _ = self.add_shared(theirs.grant.clone());
            }
            if let Some(own) = self.0.iter_mut().find(|it| it.grant == theirs.grant) {
                own.used_for.extend(theirs.used_for.iter().cloned());
            }
        }
    }

    /// Remembers at most `max` objects of a collection. The webhook then denies the others.
    pub(super) fn shorten(&mut self, max: usize) {
        for entry in self.0.iter_mut().filter(|it| it.used_for.len() > max) {
            entry.used_for = entry.used_for.iter().take(max).cloned().collect();
        }
    }

    pub(super) fn has_deleted(&self, uid: &str) -> bool {
        let version = format!("{uid}/");
        self.0.iter().any(|it| it.used_for.contains(&version))
    }

    /// `None` if no override applies. Otherwise the ID of the one that this request used up, if any.
    /// Without `may_use`, only the repeat of a request passes. A forced deletion is no repeat of a
    /// graceful one.
    pub(super) fn take(
        &mut self,
        op: &Operation<'_>,
        objects: &[&Value],
        is_forced: bool,
        may_use: bool,
        now: u64,
    ) -> Option<Option<u64>> {
        let version = |it: &&Value| match op.action {
            Action::Update => format!("{}/{}", uid(it), text(it, "/metadata/resourceVersion")),
            Action::Delete => format!("{}/", uid(it)),
        };
        let mut versions: BTreeSet<String> = objects.iter().map(version).collect();
        if is_forced {
            versions.extend(objects.iter().map(|pod| format!("{}/forced", uid(pod))));
        }
        let is_repeat = |it: &Entry| it.applies(op, now) && versions.is_subset(&it.used_for);
        if !versions.is_empty() && self.0.iter().any(is_repeat) {
            return Some(None);
        }
        let entry = self
            .0
            .iter_mut()
            .find(|it| may_use && it.is_unused_for(op, now))?;
        if op.is_dry_run {
            return Some(None);
        }
        if versions.is_empty() {
            versions.insert("unknown".to_owned());
        }
        entry.used_for = versions;
        Some(Some(entry.id))
    }

    pub(super) fn has_unused(&self, op: &Operation<'_>, now: u64) -> bool {
        self.0.iter().any(|it| it.is_unused_for(op, now))
    }

    pub(super) fn release(&mut self, id: u64) {
        if let Some(entry) = self.0.iter_mut().find(|it| it.id == id) {
            entry.used_for.clear();
        }
    }

    pub(super) fn deletes_namespace(&self, name: &str, now: u64) -> bool {
        self.0.iter().any(|entry| {
            let grant = &entry.grant;
            entry.used_for.is_empty()
                && grant.expires_ms > now
                && grant.action == Action::Delete
                && grant.resource == "namespaces"
                && grant.name == name
        })
    }

    pub(super) fn list(&self, now: u64) -> Vec<(Override, bool)> {
        let active = self.0.iter().filter(|it| it.grant.expires_ms > now);
        active
            .map(|it| (it.grant.clone(), !it.used_for.is_empty()))
            .collect()
    }

    pub(super) fn expire(&mut self, now: u64) {
        self.0.retain(|it| it.grant.expires_ms > now);
    }
}
