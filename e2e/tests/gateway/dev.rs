//! The first-run experience: `sluice run --dev`, and a real kubectl with the generated kubeconfig.
//!
//! One process serves all cases of the first test. Each case is a function with its own objects.
#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

mod clients;

use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use http_body_util::Full;
use serde_json::{Value, json};
use sluice_e2e::dev::Dev;
use sluice_e2e::kubectl::Kubectl;
use sluice_e2e::lines::Lines;
use sluice_e2e::parts::Parts;
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::sluice::binary;

/// The drain timeout in the development configuration.
const DRAIN: Duration = Duration::from_secs(10);
const LIMIT: Duration = Duration::from_secs(60);

const CONFIGMAP: &str = "\
apiVersion: v1
kind: ConfigMap
metadata: { name: applied, labels: { app: shop } }
data: { colour: red, size: small }
";

const DEPLOYMENT: &str = "\
apiVersion: apps/v1
kind: Deployment
metadata: { name: web, labels: { app: web } }
spec:
  replicas: 2
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      containers:
      - { name: main, image: \"web:1\", env: [{ name: A, value: a }] }
      - { name: side, image: \"side:1\" }
";

const WIDGETS: &str = "\
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: widgets.example.com }
spec:
  group: example.com
  scope: Namespaced
  names: { plural: widgets, singular: widget, kind: Widget, shortNames: [wd] }
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns: [{ name: Size, type: integer, jsonPath: .spec.size }]
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: { type: object, properties: { size: { type: integer, description: how large } } }
";

#[tokio::test(flavor = "multi_thread")]
async fn kubectl_works_against_the_dev_server() {
    kubectl_works(None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kubectl_works_through_three_embedded_apiservers() {
    kubectl_works(Some(3)).await;
}

async fn kubectl_works(apiservers: Option<u8>) {
    let parts = Parts::require(&["kubectl", "etcdctl"]);
    let home = tempfile::tempdir().unwrap();
    let mut dev = Dev::new(home.path()).with_apiservers(apiservers);
    let greeting = dev.start().await;
    let kubeconfig = dev.dir.join("kubeconfig").display().to_string();
    assert!(
        greeting.contains(&format!("kubeconfig: {kubeconfig}\n")),
        "{greeting}"
    );
    assert!(
        !greeting.contains('\u{1b}'),
        "colours in a file: {greeting:?}"
    );
    let kubectl = dev.kubectl(&parts);

    typed_create_commands_work(&kubectl);
    lists_print_in_every_format(&kubectl);
    apply_creates_then_changes_then_leaves_alone(&kubectl);
    a_deployment_is_applied_patched_and_scaled(&kubectl);
    labels_annotations_replace_and_patches(&kubectl);
    unsupported_operations_return_clear_errors(&kubectl);
    deletion_waits_for_finalizers(&kubectl, &dev);
    namespace_deletion_removes_its_objects(&kubectl);
    discovery_and_explain_work(&kubectl);
    rbac_and_impersonation_work(&kubectl);
    custom_resources_work(&kubectl);
    events_and_leases(&kubectl);
    clients::kubectl_applies_lists(&kubectl);
    clients::kubectl_names_a_kind_that_is_not_served(&kubectl);
    kubectl_watches(&kubectl, &dev).await;
    a_watch_resumes_where_it_was(&kubectl, &dev).await;
    etcdctl_reads_the_same_store(&parts, &dev, &kubectl);
    an_operator_trips_and_resets_a_breaker(&dev, &kubectl).await;
}

/// Asserts that kubectl fails, and returns its standard error.
fn fails(kubectl: &Kubectl, args: &[&str]) -> String {
    let output = kubectl.run(args);
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "{args:?} should fail: {output:?}");
    text
}

fn assert_contains(text: &str, wanted: &[&str]) {
    for want in wanted {
        assert!(text.contains(want), "{want:?} is not in:\n{text}");
    }
}

fn typed_create_commands_work(kubectl: &Kubectl) {
    let typed: [&[&str]; 13] = [
        &["namespace", "typed"],
        &["configmap", "typed", "--from-literal=a=b"],
        &["secret", "generic", "typed", "--from-literal=user=me"],
        &["deployment", "typed", "--image=web:1", "--replicas=2"],
        &["service", "clusterip", "typed", "--tcp=80:8080"],
        &["serviceaccount", "typed"],
        &["job", "typed", "--image=web:1"],
        &["cronjob", "typed", "--image=web:1", "--schedule=0 0 * * *"],
        &["ingress", "typed", "--rule=example.com/=typed:80"],
        &["role", "typed", "--verb=get", "--resource=configmaps"],
        &[
            "clusterrole",
            "typed",
            "--verb=get",
            "--resource=configmaps",
        ],
        &["quota", "typed", "--hard=pods=3"],
        &["priorityclass", "typed", "--value=7"],
    ];
    for form in typed {
        let output = kubectl.ok(&[&["create"], form].concat());
        assert_contains(&output, &["typed created"]);
    }
    kubectl.ok(&["run", "typed", "--image=web:1", "--labels=app=typed"]);
    assert_eq!(
        kubectl.ok(&["get", "configmap", "typed", "-o=jsonpath={.data.a}"]),
        "b"
    );
    assert_eq!(
        kubectl.ok(&["get", "secret", "typed", "-o=jsonpath={.data.user}"]),
        "bWU="
    );
    let path = "-o=jsonpath={.spec.replicas} {.spec.template.spec.containers[0].image}";
    assert_eq!(kubectl.ok(&["get", "deployment", "typed", path]), "2 web:1");
    // A duplicate is a conflict that names the object, and a dry run stores nothing.
    let output = fails(kubectl, &["create", "configmap", "typed"]);
    assert_contains(&output, &["configmaps \"typed\" already exists"]);
    kubectl.ok(&["create", "configmap", "dry", "--dry-run=server"]);
    assert_contains(
        &fails(kubectl, &["get", "configmap", "dry"]),
        &["NotFound", "\"dry\" not found"],
    );
    let output = fails(kubectl, &["-n=nowhere", "create", "configmap", "lost"]);
    assert_contains(&output, &["namespaces \"nowhere\" not found"]);
}

fn lists_print_in_every_format(kubectl: &Kubectl) {
    for n in 0..5 {
        let label = if n % 2 == 0 { "even" } else { "odd" };
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": format!("row-{n}"), "namespace": "typed", "labels": {"half": label}}});
        kubectl.ok_with(&["create", "-f=-"], &object.to_string());
    }
    let get = |args: &[&str]| kubectl.ok(&[&["-n=typed", "get", "configmaps"], args].concat());
    assert_contains(&get(&[]), &["NAME", "DATA", "AGE", "row-4"]);
    assert_eq!(get(&["--chunk-size=2", "-o=name"]).lines().count(), 5);
    assert_eq!(
        get(&["-l=half=even", "-o=jsonpath={.items[*].metadata.name}"]),
        "row-0 row-2 row-4"
    );
    assert_eq!(get(&["-l=half!=even", "-o=name"]).lines().count(), 2);
    assert_eq!(
        get(&["--field-selector=metadata.name=row-3", "-o=name"]),
        "configmap/row-3\n"
    );
    assert_contains(
        &get(&["row-1", "-o=yaml"]),
        &["name: row-1", "half: odd", "uid: "],
    );
    let all: Value = serde_json::from_str(&get(&["-o=json"])).unwrap();
    assert_eq!(
        all.pointer("/items")
            .and_then(Value::as_array)
            .unwrap()
            .len(),
        5
    );
    assert_contains(
        &kubectl.ok(&["get", "pods", "-o=wide"]),
        &["READY", "NODE", "Pending"],
    );
    assert_contains(
        &kubectl.ok(&["get", "deployments", "-o=wide"]),
        &["CONTAINERS", "web:1", "0/2"],
    );
    assert_contains(
        &kubectl.ok(&["get", "namespaces", "--show-labels"]),
        &["STATUS", "Active"],
    );
    assert_contains(
        &kubectl.ok(&["get", "configmaps", "-A"]),
        &["NAMESPACE", "row-0"],
    );
    assert_contains(
        &kubectl.ok(&["describe", "deployment", "typed"]),
        &["Replicas:", "2 desired"],
    );
}

fn apply_creates_then_changes_then_leaves_alone(kubectl: &Kubectl) {
    let apply = |text: &str| kubectl.ok_with(&["apply", "-f=-"], text);
    assert_contains(&apply(CONFIGMAP), &["configmap/applied created"]);
    let changed = CONFIGMAP
        .replace("red", "blue")
        .replace(", size: small", "");
    assert_contains(&apply(&changed), &["configmap/applied configured"]);
    let data = kubectl.ok(&["get", "configmap", "applied", "-o=jsonpath={.data}"]);
    assert_eq!(
        data, r#"{"colour":"blue"}"#,
        "a key that was removed from the file is deleted"
    );
    assert_contains(&apply(&changed), &["configmap/applied unchanged"]);
}

fn a_deployment_is_applied_patched_and_scaled(kubectl: &Kubectl) {
    let apply = |text: &str| kubectl.ok_with(&["apply", "-f=-"], text);
    assert_contains(&apply(DEPLOYMENT), &["deployment.apps/web created"]);
    // Another client scales the deployment, and the next apply omits `replicas`.
    kubectl.ok(&["scale", "deployment", "web", "--replicas=4"]);
    assert_contains(
        &apply(
            &DEPLOYMENT
                .replace("web:1", "web:2")
                .replace("  replicas: 2\n", ""),
        ),
        &["configured"],
    );
    let images = "-o=jsonpath={.spec.template.spec.containers[*].image}";
    assert_eq!(
        kubectl.ok(&["get", "deployment", "web", images]),
        "web:2 side:1"
    );
    kubectl.ok(&["set", "image", "deployment/web", "side=side:2"]);
    assert_eq!(
        kubectl.ok(&["get", "deployment", "web", images]),
        "web:2 side:2"
    );
    kubectl.ok(&["set", "env", "deployment/web", "-c=main", "B=b"]);
    let env = "-o=jsonpath={.spec.template.spec.containers[0].env[*].name}";
    assert_eq!(kubectl.ok(&["get", "deployment", "web", env]), "A B");
    let generation = "-o=jsonpath={.metadata.generation}";
    let before = kubectl.ok(&["get", "deployment", "web", generation]);
    kubectl.ok(&["annotate", "deployment", "web", "note=none"]);
    assert_eq!(
        kubectl.ok(&["get", "deployment", "web", generation]),
        before
    );
    kubectl.ok(&["delete", "deployment", "web", "--wait"]);
}

fn labels_annotations_replace_and_patches(kubectl: &Kubectl) {
    kubectl.ok(&["create", "configmap", "one", "--from-literal=a=1"]);
    kubectl.ok(&["label", "configmap", "one", "tier=first"]);
    assert_contains(
        &fails(kubectl, &["label", "configmap", "one", "tier=second"]),
        &["--overwrite"],
    );
    kubectl.ok(&["label", "configmap", "one", "tier=second", "--overwrite"]);
    assert_eq!(
        kubectl.ok(&["get", "configmaps", "-l=tier=second", "-o=name"]),
        "configmap/one\n"
    );
    kubectl.ok(&["annotate", "configmap", "one", "note=kept"]);
    let patch = |kind: &str, text: &str| {
        kubectl.ok(&["patch", "configmap", "one", "--type", kind, "-p", text]);
    };
    patch("merge", r#"{"data":{"a":null,"b":"2"}}"#);
    patch(
        "json",
        r#"[{"op":"test","path":"/data/b","value":"2"},{"op":"add","path":"/data/c","value":"3"}]"#,
    );
    patch("strategic", r#"{"data":{"d":"4"}}"#);
    let data = "-o=jsonpath={.data} {.metadata.annotations.note}";
    let now = kubectl.ok(&["get", "configmap", "one", data]);
    assert_eq!(now, r#"{"b":"2","c":"3","d":"4"} kept"#);
    let output = fails(
        kubectl,
        &[
            "patch",
            "configmap",
            "one",
            "--type=json",
            "-p",
            r#"[{"op":"test","path":"/data/b","value":"9"}]"#,
        ],
    );
    assert_contains(&output, &["/data/b"]);
    // A replace with a stale resourceVersion is a conflict. With the current one it succeeds.
    let stale = kubectl.ok(&["get", "configmap", "one", "-o=json"]);
    patch("merge", r#"{"data":{"e":"5"}}"#);
    let file = kubectl.config.with_file_name("stale.json");
    std::fs::write(&file, &stale).unwrap();
    let output = fails(kubectl, &["replace", "-f", file.to_str().unwrap()]);
    assert_contains(&output, &["Conflict", "the object has been modified"]);
    let fresh = kubectl.ok(&["get", "configmap", "one", "-o=json"]);
    kubectl.ok_with(&["replace", "-f=-"], &fresh.replace("\"5\"", "\"6\""));
    assert_eq!(
        kubectl.ok(&["get", "configmap", "one", "-o=jsonpath={.data.e}"]),
        "6"
    );
}

fn unsupported_operations_return_clear_errors(kubectl: &Kubectl) {
    let file = kubectl.config.with_file_name("applied.yaml");
    std::fs::write(&file, CONFIGMAP).unwrap();
    let file = file.to_str().unwrap();
    let output = fails(kubectl, &["apply", "--server-side", "-f", file]);
    assert_contains(
        &output,
        &[
            "server-side apply is not supported",
            "without --server-side",
            "Helm 4 with --server-side=false",
        ],
    );
    // There is no kubelet, so these must fail with a short message.
    for args in [&["logs", "typed"][..], &["exec", "typed", "--", "ls"]] {
        let output = fails(kubectl, args);
        println!("{args:?}: {output}");
        assert!(!output.contains("panic") && output.len() < 600, "{output}");
    }
    let output = fails(kubectl, &["get", "gizmos"]);
    assert_contains(&output, &["doesn't have a resource type \"gizmos\""]);
    let output = fails(kubectl, &["create", "configmap", "Not_A_Name"]);
    assert_contains(&output, &["Not_A_Name"]);
}

fn deletion_waits_for_finalizers(kubectl: &Kubectl, dev: &Dev) {
    let held = json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": "held", "finalizers": ["example.com/hold"]}});
    kubectl.ok_with(&["create", "-f=-"], &held.to_string());
    let mut command = kubectl.command(&["delete", "configmap", "held", "--wait"]);
    let mut deleting = Process::start("delete", &dev.dir, &mut command);
    kubectl.ok(&[
        "wait",
        "configmap/held",
        "--for=jsonpath={.metadata.deletionTimestamp}",
        "--timeout=60s",
    ]);
    assert!(
        !deleting.has_ended(),
        "the finalizer still blocks the deletion"
    );
    kubectl.ok(&[
        "patch",
        "configmap",
        "held",
        "--type=merge",
        "-p",
        r#"{"metadata":{"finalizers":null}}"#,
    ]);
    assert!(
        deleting.wait_exit(LIMIT).success(),
        "{}",
        deleting.log_tail(5)
    );
    assert_contains(
        &fails(kubectl, &["get", "configmap", "held"]),
        &["not found"],
    );
    kubectl.ok(&["delete", "pod", "typed", "--now"]);
    kubectl.ok(&["delete", "configmap", "none", "--ignore-not-found"]);
}

fn namespace_deletion_removes_its_objects(kubectl: &Kubectl) {
    kubectl.ok(&["-n=typed", "create", "secret", "generic", "s"]);
    kubectl.ok(&["delete", "namespace", "typed", "--wait", "--timeout=60s"]);
    assert_contains(
        &fails(kubectl, &["get", "namespace", "typed"]),
        &["not found"],
    );
    // A recreated namespace is empty.
    kubectl.ok(&["create", "namespace", "typed"]);
    assert_eq!(
        kubectl.ok(&["-n=typed", "get", "configmaps,secrets", "-o=name"]),
        ""
    );
    let output = fails(kubectl, &["delete", "namespace", "default"]);
    assert_contains(&output, &["Forbidden"]);
}

fn discovery_and_explain_work(kubectl: &Kubectl) {
    assert_contains(
        &kubectl.ok(&["version"]),
        &["Server Version: v1.36", "sluice"],
    );
    assert_contains(
        &kubectl.ok(&["api-versions"]),
        &["apps/v1\n", "\nv1\n", "rbac.authorization.k8s.io/v1"],
    );
    let resources = kubectl.ok(&["api-resources", "-o=wide"]);
    assert_contains(
        &resources,
        &[
            "configmaps",
            "cm",
            "deployments",
            "true",
            "customresourcedefinitions",
            "patch",
        ],
    );
    assert_contains(
        &kubectl.ok(&["explain", "deployment.metadata"]),
        &["KIND:       Deployment", "ObjectMeta"],
    );
    assert_contains(&kubectl.ok(&["cluster-info"]), &["is running at"]);
    assert_eq!(kubectl.ok(&["get", "--raw", "/readyz"]), "ok");
}

fn rbac_and_impersonation_work(kubectl: &Kubectl) {
    let me = kubectl.ok(&[
        "auth",
        "whoami",
        "-o=jsonpath={.status.userInfo.username} {.status.userInfo.groups}",
    ]);
    assert_eq!(
        me,
        r#"sluice-admin ["system:masters","system:authenticated"]"#
    );
    assert_eq!(kubectl.ok(&["auth", "can-i", "delete", "nodes"]), "yes\n");
    let jane = ["create", "configmaps", "--as=jane", "--as-group=dev"];
    let can_i = |namespace: &str| {
        let output = kubectl.run(&[&["auth", "can-i", "-n", namespace], &jane[..]].concat());
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    assert_eq!(can_i("default"), "no");
    let text = fails(kubectl, &["get", "configmaps", "--as=jane"]);
    assert_contains(
        &text,
        &[
            "Forbidden",
            "User \"jane\" cannot list resource \"configmaps\" in API group \"\" in the namespace \"default\"",
        ],
    );
    kubectl.ok(&[
        "create",
        "rolebinding",
        "dev",
        "--clusterrole=edit",
        "--group=dev",
    ]);
    assert_eq!(can_i("default"), "yes");
    assert_eq!(
        can_i("kube-system"),
        "no",
        "a RoleBinding applies only to its namespace"
    );
    kubectl.ok(&[
        "create",
        "configmap",
        "janes",
        "--as=jane",
        "--as-group=dev",
    ]);
    let whoami = [
        "auth",
        "whoami",
        "--as=jane",
        "-o=jsonpath={.status.userInfo.username}",
    ];
    assert_eq!(kubectl.ok(&whoami), "jane");
    assert_contains(
        &kubectl.ok(&["auth", "can-i", "--list", "--as=jane", "--as-group=dev"]),
        &["configmaps"],
    );
    // A user who may create bindings still cannot grant permissions that it lacks.
    kubectl.ok(&[
        "create",
        "rolebinding",
        "ada",
        "--clusterrole=admin",
        "--user=ada",
    ]);
    let bind = ["create", "rolebinding", "more", "--user=jane", "--as=ada"];
    kubectl.ok(&[&bind[..], &["--clusterrole=view", "--dry-run=server"]].concat());
    let text = fails(
        kubectl,
        &[&bind[..], &["--clusterrole=cluster-admin"]].concat(),
    );
    assert_contains(
        &text,
        &["attempting to grant RBAC permissions not currently held"],
    );
}

fn custom_resources_work(kubectl: &Kubectl) {
    kubectl.ok_with(&["create", "-f=-"], WIDGETS);
    kubectl.ok(&[
        "wait",
        "--for=condition=Established",
        "crd/widgets.example.com",
        "--timeout=60s",
    ]);
    let widget = |size: &str| {
        format!(
            "apiVersion: example.com/v1\nkind: Widget\nmetadata: {{ name: w }}\nspec: {{ size: {size} }}\n"
        )
    };
    assert_contains(
        &kubectl.ok_with(&["apply", "-f=-"], &widget("3")),
        &["widget.example.com/w created"],
    );
    assert_contains(
        &kubectl.ok_with(&["apply", "-f=-"], &widget("4")),
        &["configured"],
    );
    assert_contains(&kubectl.ok(&["get", "wd"]), &["NAME", "SIZE", "4"]);
    let file = kubectl.config.with_file_name("widget.yaml");
    std::fs::write(&file, widget("big")).unwrap();
    let output = fails(kubectl, &["apply", "-f", file.to_str().unwrap()]);
    assert_contains(&output, &["invalid", "spec.size", "integer"]);
    kubectl.ok(&[
        "patch",
        "widget",
        "w",
        "--type=merge",
        "-p",
        r#"{"spec":{"size":5}}"#,
    ]);
    assert_eq!(
        kubectl.ok(&["get", "widget", "w", "-o=jsonpath={.spec.size}"]),
        "5"
    );
    assert_contains(
        &kubectl.ok(&["explain", "widget.spec.size"]),
        &["<integer>", "how large"],
    );
    assert_contains(
        &kubectl.ok(&["api-resources", "--api-group=example.com"]),
        &["widgets", "wd"],
    );
    kubectl.ok(&["delete", "widget", "w"]);
    kubectl.ok(&[
        "delete",
        "crd",
        "widgets.example.com",
        "--wait",
        "--timeout=60s",
    ]);
    fails(kubectl, &["get", "widgets"]);
}

fn events_and_leases(kubectl: &Kubectl) {
    let event = json!({"apiVersion": "v1", "kind": "Event", "metadata": {"name": "e"},
        "involvedObject": {"apiVersion": "v1", "kind": "ConfigMap", "name": "one", "namespace": "default"},
        "reason": "Tested", "message": "it happened", "type": "Normal", "count": 1,
        "firstTimestamp": "2026-01-01T00:00:00Z", "lastTimestamp": "2026-01-01T00:00:00Z"});
    kubectl.ok_with(&["create", "-f=-"], &event.to_string());
    assert_contains(
        &kubectl.ok(&["get", "events"]),
        &["LAST SEEN", "Tested", "configmap/one", "it happened"],
    );
    assert_contains(
        &kubectl.ok(&["events", "--for=configmap/one"]),
        &["it happened"],
    );
    let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
        "metadata": {"name": "l"}, "spec": {"holderIdentity": "me", "leaseDurationSeconds": 15}});
    kubectl.ok_with(&["create", "-f=-"], &lease.to_string());
    kubectl.ok(&[
        "patch",
        "lease",
        "l",
        "--type=merge",
        "-p",
        r#"{"spec":{"holderIdentity":"you"}}"#,
    ]);
    assert_contains(&kubectl.ok(&["get", "leases"]), &["HOLDER", "you"]);
}

async fn kubectl_watches(kubectl: &Kubectl, dev: &Dev) {
    let args = [
        "get",
        "configmaps",
        "-w",
        "--output-watch-events",
        "-l=seen=yes",
    ];
    let watch = Process::start("watch", &dev.dir, &mut kubectl.command(&args));
    let shows = |wanted: &'static str| {
        let log = watch.log.clone();
        async move {
            eventually(wanted, LIMIT, || async {
                let text = std::fs::read_to_string(&log).unwrap();
                let words: Vec<Vec<&str>> = text
                    .lines()
                    .map(|l| l.split_whitespace().collect())
                    .collect();
                let found = words.iter().any(|w| w.join(" ").starts_with(wanted));
                found.then_some(()).ok_or(text)
            })
            .await;
        }
    };
    kubectl.ok(&["create", "configmap", "unseen"]);
    let seen = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "seen", "labels": {"seen": "yes"}}});
    kubectl.ok_with(&["create", "-f=-"], &seen.to_string());
    shows("ADDED seen 0").await;
    kubectl.ok(&[
        "patch",
        "configmap",
        "seen",
        "--type=merge",
        "-p",
        r#"{"data":{"a":"1"}}"#,
    ]);
    shows("MODIFIED seen 1").await;
    kubectl.ok(&["label", "configmap", "unseen", "seen=yes"]);
    shows("ADDED unseen 0").await;
    kubectl.ok(&["label", "configmap", "unseen", "seen-"]);
    shows("DELETED unseen 0").await;
    kubectl.ok(&["delete", "configmap", "seen"]);
    shows("DELETED seen 1").await;
}

fn watch_path(version: u64) -> String {
    format!(
        "/api/v1/namespaces/default/configmaps?watch=1&resourceVersion={version}&labelSelector=watched"
    )
}

/// Patches the watched object `count` times, and returns the resourceVersions in order.
fn change(kubectl: &Kubectl, count: usize) -> Vec<u64> {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    let one = |_| {
        // A patch that changes nothing would get no new resourceVersion.
        let n = NEXT.fetch_add(1, Ordering::Relaxed);
        let patch = format!(r#"{{"data":{{"n":"{n}"}}}}"#);
        let version = "-o=jsonpath={.metadata.resourceVersion}";
        let args = [
            "patch",
            "configmap",
            "watched",
            "--type=merge",
            version,
            "-p",
        ];
        let output = kubectl.ok(&[&args[..], &[&patch]].concat());
        output.parse().unwrap()
    };
    (0..count).map(one).collect()
}

async fn a_watch_resumes_where_it_was(kubectl: &Kubectl, dev: &Dev) {
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "watched", "labels": {"watched": ""}}});
    let version = "-o=jsonpath={.metadata.resourceVersion}";
    let start: u64 = kubectl
        .ok_with(&["create", "-f=-", version], &object.to_string())
        .parse()
        .unwrap();
    let created = change(kubectl, 4);
    let mut watch = Lines::open(&dev.client(), &watch_path(start))
        .await
        .unwrap();
    let mut seen = vec![watch.event().await.2, watch.event().await.2];
    drop(watch);
    let more = change(kubectl, 2);
    let mut watch = Lines::open(&dev.client(), &watch_path(*seen.last().unwrap()))
        .await
        .unwrap();
    while seen.len() < 6 {
        let (kind, name, version) = watch.event().await;
        assert_eq!((kind.as_str(), name.as_str()), ("MODIFIED", "watched"));
        seen.push(version);
    }
    assert_eq!(
        seen,
        [created, more].concat(),
        "each change once and in order"
    );
}

