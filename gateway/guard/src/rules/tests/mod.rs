//! The rules against a cluster that is a map of paths.

mod budgets;
mod bursts;
mod cascades;
mod collections;
mod containers;
mod copies;
mod fence;
mod limits;
mod replicas;
mod rules;
mod search;
mod shared;
mod subresources;

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use http::StatusCode;
use serde_json::{Value, json};
use sluice_core::identity::UserInfo;
use sluice_core::mode::Mode;
use sluice_kube::Path;

use super::*;

const NODES: Resource<'static> = Resource::core("nodes");
const PODS: Resource<'static> = Resource::core("pods");
const NAMESPACES: Resource<'static> = Resource::core("namespaces");
const DEPLOYMENTS: Resource<'static> = Resource {
    group: "apps",
    version: "v1",
    plural: "deployments",
};
const CLAIMS: Resource<'static> = Resource::core("persistentvolumeclaims");
const MAPS: Resource<'static> = Resource::core("configmaps");
const COLLECTOR: &str = "system:serviceaccount:kube-system:generic-garbage-collector";

/// How a denial describes a read that [`Cluster`] fails.
const READ_FAILED: &str = "(500 Internal Server Error)";

/// Monday, 5 January 2026, 00:00 UTC.
const MONDAY: Duration = Duration::from_secs(1_767_571_200);

#[derive(Default)]
struct Cluster {
    /// By path without the query. `null` fails the read.
    live: HashMap<String, Value>,
    feeds: HashMap<&'static str, Feed>,
}

impl Cluster {
    fn list(&mut self, path: &str, items: &[Value]) {
        self.live.insert(path.to_owned(), json!({"items": items}));
    }

    fn feed(&mut self, plural: &'static str, object: &Value) {
        let feed = self.feeds.entry(plural).or_default();
        let key = (object.namespace().to_owned(), object.name().to_owned());
        feed.changes.push(key.clone());
        feed.objects
            .insert(key, (object.clone(), object.to_string()));
    }
}

impl Reader for Cluster {
    async fn get(&self, path: Path) -> Result<Option<Value>, ReadError> {
        match self.live.get(&path.to_string()) {
            Some(Value::Null) => Err(ReadError::Status(path, StatusCode::INTERNAL_SERVER_ERROR)),
            found => Ok(found.cloned()),
        }
    }

    async fn page(&self, list: &List, _: &str) -> Result<Page, ReadError> {
        let page = self.get(list.path.clone()).await?.unwrap_or_default();
        Ok(Page {
            items: items(&page, "/items").to_vec(),
            resource_version: text(&page, "/metadata/resourceVersion").to_owned(),
            continue_token: text(&page, "/metadata/continue").to_owned(),
        })
    }

    fn snapshot(&self, resource: Resource<'_>) -> Option<Box<dyn Snapshot>> {
        Some(Box::new(self.feeds.get(resource.plural)?.clone()))
    }
}

#[derive(Clone, Default)]
struct Feed {
    objects: BTreeMap<(String, String), (Value, String)>,
    changes: Vec<(String, String)>,
}

impl Snapshot for Feed {
    fn revision(&self) -> u64 {
        self.changes.len() as u64
    }

    fn json(&self, namespace: &str, name: &str) -> Option<Cow<'_, [u8]>> {
        let found = self.objects.get(&(namespace.to_owned(), name.to_owned()))?;
        Some(found.1.as_bytes().into())
    }

    fn is_terminating(&self, namespace: &str, name: &str, wanted: &str) -> Option<bool> {
        let (object, _) = self.objects.get(&(namespace.to_owned(), name.to_owned()))?;
        (uid(object) == wanted).then(|| is_terminating(object))
    }

    fn each(&self, visit: &mut dyn FnMut(&dyn Labelled)) {
        self.objects.values().for_each(|(object, _)| visit(object));
    }

    fn changed_since(&self, revision: u64) -> Option<Vec<(String, String)>> {
        Some(
            self.changes
                .get(usize::try_from(revision).ok()?..)?
                .to_vec(),
        )
    }
}

fn spec(rule: RuleSpec) -> GuardSpec {
    GuardSpec {
        id: "all/it".to_owned(),
        mode: Mode::Enforce,
        scope: ScopeSpec::default(),
        rule,
    }
}

