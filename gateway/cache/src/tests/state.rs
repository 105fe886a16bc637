//! What the scripted apiservers store, and the faults that a test can turn on.
//!
//! There are ConfigMaps in one namespace, and a role that lets the groups `staff` and `guests` read.
//! The same objects are also served as `secrets`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use sluice_core::request::RequestInfo;

use super::pods::PodEvent;
use crate::Authentication;

pub(super) struct Write {
    pub(super) revision: u64,
    pub(super) name: String,
    /// The color before and after; `None` while the object does not exist.
    pub(super) colors: [Option<&'static str>; 2],
}

#[derive(Clone, Default)]
pub(super) struct Endpoint {
    /// The oldest revision that a watch can start from.
    pub(super) history_from: u64,
    /// By resource. Its own cache learns of other resources' writes only for a consistent list.
    pub(super) listed_at: BTreeMap<String, u64>,
    pub(super) is_down: bool,
    /// It fails health checks but serves, as during its shutdown delay.
    pub(super) is_unready: bool,
    /// Its own cache of ConfigMaps no longer follows etcd.
    pub(super) is_stuck: bool,
    /// The same for pods.
    pub(super) are_pods_stuck: bool,
    /// By resource, the revision at which its own cache says that it has stopped.
    pub(super) frozen_at: BTreeMap<&'static str, u64>,
    /// It answers all reads of Secrets with 500, as without its key service.
    pub(super) fails_secrets: bool,
    /// A change ends its open watches.
    pub(super) epoch: u64,
}

#[derive(Clone, Copy)]
pub(super) enum ReviewFault {
    NotAllowed,
    /// Only these resources and names are not allowed.
    Refuses(&'static [&'static str]),
    Denied,
    Fails,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) revision: u64,
    pub(super) writes: Vec<Write>,
    /// The oldest revision that etcd has.
    pub(super) compacted: u64,
    pub(super) endpoints: Vec<Endpoint>,
    /// The endpoint that the balancer offers first.
    pub(super) first_choice: usize,
    /// The apiserver that a new connection to the same endpoint reaches.
    pub(super) behind_balancer: Option<Endpoint>,
    pub(super) has_failed_feed: bool,
    /// Of Kubernetes, as `/version` shows it.
    pub(super) minor: &'static str,
    /// Watches that accept gzip get its header. Their bodies stay plain.
    pub(super) compresses: bool,
    pub(super) fails_lists: bool,
    /// Reads go to etcd, so watches get no bookmarks, and no list waits for a future version.
    pub(super) is_watch_cache_off: bool,
    /// Whether the APIServices can be listed. They show `example.com/v1` as local, and
    /// `example.org/v1` as aggregated.
    pub(super) lists_api_services: bool,
    /// Of lists and reviews.
    pub(super) delay: Duration,
    /// A real apiserver sends the bookmarks that are due only every 1 to 1.25 seconds.
    pub(super) bookmark_delay: Duration,
    /// Reviews take this much of one core, for which they queue.
    pub(super) review_cpu: Duration,
    /// By user. All other reviews allow the read.
    pub(super) review_faults: BTreeMap<&'static str, ReviewFault>,
    /// By user. All other credentials stay valid.
    pub(super) credentials: BTreeMap<&'static str, Authentication>,
    /// The revision at which the binding of `guests` was deleted.
    pub(super) guests_unbound_at: Option<u64>,
    /// The subjects of the only RoleBinding, if there is one.
    pub(super) bound_subjects: usize,
    /// Watches of roles and bindings stay open and deliver nothing.
    pub(super) are_roles_stuck: bool,
    /// A list of all pods begins with so many empty pages, each of which takes this long.
    pub(super) slow_pod_pages: (usize, Duration),
    /// The same for ConfigMaps.
    pub(super) slow_map_pages: (usize, Duration),
    pub(super) pod_events: Vec<PodEvent>,
    /// Watches of pods stay open and deliver nothing.
    pub(super) are_pods_stuck: bool,
    /// The revision of the only Lease. Without one, the gateway may not list Leases.
    pub(super) lease_renewed_at: Option<u64>,
    /// No endpoint has been ready since it went down.
    pub(super) is_starting: bool,
    /// Each red object has an annotation of this size, and any other a longer one.
    pub(super) annotation_bytes: usize,
}

impl State {
    pub(super) fn objects_at(&self, revision: u64) -> BTreeMap<&str, (&'static str, u64)> {
        let mut objects = BTreeMap::new();
        for write in self
            .writes
            .iter()
            .filter(|write| write.revision <= revision)
        {
            match write.colors[1] {
                Some(color) => objects.insert(&*write.name, (color, write.revision)),
                None => objects.remove(&*write.name),
            };
        }
        objects
    }