fn etcdctl_reads_the_same_store(parts: &Parts, dev: &Dev, kubectl: &Kubectl) {
    let run = |leaf: &str, args: &[&str]| {
        let leaf = dev.leaf(leaf);
        Command::new(parts.path("etcdctl"))
            .env_clear()
            .arg(format!("--endpoints=https://127.0.0.1:{}", dev.etcd))
            .arg(format!("--cacert={}", dev.pki("ca.crt").display()))
            .arg(format!("--cert={}", leaf.cert.display()))
            .arg(format!("--key={}", leaf.key.display()))
            .args(args)
            .output()
            .unwrap()
    };
    let keys = run(
        "etcd-client",
        &[
            "get",
            "--prefix",
            "/registry/core/configmaps/default/",
            "--keys-only",
        ],
    );
    let keys = String::from_utf8_lossy(&keys.stdout).into_owned();
    assert_contains(&keys, &["/registry/core/configmaps/default/applied\n"]);
    let object = run(
        "etcd-client",
        &[
            "get",
            "--print-value-only",
            "/registry/core/configmaps/default/applied",
        ],
    );
    let object: Value = serde_json::from_slice(&object.stdout).unwrap();
    assert_eq!(object.pointer("/data/colour"), Some(&json!("blue")));
    // The resourceVersion is the key's revision in the store.
    let fields = run(
        "etcd-client",
        &[
            "get",
            "/registry/core/configmaps/default/applied",
            "-w=fields",
        ],
    );
    let fields = String::from_utf8_lossy(&fields.stdout).into_owned();
    let version = kubectl.ok(&[
        "get",
        "configmap",
        "applied",
        "-o=jsonpath={.metadata.resourceVersion}",
    ]);
    assert_contains(&fields, &[&format!("\"ModRevision\" : {version}\n")]);
}