fn compile(specs: &[GuardSpec]) -> Guards {
    Guards::compile("prod", specs, Arc::default()).unwrap()
}

fn object(namespace: &str, name: &str) -> Value {
    let uid = format!("uid-{name}");
    json!({"metadata": {"namespace": namespace, "name": name, "uid": uid, "resourceVersion": "1"}})
}

/// The object with a value at a path, whose parents are created. `~` stands for a slash.
fn with(mut object: Value, path: &str, value: Value) -> Value {
    let mut place = &mut object;
    for key in path.split('/') {
        if place.is_null() {
            *place = json!({});
        }
        let fields = place.as_object_mut().unwrap();
        place = fields.entry(key.replace('~', "/")).or_insert(Value::Null);
    }
    *place = value;
    object
}

fn critical(object: Value) -> Value {
    with(object, "metadata/labels/sluice.io~critical", json!("true"))
}

fn workload(replicas: i64) -> Value {
    with(
        critical(object("shop", "web")),
        "spec/replicas",
        json!(replicas),
    )
}

/// The object, managed by `object(_, owner)` of this kind.
fn owned(object: Value, kind: &str, owner: &str) -> Value {
    let reference =
        json!({"kind": kind, "name": owner, "uid": format!("uid-{owner}"), "controller": true});
    with(object, "metadata/ownerReferences", json!([reference]))
}

fn controller(account: &str) -> UserInfo {
    user(&format!("system:serviceaccount:kube-system:{account}"))
}

fn user(name: &str) -> UserInfo {
    UserInfo {
        name: name.to_owned(),
        ..UserInfo::default()
    }
}

fn operation<'a>(
    action: Action,
    resource: Resource<'a>,
    object: &'a Value,
    user: &'a UserInfo,
) -> Operation<'a> {
    Operation {
        action,
        resource,
        subresource: "",
        namespace: object.namespace(),
        name: object.name(),
        user,
        is_dry_run: false,
    }
}

/// Guards, their cluster, a caller and a clock.
struct Rig {
    guards: Guards,
    cluster: Cluster,
    user: UserInfo,
    now: Duration,
}

impl Rig {
    fn new(specs: &[GuardSpec]) -> Self {
        Rig {
            guards: compile(specs),
            cluster: Cluster::default(),
            user: user("admin"),
            now: MONDAY,
        }
    }

    fn decide(&self, op: &Operation<'_>, objects: &[Value]) -> Decision {
        let deletion = Deletion::new(op, objects);
        let case = self
            .guards
            .examine_deletion(deletion, &self.cluster, self.now);
        let case = case.now_or_never().unwrap().unwrap();
        self.guards.decide_alone(&case, self.now)
    }

    fn decide_update(&self, op: &Operation<'_>, old: &Value, new: &Value) -> Decision {
        let change = Change { old, new };
        let case = self.guards.examine_update(op, None, None, change, self.now);
        self.guards.decide_alone(&case, self.now)
    }

    fn delete(&self, resource: Resource<'_>, object: &Value) -> Decision {
        let op = operation(Action::Delete, resource, object, &self.user);
        self.decide(&op, std::slice::from_ref(object))
    }

    fn delete_all(&self, resource: Resource<'_>, objects: &[Value]) -> Decision {
        let op = operation(
            Action::Delete,
            resource,
            objects.first().unwrap(),
            &self.user,
        );
        self.decide(&Operation { name: "", ..op }, objects)
    }

    fn update(&self, old: &Value, new: &Value) -> Decision {
        let op = operation(Action::Update, DEPLOYMENTS, old, &self.user);
        self.decide_update(&op, old, new)
    }

    fn grant(&self, resource: &str, name: &str) {
        let grant = Override {
            action: Action::Delete,
            resource: resource.to_owned(),
            namespace: String::new(),
            name: name.to_owned(),
            user: None,
            granted_by: "operator".to_owned(),
            reason: "test".to_owned(),
            expires_ms: ledger::millis(self.now) + 60_000,
        };
        self.guards.ledger().add_override(grant, self.now).unwrap();
    }
}

#[track_caller]
fn allowed(decision: Decision) {
    assert!(decision.denial.is_none(), "{decision:?}");
}

#[track_caller]
fn denied(decision: Decision, text: &str) {
    let message = decision.denial.expect("a denial").message;
    assert!(message.contains(text), "{message}");
}