    pub(super) fn items(&self, info: &RequestInfo, revision: u64) -> Value {
        match (info.resource(), info.name()) {
            ("configmaps" | "secrets", _) => self
                .objects_at(revision)
                .into_iter()
                .filter(|(name, (color, _))| selects(info, name, color))
                .map(|(name, (color, written))| json!({"metadata": self.metadata(name, color, written)}))
                .collect(),
            ("leases", _) => {
                let renewed = self.lease_renewed_at.unwrap_or(0).min(revision);
                json!([{"metadata": self.metadata("apiserver", "red", renewed)}])
            }
            ("clusterroles", "") => json!([{
                "metadata": {"name": "reader", "resourceVersion": "1"},
                "rules": [{"apiGroups": [""], "resources": ["*"], "verbs": ["*"]}],
            }]),
            ("rolebindings", "") if self.bound_subjects > 0 => json!([{
                "metadata": {"name": "large", "namespace": "n", "resourceVersion": "1"},
                "roleRef": {"kind": "ClusterRole", "name": "reader"},
                "subjects": vec![json!({"kind": "User", "name": "a"}); self.bound_subjects],
            }]),
            ("clusterrolebindings", "") => match self.guests_unbound_at {
                Some(_) => json!([binding("staff", 1)]),
                None => json!([binding("guests", 1), binding("staff", 1)]),
            },
            _ => json!([]),
        }
    }

    /// The lines with which a watch without a version begins.
    pub(super) fn initial_events(&self, info: &RequestInfo) -> String {
        let items = self.items(info, self.revision);
        let items = items.as_array().unwrap().iter();
        items
            .map(|item| event("ADDED", &item["metadata"]))
            .collect()
    }

    /// The revision of a resource's last event.
    pub(super) fn changed_at(&self, resource: &str) -> Option<u64> {
        match resource {
            "configmaps" | "secrets" => self.writes.last().map(|write| write.revision),
            "pods" => self.pod_events.last().map(|event| event.revision),
            "leases" => self.lease_renewed_at,
            "clusterrolebindings" => self.guests_unbound_at,
            _ => None,
        }
    }

    /// How far an apiserver's own cache of a resource has come.
    pub(super) fn cached_at(&self, index: usize, resource: &str) -> u64 {
        let endpoint = &self.endpoints[index];
        let listed_at = endpoint.listed_at.get(resource).copied();
        let known = listed_at.max(self.changed_at(resource)).unwrap_or(1);
        let frozen_at = endpoint.frozen_at.get(resource).copied();
        frozen_at.unwrap_or(known.max(endpoint.history_from))
    }

    /// The first line that a watch gets above `after`, with its revision.
    pub(super) fn next_event(&self, info: &RequestInfo, after: u64) -> Option<(u64, String)> {
        let last = self
            .changed_at(info.resource())
            .filter(|last| *last > after)?;
        if matches!(info.resource(), "configmaps" | "secrets") {
            return self.events(info, after).next();
        }
        let object = binding("guests", last);
        Some((
            last,
            format!("{{\"type\":\"DELETED\",\"object\":{object}}}\n"),
        ))
    }

    /// All such lines of a watch of ConfigMaps.
    pub(super) fn events(
        &self,
        info: &RequestInfo,
        after: u64,
    ) -> impl Iterator<Item = (u64, String)> {
        let newer = self
            .writes
            .iter()
            .filter(move |write| write.revision > after);
        newer.filter_map(move |write| {
            let selected = |color: &&str| selects(info, &write.name, color);
            let (event_type, color) = match write.colors.map(|color| color.filter(selected)) {
                [None, None] => return None,
                [None, Some(new)] => ("ADDED", new),
                [Some(_), Some(new)] => ("MODIFIED", new),
                [Some(old), None] => ("DELETED", old),
            };
            let metadata = self.metadata(&write.name, color, write.revision);
            Some((write.revision, event(event_type, &metadata)))
        })
    }

    fn metadata(&self, name: &str, color: &str, revision: u64) -> Value {
        let mut metadata = json!({"name": name, "namespace": "default", "resourceVersion": revision.to_string(), "labels": {"color": color}});
        if self.annotation_bytes > 0 {
            let note = color.repeat(self.annotation_bytes / "red".len());
            metadata["annotations"] = json!({"note": note});
        }
        metadata
    }
}

fn selects(info: &RequestInfo, name: &str, color: &str) -> bool {
    let wanted = info.label_selector().strip_prefix("color=");
    wanted.is_none_or(|wanted| wanted == color) && ["", name].contains(&info.name())
}

pub(super) fn event(event_type: &str, metadata: &Value) -> String {
    let object = format!(r#"{{"kind":"ConfigMap","apiVersion":"v1","metadata":{metadata}}}"#);
    format!("{{\"type\":\"{event_type}\",\"object\":{object}}}\n")
}

fn binding(group: &str, revision: u64) -> Value {
    json!({
        "metadata": {"name": group, "resourceVersion": revision.to_string()},
        "roleRef": {"kind": "ClusterRole", "name": "reader"},
        "subjects": [{"kind": "Group", "name": group}],
    })
}