/// The command finds its certificates in `.sluice` by default.
async fn an_operator_trips_and_resets_a_breaker(dev: &Dev, kubectl: &Kubectl) {
    let breaker = |args: &[&str]| {
        let output = Command::new(binary())
            .arg("breaker")
            .args(args)
            .arg(format!("--server=https://127.0.0.1:{}", dev.admin))
            .current_dir(dev.dir.parent().unwrap())
            .output()
            .unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    std::os::unix::fs::symlink(&dev.dir, dev.dir.with_file_name(".sluice")).unwrap();
    breaker(&[
        "trip",
        "client",
        "jane",
        "--reason=too much of a good thing",
    ]);
    assert_contains(
        &breaker(&["list"]),
        &["client", "jane", "too much of a good thing"],
    );
    // kubectl would retry after Retry-After, so check the raw response.
    let connection = dev.client().http2().await.unwrap();
    let as_jane = || {
        let request = dev
            .client()
            .request("GET", "/api/v1/namespaces/default/configmaps");
        let request = request
            .header("impersonate-user", "jane")
            .header("impersonate-group", "dev");
        connection.exchange(request.body(Full::default()).unwrap())
    };
    let response = as_jane().await.unwrap();
    assert_eq!(response.status, 429, "{response:?}");
    assert!(response.headers.contains_key("retry-after"));
    assert_contains(&response.json().to_string(), &["too much of a good thing"]);
    // Other users are unaffected, and jane is served again after the reset.
    kubectl.ok(&["get", "configmaps"]);
    breaker(&["reset", "client", "jane"]);
    assert_eq!(as_jane().await.unwrap().status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_server_shuts_down_cleanly_and_keeps_its_data() {
    let parts = Parts::require(&["kubectl"]);
    let home = tempfile::tempdir().unwrap();
    let mut dev = Dev::new(home.path());
    dev.start().await;
    let kubectl = dev.kubectl(&parts);
    kubectl.ok(&["create", "configmap", "kept", "--from-literal=a=b"]);
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "watched", "labels": {"watched": ""}}});
    kubectl.ok_with(&["create", "-f=-"], &object.to_string());
    second_server_reports_the_lock_holder(&dev);
    assert_contains(&kubectl.ok(&["get", "configmap", "kept"]), &["kept"]);

    let mut last = change(&kubectl, 1).remove(0);
    for signal in [rustix::process::Signal::TERM, rustix::process::Signal::INT] {
        let mut watch = Lines::open(&dev.client(), &watch_path(last - 1))
            .await
            .unwrap();
        assert_eq!(watch.event().await.2, last);
        let started = Instant::now();
        let code = dev.end(signal, LIMIT);
        println!(
            "{signal:?} with an open watch: ended after {:?}",
            started.elapsed()
        );
        assert_eq!(code, Some(0), "{signal:?}");
        sluice_e2e::threshold::at_most(
            "the drain",
            started.elapsed(),
            DRAIN + Duration::from_secs(5),
        );
        let end = watch.next().await;
        assert!(
            matches!(end, Ok(None)),
            "the watch ends between two events: {end:?}"
        );

        dev.start().await;
        assert_eq!(
            kubectl.ok(&["get", "configmap", "kept", "-o=jsonpath={.data.a}"]),
            "b"
        );
        // A watch resumes across the restart without a gap.
        let next = change(&kubectl, 1).remove(0);
        let mut watch = Lines::open(&dev.client(), &watch_path(last)).await.unwrap();
        assert_eq!(watch.event().await.2, next);
        last = next;
    }
}

