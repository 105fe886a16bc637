//! The list of replicas that each host keeps, so that a copy of the site notices one that it lacks.
//!
//! A host also keeps the IDs of the removals that are done. A stale copy therefore cannot remove a
//! replica again that a colleague has since put back.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::json;
use sluice_core::text_file;
use sluice_ctl::kubeconfig::{Removal, ReplicaList};

use super::objections::Objection;
use crate::cli::fleet::Replica;

/// Admin addresses, as `HOST:PORT`.
type Names = BTreeSet<String>;

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct HostList {
    replicas: Names,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    removals: BTreeSet<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "format")]
enum Stored {
    #[serde(rename = "sluice.io/replicas/v1")]
    V1(HostList),
}

fn parse(stored: &str) -> serde_json::Result<HostList> {
    if stored.is_empty() {
        return Ok(HostList::default());
    }
    serde_json::from_str(stored).map(|Stored::V1(list)| list)
}

fn name_of(url: &str) -> Option<String> {
    Some(url.parse::<http::Uri>().ok()?.authority()?.to_string())
}

/// The replicas that this copy knows.
#[derive(Default)]
pub(super) struct KnownReplicas {
    /// In the site's kubeconfig.
    listed: Names,
    /// Those of this push. With `--server` they may be a few, or have other names.
    targets: Names,
    /// All that the site's kubeconfig has.
    removals: Vec<Removal>,
    /// Those of them that a push still has to finish.
    pub(super) pending: Vec<Removal>,
    /// The IDs of those that are known to be done.
    done: BTreeSet<String>,
}

impl KnownReplicas {
    pub(super) fn new(site: &Path, targets: &[Arc<Replica>]) -> Self {
        let kubeconfig = text_file::read(site.join("admin.kubeconfig")).unwrap_or_default();
        let list = ReplicaList::parse(&kubeconfig);
        let (urls, removals) = list
            .map(|list| (list.servers, list.removals))
            .unwrap_or_default();
        let mut known = KnownReplicas {
            listed: urls.iter().filter_map(|url| name_of(url)).collect(),
            targets: targets.iter().map(|replica| replica.name.clone()).collect(),
            removals,
            ..KnownReplicas::default()
        };
        // The operator may have put a replica back by hand, or name it with `--server`.
        let in_use = &known.listed | &known.targets;
        let is_gone = |removal: &Removal| {
            name_of(&removal.server).is_some_and(|name| !in_use.contains(&name))
        };
        known.removals.retain(is_gone);
        known
    }

    pub(super) fn objection(&self, stored: &str) -> Option<Objection> {
        let list = match parse(stored) {
            Ok(list) => list,
            Err(error) => return Some(Objection::UnreadableReplicas(error)),
        };
        let mut known = &self.listed | &self.targets;
        let unfinished = self
            .removals
            .iter()
            .filter(|removal| !list.removals.contains(&removal.id));
        known.extend(unfinished.filter_map(|removal| name_of(&removal.server)));
        let unknown = Vec::from_iter(&list.replicas - &known);
        (!unknown.is_empty()).then(|| Objection::UnknownReplicas(unknown.join(", ")))
    }

    /// Sorts the removals by the lists of the hosts that have the site. One that was installed by
    /// hand has an empty list, and may have run beside any replica.
    pub(super) fn find_pending(&mut self, stored: &[&str], has_reached_all: bool) {
        let lists = Vec::from_iter(stored.iter().map(|text| parse(text).unwrap_or_default()));
        let has_seen_all = has_reached_all && self.listed.is_subset(&self.targets);
        for removal in &self.removals {
            let name = name_of(&removal.server).unwrap_or_default();
            let may_list =
                |list: &HostList| list.replicas.is_empty() || list.replicas.contains(&name);
            let is_done = lists.iter().any(|list| list.removals.contains(&removal.id));
            if !is_done && lists.iter().any(may_list) {
                self.pending.push(removal.clone());
            } else if is_done || has_seen_all {
                self.done.insert(removal.id.clone());
            }
        }
    }

    pub(super) fn finish(&mut self, removal: &Removal) {
        self.pending.retain(|other| other != removal);
        self.done.insert(removal.id.clone());
    }

    /// What a host must store instead, if its list changes.
    pub(super) fn update(&self, stored: &str) -> Option<String> {
        let old = parse(stored).ok();
        let mut new = HostList {
            replicas: self.listed.clone(),
            removals: self.done.clone(),
        };
        let pending = self.pending.iter();
        new.replicas
            .extend(pending.filter_map(|removal| name_of(&removal.server)));
        if let Some(old) = &old {
            new.replicas.extend(&old.replicas & &self.targets);
            new.removals.extend(old.removals.iter().cloned());
        }
        (old.as_ref() != Some(&new)).then(|| json!(Stored::V1(new)).to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V1: &str = r#"{"format":"sluice.io/replicas/v1","replicas":["a:1","b:1"]}"#;

    fn known(listed: &str, targets: &str) -> KnownReplicas {
        let [listed, targets] =
            [listed, targets].map(|names| names.split(' ').map(str::to_owned).collect());
        KnownReplicas {
            listed,
            targets,
            ..KnownReplicas::default()
        }
    }

    #[test]
    fn version_1_is_read_and_a_later_one_is_refused() {
        let stale = known("a:1", "a:1");
        let current = known("a:1 b:1", "a:1");
        assert!(
            matches!(stale.objection(V1), Some(Objection::UnknownReplicas(names)) if names == "b:1")
        );
        assert!(current.objection("").is_none());
        assert_eq!(current.update("").unwrap(), V1);
        let later = V1.replace("/v1", "/v2");
        assert!(matches!(
            current.objection(&later),
            Some(Objection::UnreadableReplicas(_))
        ));
    }

    #[test]
    fn a_removal_is_pending_until_a_host_has_its_id_and_is_never_repeated() {
        let removal = Removal {
            server: "https://b:1".to_owned(),
            id: "x".to_owned(),
        };
        let copy = |stored: &str| {
            let mut copy = known("a:1", "a:1");
            copy.removals.push(removal.clone());
            copy.find_pending(&[stored], true);
            copy
        };
        let done = r#"{"format":"sluice.io/replicas/v1","removals":["x"],"replicas":["a:1"]}"#;
        for stored in ["", V1] {
            let mut copy = copy(stored);
            assert!(copy.objection(stored).is_none());
            assert_eq!(copy.pending.len(), 1);
            assert_eq!(copy.update(stored).as_deref().unwrap_or(stored), V1);
            copy.finish(&removal);
            assert_eq!(copy.update(stored).unwrap(), done);
        }
        let put_back = done.replace(r#""a:1""#, r#""a:1","b:1""#);
        let stale = copy(&put_back);
        assert!(stale.pending.is_empty());
        assert!(stale.objection(&put_back).is_some());
    }

    #[test]
    fn a_push_to_named_servers_leaves_the_list_alone() {
        for copy in [known("a:1 b:1", "alias:1"), known("a:1", "b:1")] {
            assert!(copy.objection(V1).is_none());
            assert_eq!(copy.update(V1), None);
        }
    }
}
