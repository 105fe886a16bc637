//! The same random updates of two Deployments: one protected and through the gateway, one direct.
//! Set `SEED` to try others.

use sluice_e2e::robust::rng::SeededRng;

use super::requests::{field, protobuf, send};
use super::*;

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const NAMES: [&str; 2] = ["twin-direct", "twin-guarded"];

const JSON: &str = "application/json";
const YAML: &str = "application/yaml";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const APPLY: &str = "application/apply-patch+yaml";
const MERGE: &str = "application/merge-patch+json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
const JSON_PATCH: &str = "application/json-patch+json";

/// Method, subresource and media type; or `kubectl` and its arguments.
const FORMS: &[(&str, &str, &str)] = &[
    ("PUT", "", JSON),
    ("PUT", "", YAML),
    ("PUT", "", PROTOBUF),
    ("PATCH", "", MERGE),
    ("PATCH", "", STRATEGIC),
    ("PATCH", "", JSON_PATCH),
    ("PATCH", "", APPLY),
    ("PUT", "/scale", JSON),
    ("PUT", "/scale", PROTOBUF),
    ("PATCH", "/scale", MERGE),
    ("PUT", "/status", YAML),
    ("PATCH", "/status", STRATEGIC),
    ("kubectl", "apply", ""),
    ("kubectl", "apply --server-side --force-conflicts", ""),
];

/// Text that parsers and encoders tend to change.
const NOTES: &[&str] = &["12e4567", "0644", "no", "a<b", "plain"];

/// One update, for either object.
#[derive(Debug)]
struct Step {
    form: (&'static str, &'static str, &'static str),
    /// Never lower than before, which a guard would deny.
    replicas: u8,
    note: &'static str,
    query: &'static str,
    /// Empty, or a resource version that is out of date.
    version: &'static str,
}

impl Step {
    fn object(&self, name: &str) -> Value {
        let mut metadata = json!({"name": name, "labels": labels("twin", true), "annotations": {"note": self.note}});
        if !self.version.is_empty() {
            let fields = metadata.as_object_mut().unwrap();
            fields.insert("resourceVersion".into(), self.version.into());
        }
        let containers = json!([{"name": "app", "image": "app", "workingDir": self.note}]);
        json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata,
            "spec": {
                "replicas": self.replicas, "selector": {"matchLabels": {"app": "twin"}},
                "template": {"metadata": {"labels": {"app": "twin"}}, "spec": {"containers": containers}},
            },
            "status": {"replicas": self.replicas},
        })
    }

    fn body(&self, name: &str) -> Vec<u8> {
        let replicas = self.replicas;
        let note = self.note.as_bytes();
        let pair = |number, key: &[u8], value: &[u8]| {
            field(number, &[field(1, key), field(2, value)].concat())
        };
        let named = [field(1, name.as_bytes()), field(6, self.version.as_bytes())].concat();
        let text = match self.form {
            (_, "/scale", PROTOBUF) => {
                let scale = [field(1, &named), field(2, &[8, replicas])];
                return protobuf("autoscaling/v1", "Scale", &scale.concat());
            }
            (_, _, PROTOBUF) => {
                let critical = pair(11, b"sluice.io/critical", b"true");
                let app = b"app";
                let pod = [field(1, &pair(11, app, b"twin")), field(2, &field(2, &[field(1, app), field(2, app), field(5, note)].concat()))];
                let selector = field(2, &pair(1, app, b"twin"));
                let spec = [vec![8, replicas], selector, field(3, &pod.concat())];
                let object = [field(1, &[named, critical].concat()), field(2, &spec.concat())];
                return protobuf("apps/v1", "Deployment", &object.concat());
            }
            (_, "/scale", _) => json!({
                "apiVersion": "autoscaling/v1", "kind": "Scale",
                "metadata": {"name": name}, "spec": {"replicas": replicas},
            })
            .to_string(),
            (_, _, JSON_PATCH) => json!([
                {"op": "replace", "path": "/spec/replicas", "value": replicas},
                {"op": "test", "path": "/spec/template/spec/containers/0/workingDir", "value": self.note},
            ])
            .to_string(),
            // Without quotes, it is YAML in flow style.
            (_, _, YAML | APPLY) => {
                let flow = self.object(name).to_string().replace(':', ": ");
                let note = format!(r#""note": "{}""#, self.note);
                format!("---\n{}\n", flow.replace(&note, &note.replace('"', "")))
            }
            _ => self.object(name).to_string(),
        };
        text.into_bytes()
    }

    /// The status code, or kubectl's exit code.
    async fn send(&self, rig: &Rig, (client, kubectl): &(Client, Kubectl), name: &str) -> i32 {
        let (method, part, media_type) = self.form;
        if method == "kubectl" {
            let file = rig.path("twin.json");
            std::fs::write(&file, self.body(name)).unwrap();
            let mut arguments: Vec<_> = part.split(' ').collect();
            arguments.extend(["--validate=false", "-f", file.to_str().unwrap()]);
            return kubectl.run(&arguments).status.code().unwrap();
        }
        let path = format!("{DEPLOYMENTS}/{name}{part}?{}", self.query);
        let response = send(client, method, &path, media_type, self.body(name)).await;
        response.status.as_u16().into()
    }
}

