//! Finds the labelled objects that Kubernetes keeps trying to delete, because their owner or
//! namespace was deleted. They go as soon as their label or the admission policy does.

use std::collections::HashMap;
use std::time::Duration;

use http::StatusCode;
use serde_json::Value;
use sluice_kube::fields::is_terminating;
use sluice_kube::{
    Client, Collection, Encoding, Error, Limits, Malformed, Pages, Path, Request, Resource,
};

use super::Finding;
use crate::direct_api::{Api, items, strings, text};

const CLAIMS: &str = "persistentvolumeclaims";

/// The groups and plurals that the admission policy protects.
const PROTECTED: [(&str, &str); 4] = [
    ("", CLAIMS),
    ("", "persistentvolumes"),
    ("", "namespaces"),
    ("apiextensions.k8s.io", "customresourcedefinitions"),
];

/// A page fits even if each object has the 256 KiB of annotations that are allowed.
const PAGE_ITEMS: usize = 200;
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(15),
    bytes: 64 << 20,
};

const LOSS: &str =
    "so Kubernetes deletes it with its data once its label or the admission policy is removed";

pub(super) async fn check(api: &Api, subject: &str) -> Vec<Finding> {
    let mut search = Search {
        client: api.client_with(LIMITS),
        subject,
        owners: HashMap::new(),
        namespaces: HashMap::new(),
        findings: Vec::new(),
    };
    for (group, plural) in PROTECTED {
        if let Err(error) = Box::pin(search.examine_all(group, plural)).await {
            search.findings.push(Finding::warning(
                subject,
                format!("cannot check all labelled {plural} for deleted owners: {error}"),
                "grant the permissions for guards, and check that the owners' APIs are available",
            ));
        }
    }
    search.findings
}

struct Search<'a> {
    client: Client<'a>,
    subject: &'a str,
    /// Whether each is deleted, by UID and by name. Only those of labelled objects are here.
    owners: HashMap<String, bool>,
    namespaces: HashMap<String, bool>,
    findings: Vec<Finding>,
}

impl Search<'_> {
    async fn examine_all(&mut self, group: &str, plural: &str) -> Result<(), Error> {
        let path = Resource::new(group, "v1", plural).collection("");
        let labelled = Collection::new(path, Encoding::Json).labels("sluice.io/critical=true");
        let mut pages = Pages::new(labelled.metadata());
        let mut result = Ok(());
        while let Some(page) = pages.next(self.client, PAGE_ITEMS).await? {
            for json in &page.list.items {
                let object = sluice_core::json::read(json).map_err(Malformed::from)?;
                // One owner that cannot be read must not hide the other objects.
                result = result.and(self.examine(plural, &object).await);
            }
        }
        result
    }

    async fn examine(&mut self, plural: &str, object: &Value) -> Result<(), Error> {
        // The policy does not hold up a deletion that has begun.
        if is_terminating(object) {
            return Ok(());
        }
        // The names of these kinds are DNS names, so a shell needs no quotes for them.
        let namespace = text(object, "/metadata/namespace");
        let mut name = format!("{plural}/{}", text(object, "/metadata/name"));
        if plural == CLAIMS {
            name += &format!(" -n {namespace}");
            if self.is_namespace_deleted(namespace).await? {
                let problem = format!("{name} is in a deleted namespace, {LOSS}");
                let fix = format!(
                    r#"kubectl patch pv "$(kubectl get {name} -o 'jsonpath={{.spec.volumeName}}')" -p '{{"spec":{{"persistentVolumeReclaimPolicy":"Retain"}}}}'    # keeps its disk"#
                );
                self.findings
                    .push(Finding::warning(self.subject, problem, fix));
                return Ok(());
            }
        }
        let owners = items(object, "/metadata/ownerReferences");
        for owner in owners {
            if !self.is_owner_deleted(owner, namespace).await? {
                return Ok(());
            }
        }
        if let Some(owner) = owners.first() {
            let kind = text(owner, "/kind");
            let owner = text(owner, "/name");
            let mut problem =
                format!("{name} still names its deleted owner {kind}/{owner}, {LOSS}");
            let mut fix = format!(
                r#"kubectl patch {name} --type=merge -p '{{"metadata":{{"ownerReferences":null}}}}'"#
            );
            // A StatefulSet's claim is named TEMPLATE-SET-ORDINAL, after its pod.
            if (plural, kind) == (CLAIMS, "Pod")
                && text(object, "/metadata/name").ends_with(owner)
                && let Some((set, _)) = owner.rsplit_once('-')
            {
                problem += "; until then, it keeps its StatefulSet from growing";
                // That controller does not watch claims, so only a change of the set wakes it.
                let version = text(object, "/metadata/resourceVersion");
                fix += &format!(
                    " && kubectl annotate statefulset/{set} -n {namespace} --overwrite sluice.io/resync={version}"
                );
            }
            fix += "    # keeps it";
            self.findings
                .push(Finding::warning(self.subject, problem, fix));
        }
        Ok(())
    }

    async fn is_namespace_deleted(&mut self, name: &str) -> Result<bool, Error> {
        if let Some(known) = self.namespaces.get(name) {
            return Ok(*known);
        }
        let live = self
            .get(Path::fixed("/api/v1/namespaces").join(name))
            .await?;
        self.namespaces
            .insert(name.to_owned(), is_terminating(&live));
        Ok(is_terminating(&live))
    }

    /// An owner whose kind is not served counts too: its dependents go once its CRD is back.
    async fn is_owner_deleted(&mut self, owner: &Value, namespace: &str) -> Result<bool, Error> {
        let uid = text(owner, "/uid");
        let api_version = text(owner, "/apiVersion");
        if let Some(known) = self.owners.get(uid) {
            return Ok(*known);
        }
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let mut live = Value::Null;
        for resource in default_if_absent(self.client.resources(group, version).await)? {
            if resource.kind == text(owner, "/kind") && !resource.name.contains('/') {
                let namespace = if resource.namespaced { namespace } else { "" };
                let resource = Resource::new(group, version, &resource.name);
                live = self
                    .get(resource.object(namespace, text(owner, "/name")))
                    .await?;
            }
        }
        let awaits_dependents = is_terminating(&live)
            && strings(&live, "/metadata/finalizers").contains(&"foregroundDeletion");
        let is_deleted = text(&live, "/metadata/uid") != uid || awaits_dependents;
        self.owners.insert(uid.to_owned(), is_deleted);
        Ok(is_deleted)
    }

    async fn get(&self, path: Path) -> Result<Value, Error> {
        default_if_absent(self.client.send(Request::get(path)).await?.json())
    }
}

fn default_if_absent<T: Default>(result: Result<T, Error>) -> Result<T, Error> {
    match result {
        Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => Ok(T::default()),
        result => result,
    }
}
