//! A person who deletes objects and restores them, and the comparison of the results.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

use std::collections::BTreeMap;
use std::process::{Command, Output};

use serde_json::{Value, json};
use sluice_e2e::kubectl::Kubectl;
use sluice_e2e::sluice::binary;

use crate::ordinary_day::cluster::{Cluster, succeeds};

/// Each scenario has a user of its own, and so a batch of its own.
pub(super) struct Operator<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) kubectl: Kubectl,
    name: String,
}

impl<'a> Operator<'a> {
    pub(super) fn new(cluster: &'a Cluster, name: &str) -> Self {
        Operator {
            cluster,
            kubectl: cluster.kubectl_of(name, &["system:masters"]),
            name: name.to_owned(),
        }
    }

    pub(super) async fn kubectl(&self, line: &str) -> String {
        let mut command = self.kubectl.command(&line.split(' ').collect::<Vec<_>>());
        command.current_dir(self.cluster.dir.path());
        succeeds(command).await
    }

    pub(super) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(binary());
        let admin = self.cluster.dir.path().join("site/admin.kubeconfig");
        command
            .env("SLUICE_KUBECONFIG", admin)
            .arg("bin")
            .args(args);
        command
    }

    pub(super) async fn bin(&self, args: &[&str]) -> String {
        succeeds(self.command(args)).await
    }

    /// The id of this user's only batch.
    pub(super) async fn batch(&self) -> String {
        let list: Value = self.bin(&["list", "-o=json"]).await.parse().unwrap();
        let all = list["items"].as_array().unwrap().iter();
        let own: Vec<_> = all.filter(|it| it["user"] == *self.name).collect();
        assert_eq!(own.len(), 1, "the batches of {}: {list}", self.name);
        own[0]["id"].as_str().unwrap().to_owned()
    }

    pub(super) async fn try_restore(&self, target: &Kubectl, options: &[&str]) -> Output {
        let mut command = self.command(&["restore", &self.batch().await]);
        command.arg("--target").arg(&target.config).args(options);
        let running = tokio::task::spawn_blocking(move || command.output().unwrap());
        running.await.unwrap()
    }

    /// Expects exit code 1, and returns the plan with the progress, and the report.
    pub(super) async fn fail_to_restore(&self, options: &[&str]) -> (String, String) {
        let output = self.try_restore(&self.kubectl, options).await;
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (text(output.stderr), text(output.stdout))
    }

    /// Restores this user's batch, and returns the report.
    pub(super) async fn restore(&self, options: &[&str]) -> String {
        let output = self.try_restore(&self.kubectl, options).await;
        let report = String::from_utf8(output.stdout).unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        println!("{} restores {options:?}:\n{log}{report}", self.name);
        assert!(output.status.success(), "{log}{report}");
        report
    }
}

pub(super) async fn get(cluster: &Cluster, path: &str) -> Value {
    cluster.direct.send("GET", path, "").await.unwrap().json()
}

/// Objects and lists by path.
pub(super) struct Snapshot(BTreeMap<String, Value>);

impl Snapshot {
    pub(super) async fn take(cluster: &Cluster, paths: &[impl AsRef<str>]) -> Self {
        let mut all = BTreeMap::new();
        for path in paths.iter().map(AsRef::as_ref) {
            let found = get(cluster, path).await;
            let exists = objects(&found)
                .first()
                .is_some_and(|it| it["metadata"]["uid"].is_string());
            assert!(exists, "{path}: {found}");
            all.insert(path.to_owned(), found);
        }
        Snapshot(all)
    }

    /// Waits until the objects are equal again, and returns them as they are then.
    pub(super) async fn until_restored(&self, cluster: &Cluster) -> Snapshot {
        for (path, original) in &self.0 {
            let expected: Vec<_> = objects(original).iter().map(comparable).collect();
            let check = |found: &Value| {
                let found: Vec<_> = objects(found).iter().map(comparable).collect();
                match expected.iter().zip(&found).find(|(a, b)| a != b) {
                    Some((expected, found)) => Err(format!("expected {expected}\nfound {found}")),
                    None if found.len() == expected.len() => Ok(()),
                    None => Err(format!("{} of {} objects", found.len(), expected.len())),
                }
            };
            cluster.poll(path, path, check).await;
        }
        Snapshot::take(cluster, &self.0.keys().collect::<Vec<_>>()).await
    }

    pub(super) async fn assert_none_was_removed(&self, cluster: &Cluster) {
        let lives = |found: &Value| -> Vec<_> {
            let all = objects(found).iter().map(|it| &it["metadata"]);
            all.map(|it| (it["uid"].clone(), it["deletionTimestamp"].clone()))
                .collect()
        };
        for (path, before) in &self.0 {
            assert!(
                lives(&get(cluster, path).await) == lives(before),
                "{path} has changed"
            );
        }
    }
}

pub(super) fn objects(found: &Value) -> &[Value] {
    found["items"]
        .as_array()
        .map_or(std::slice::from_ref(found), Vec::as_slice)
}

/// An object without what the server and its controllers assign.
fn comparable(object: &Value) -> Value {
    fn remove(object: &mut Value, pointer: &str, fields: &[&str]) {
        if let Some(Value::Object(map)) = object.pointer_mut(pointer) {
            map.retain(|field, _| !fields.contains(&field.as_str()));
        }
    }
    let mut object = object.clone();
    let assigned = ["uid", "resourceVersion", "creationTimestamp", "generation"];
    remove(&mut object, "/metadata", &assigned);
    remove(&mut object, "/metadata/ownerReferences/0", &["uid"]);
    remove(&mut object, "/spec/claimRef", &["uid", "resourceVersion"]);
    if !object["apiVersion"]
        .as_str()
        .unwrap_or_default()
        .contains("example.com")
    {
        object["status"] = object["status"]["phase"].clone();
    }
    let managers = object["metadata"]["managedFields"]
        .as_array()
        .into_iter()
        .flatten();
    let managers = managers.map(|it| (it["manager"].as_str().unwrap(), &it["operation"]));
    // A volume outlives its claim, and the restore edits it like a controller.
    let controllers = ["kube-controller-manager", "kube-apiserver", "sluice"];
    let managers: Vec<_> = managers
        .filter(|(it, _)| !controllers.contains(it))
        .collect();
    object["metadata"]["managedFields"] = json!(managers);
    object
}