/// The stored object without its identity and times. Managers are sorted, because their order
/// depends on the second of their last write.
async fn stored(rig: &Rig, name: &str) -> Value {
    let text = rig.get(&format!("{DEPLOYMENTS}/{name}")).await.to_string();
    let mut object: Value = serde_json::from_str(&text.replace(name, "twin")).unwrap();
    for key in ["uid", "resourceVersion", "creationTimestamp"] {
        object
            .get_mut("metadata")
            .unwrap()
            .get_mut(key)
            .unwrap()
            .take();
    }
    let managers = object.pointer_mut("/metadata/managedFields").unwrap();
    let managers = managers.as_array_mut().unwrap();
    for manager in &mut *managers {
        manager.as_object_mut().unwrap().remove("time");
    }
    managers.sort_by_key(Value::to_string);
    object
}

pub(super) async fn allowed_updates_end_as_they_do_directly(rig: &Rig) {
    let seed = std::env::var("SEED").map_or(1, |it| it.parse().unwrap());
    let mut rng = SeededRng::new(seed, 0);
    let direct = rig.stack.apiservers.first().unwrap().direct.clone();
    let admin = Credential::Certificate(&rig.stack.pki.admin);
    let ways = [
        (direct, direct_kubectl(&rig.stack, &rig.parts)),
        (rig.admin(), rig.stack.kubectl(&rig.parts, "twin", &admin)),
    ];
    let mut step = Step {
        form: ("kubectl", "create", ""),
        replicas: 1,
        note: "plain",
        query: "",
        version: "",
    };
    let mut succeeded = std::collections::HashSet::new();
    let mut failed = 0;
    for number in 0..FORMS.len() * 8 {
        let mut results = Vec::new();
        for (way, name) in ways.iter().zip(NAMES) {
            results.push((step.send(rig, way, name).await, stored(rig, name).await));
        }
        assert_eq!(
            results.first(),
            results.last(),
            "seed {seed}, step {number}: {step:?}"
        );
        if matches!(results.first().unwrap().0, 0 | 200) {
            succeeded.insert(step.form);
        } else {
            failed += 1;
        }
        // The first round has every form once, without a reason to fail.
        let first_round = FORMS.get(number).copied();
        step.form = first_round.unwrap_or(*rng.pick(FORMS).unwrap());
        step.query = match step.form.2 {
            APPLY => "fieldManager=a&force=true",
            _ => "fieldManager=a",
        };
        step.replicas += u8::from(rng.chance(50));
        if first_round.is_none() {
            step.note = rng.pick(NOTES).unwrap();
            step.version = if rng.chance(10) { "1" } else { "" };
            let queries = [
                step.query,
                step.query,
                "fieldManager=b",
                "fieldManager=b&dryRun=All",
            ];
            step.query = rng.pick(&queries).unwrap();
        }
    }
    assert!(
        FORMS.iter().all(|it| succeeded.contains(it)),
        "{succeeded:?}"
    );
    assert!(failed > 0, "failures must be compared too");
    rig.denied(
        "kubectl scale deployment twin-guarded --replicas=0",
        "default/replicas",
    );
}
