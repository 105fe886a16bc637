//! Simulates a kubelet without a container runtime: writes the volumes of a pod's first container
//! to a directory, and builds commands that run with its environment.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use sluice_e2e::kubectl::Kubectl;

use super::{items, json_of, text};

/// A pod whose volumes are files below `root`.
pub(super) struct MountedPod {
    pub(super) root: PathBuf,
    pub(super) pod: Value,
}

impl MountedPod {
    /// `pod` can also be a template, if it has a namespace and projects no token.
    pub(super) fn new(kubectl: &Kubectl, pod: Value, root: &Path) -> Self {
        let _ = fs::remove_dir_all(root);
        let root = root.to_owned();
        let mounted = MountedPod { root, pod };
        for mount in items(&mounted.pod, "/spec/containers/0/volumeMounts") {
            let dir = mounted.path(text(mount, "/mountPath"));
            fs::create_dir_all(&dir).unwrap();
            let mut volumes = items(&mounted.pod, "/spec/volumes").iter();
            let volume = volumes.find(|it| it.get("name") == mount.get("name"));
            let volume = volume.unwrap();
            for source in items(volume, "/projected/sources").iter().chain([volume]) {
                for (file, content) in mounted.files(kubectl, source) {
                    fs::write(dir.join(file), content).unwrap();
                }
            }
        }
        mounted
    }

    pub(super) fn path(&self, inside: &str) -> PathBuf {
        self.root.join(inside.trim_start_matches('/'))
    }

    /// The `--config` of a gateway's pod.
    pub(super) fn config(&self) -> PathBuf {
        self.path(text(&self.pod, "/spec/containers/0/args/2"))
    }

    /// A command that runs `program` with the container's environment and service account volume
    /// and nothing else, in a mount namespace where `host` resolves to loopback.
    pub(super) fn command(&self, host: &str, program: &Path) -> Command {
        fs::write(self.path("hosts"), format!("127.0.0.1 {host}\n")).unwrap();
        let script =
            r#"mount --bind var/run /var/run && mount --bind hosts /etc/hosts && exec env -i "$@""#;
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-c", script, "sh"]);
        for it in items(&self.pod, "/spec/containers/0/env") {
            command.arg(format!("{}={}", text(it, "/name"), text(it, "/value")));
        }
        command.arg(program).current_dir(&self.root);
        command
    }

    fn files(&self, kubectl: &Kubectl, source: &Value) -> Vec<(String, String)> {
        let namespace = text(&self.pod, "/metadata/namespace");
        let keys = |kind: &str, name: &str| {
            let object = json_of(kubectl, &["-n", namespace, "get", kind, name]);
            let data = object.get("data").unwrap().as_object().unwrap().clone();
            data.into_iter()
        };
        if let Some(map) = source.get("configMap") {
            let keys = keys("configmap", text(map, "/name"));
            return keys.map(|(key, it)| (key, text(&it, "").into())).collect();
        }
        if let Some(secret) = source.get("secret") {
            let name = text(secret.get("secretName").or(secret.get("name")).unwrap(), "");
            let get = ["-n", namespace, "get", "secret", name];
            if secret.get("optional") == Some(&Value::Bool(true))
                && !kubectl.run(&get).status.success()
            {
                return Vec::new();
            }
            let read = |key: &str, path: &str| {
                (path.to_owned(), secret_key(kubectl, namespace, name, key))
            };
            return match items(secret, "/items") {
                [] => keys("secret", name)
                    .map(|(key, _)| read(&key, &key))
                    .collect(),
                listed => listed
                    .iter()
                    .map(|item| read(text(item, "/key"), text(item, "/path")))
                    .collect(),
            };
        }
        if let Some(token) = source.get("serviceAccountToken") {
            let account = text(&self.pod, "/spec/serviceAccountName");
            let pod = format!("--bound-object-name={}", text(&self.pod, "/metadata/name"));
            let seconds = format!("--duration={}s", token.get("expirationSeconds").unwrap());
            let create = ["-n", namespace, "create", "token", account];
            let bound = ["--bound-object-kind=Pod", &pod, &seconds];
            let issued = kubectl.ok(&[&create[..], &bound].concat());
            return vec![(text(token, "/path").into(), issued.trim().into())];
        }
        let field = |item: &Value| {
            let path = text(item, "/fieldRef/fieldPath").replace('/', "~1");
            let (field, key) = path.split_once("['").unwrap_or((&path, ""));
            let pointer = format!("/{}/{}", field.replace('.', "/"), key.replace("']", ""));
            let value = text(&self.pod, pointer.trim_end_matches('/'));
            (text(item, "/path").to_owned(), value.to_owned())
        };
        let fields = items(source, "/downwardAPI/items");
        fields.iter().map(field).collect()
    }
}

pub(super) fn secret_key(kubectl: &Kubectl, namespace: &str, name: &str, key: &str) -> String {
    let template = format!("--template={{{{index .data {key:?} | base64decode}}}}");
    kubectl.ok(&["-n", namespace, "get", "secret", name, &template])
}