/// The second process must also leave the running one's files unchanged.
fn second_server_reports_the_lock_holder(dev: &Dev) {
    let before = std::fs::read(dev.dir.join("kubeconfig")).unwrap();
    let output = dev.another().command().output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{text}");
    let id = dev.id().to_string();
    assert_contains(&text, &["sluice: ", &dev.dir.display().to_string(), &id]);
    assert!(!text.contains("panicked"), "{text}");
    assert_eq!(std::fs::read(dev.dir.join("kubeconfig")).unwrap(), before);
}

const OBJECTS: usize = 200;
const SPREAD: Duration = Duration::from_secs(20);
const KILLS: usize = 3;

/// client-go's reflector and retried writes, as controllers use them, while the server is killed.
#[tokio::test(flavor = "multi_thread")]
async fn controller_clients_lose_nothing_across_kills() {
    let parts = Parts::require(&["loop"]);
    let home = tempfile::tempdir().unwrap();
    let mut dev = Dev::new(home.path());
    dev.start().await;
    let writes = home.path().join("writes");
    let events = home.path().join("events");
    let mut command = Command::new(parts.path("loop"));
    command
        .arg("-kubeconfig")
        .arg(dev.dir.join("kubeconfig"))
        .arg(format!("-objects={OBJECTS}"))
        .arg(format!("-spread={}s", SPREAD.as_secs()))
        .arg("-writes")
        .arg(&writes)
        .arg("-events")
        .arg(&events);
    let mut client = Process::start("loop", home.path(), &mut command);
    for kill in 1..=KILLS {
        // Time the kills by the number of writes, so that they spread over the run on any machine.
        let due = OBJECTS * 3 * kill / (KILLS + 1);
        eventually("the client to make progress", LIMIT, || async {
            let written = read_lines(&writes).len();
            if written >= due {
                Ok(())
            } else {
                Err(format!("{written} of {due}"))
            }
        })
        .await;
        dev.kill_and_restart().await;
    }
    let status = client.wait_exit(LIMIT);
    assert!(
        status.success(),
        "the client gave up: {}",
        client.log_tail(5)
    );
    let writes = read_lines(&writes);
    let events = read_lines(&events);
    let text = |value: &Value, field: &str| value[field].as_str().unwrap_or_default().to_owned();
    let versions: Vec<u64> = events
        .iter()
        .map(|e| text(e, "rv").parse().unwrap())
        .collect();
    assert!(
        versions.is_sorted_by(|a, b| a < b),
        "each change once and in order: {versions:?}"
    );
    let known = writes
        .iter()
        .map(|w| text(w, "rv"))
        .filter(|rv| !rv.is_empty());
    let lost: Vec<String> = known
        .filter(|rv| versions.binary_search(&rv.parse().unwrap()).is_err())
        .collect();
    assert_eq!(
        lost,
        Vec::<String>::new(),
        "acknowledged but never delivered"
    );
    for n in 0..OBJECTS {
        let name = format!("loop-{n:05}");
        let of = events.iter().filter(|e| text(e, "name") == name);
        let history: Vec<String> = of.map(|e| text(e, "type")).collect();
        assert_eq!(
            history,
            ["ADDED", "MODIFIED", "DELETED"],
            "the events of {name}"
        );
    }
}

fn read_lines(path: &std::path::Path) -> Vec<Value> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    // The last line may be half written while the client runs.
    text.lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect()
}
