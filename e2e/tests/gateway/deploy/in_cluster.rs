//! The chart's `mode=inCluster` on a real apiserver, installed with nothing but a token.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use sluice_e2e::apiserver::{Apiserver, ClusterPki, Storage};
use sluice_e2e::client::Client;
use sluice_e2e::etcd::Etcd;
use sluice_e2e::kubectl::{Credential, Kubectl};
use sluice_e2e::parts::Parts;
use sluice_e2e::ports;
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::sluice::{Gateway, binary};

use super::kubelet::{MountedPod, secret_key};
use super::{deploy, fails_with, items, json_of, read, run, succeeds, text, tool};

const HOST: &str = "sluice.sluice.svc";
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const BUNDLE: &str = "/metadata/annotations/sluice.io~1ca-bundle";
const TIMEOUT: Duration = Duration::from_secs(60);

const LIMITS: &str = "\
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata: {name: limits}
spec:
  cluster: kubernetes
  rules:
  - name: services
    match: {users: ['system:serviceaccount:monitoring:*'], resources: [services]}
    rate: {perSecond: 0.001, burst: 1}
---
apiVersion: sluice.io/v1alpha1
kind: Guards
metadata: {name: limits}
spec:
  cluster: kubernetes
  guards: [{name: secrets, deletionLimit: {resources: [secrets], max: 5, per: 10m}}]
";

struct Cluster {
    dir: PathBuf,
    kubectl: Kubectl,
    /// kubectl's binary. Without a kubeconfig, it calls client-go's `InClusterConfig`.
    client_go: PathBuf,
    ca: String,
    admin_port: u16,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs helm and a mount namespace"]
async fn labelled_pods_use_the_gateway() {
    let parts = Parts::require(&["etcd", "kube-apiserver", "kubectl"]);
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut pki = ClusterPki::new(dir, &[("secret", "jane", &["system:masters"])]);
    let names = ["kubernetes.default.svc"];
    pki.serving = pki.authority.issue("serving", &[], &names);
    let etcd = Etcd::start(&parts, dir).await;
    let url = etcd.url.clone();
    let storage = Storage { url, tls: None };
    let mut apiserver = Apiserver::new("apiserver", &parts, dir, &pki, &storage, &[]);
    apiserver.start();
    apiserver.ready().await;
    let ca = &pki.authority.ca;
    let token = Credential::Token("secret");
    let cluster = Cluster {
        dir: dir.to_owned(),
        kubectl: Kubectl::new(&parts, dir, "jane", apiserver.port, ca, &token),
        client_go: parts.path("kubectl").to_owned(),
        ca: read(ca),
        admin_port: ports::free(),
    };
    cluster.install(apiserver.port).await;

    let pod = cluster.create("monitoring", json!({}), &[]);
    let pod = MountedPod::new(&cluster.kubectl, pod, &dir.join("client"));
    assert!(read(pod.path(ACCOUNT).join("ca.crt")).contains(cluster.ca.trim()));
    // The pod is older than the gateway's certificate, so it connects only if the CA has stayed.
    succeeds(cluster.helm("upgrade").arg("--no-hooks"));
    a_typo_fails_the_upgrade(&cluster).await;
    let gateway = cluster.start_gateway().await;
    the_pod_is_served(&cluster, &pod, &gateway).await;
    guards_authorize_the_impersonated_user(&cluster, &pod);
    only_suitable_pods_change(&cluster);
    containers_keep_their_own_settings(&cluster);
    drop(gateway);
    copy_the_certificates(&cluster);
    the_way_back(&cluster).await;
    a_rendering_without_the_cluster_works(&cluster).await;
}

impl Cluster {
    fn helm(&self, verb: &str) -> Command {
        let mut helm = tool("helm", &self.dir);
        helm.env("KUBECONFIG", &self.kubectl.config);
        helm.args([verb, "sluice", "-n", "sluice"]);
        if verb != "uninstall" {
            helm.arg(deploy("helm/sluice")).args(["-f", "values.json"]);
        }
        helm
    }

    async fn install(&self, apiserver: u16) {
        let mut objects = Vec::new();
        for name in ["kube-system", "sluice", "monitoring", "other"] {
            let label = (name != "other").then(|| json!({"sluice.io/gateway": "on"}));
            // The last two are the controller manager's work.
            objects.extend([
                json!({"apiVersion": "v1", "kind": "Namespace",
                    "metadata": {"name": name, "labels": label}}),
                json!({"apiVersion": "v1", "kind": "ServiceAccount",
                    "metadata": {"name": "default", "namespace": name}}),
                json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"ca.crt": self.ca},
                    "metadata": {"name": "kube-root-ca.crt", "namespace": name}}),
            ]);
        }
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
        let apply = ["apply", "--server-side", "-f", "-"];
        self.kubectl.ok_with(&apply, &list.to_string());

        // There is no Service network, so only addresses differ from the defaults.
        let port = ports::free();
        let values = json!({
            "mode": "inCluster",
            "rules": {"limits": LIMITS},
            "admin": {"readOnlyUsers": ["jane"]},
            "cluster": {"spec": {"endpoints": [{"url": format!("https://127.0.0.1:{apiserver}")}]}},
            "ports": {"gateway": port, "admin": self.admin_port},
            "service": {"port": port},
            "config": {
                "listen": {"address": format!("127.0.0.1:{port}")},
                "admin": {"address": format!("127.0.0.1:{}", self.admin_port)},
            },
        });
        fs::write(self.dir.join("values.json"), values.to_string()).unwrap();
        succeeds(&mut self.helm("install"));
        self.until_pods_get(Some(HOST)).await;
    }

    async fn start_gateway(&self) -> Gateway {
        let deployment = json_of(&self.kubectl, &["-n", "sluice", "get", "deploy", "sluice"]);
        let template = deployment.pointer("/spec/template").unwrap().clone();
        let pod = self.create("sluice", template, &[]);
        assert_eq!(host(&pod), None, "the gateway would call itself");
        let pod = MountedPod::new(&self.kubectl, pod, &self.dir.join("gateway"));
        let mut check = Command::new(binary());
        check.args(["check", "--live", "--config"]);
        let report = succeeds(check.arg(pod.config()));
        let user = "as system:serviceaccount:sluice:sluice";
        assert!(report.contains(user), "{report}");
        let (trial, _) = report.split_once("Before production:").unwrap();
        assert!(!trial.contains("warning"), "{report}");
        let ca = pod.path("/etc/sluice/tls/admin-ca.crt");
        let admin = Client::new(self.admin_port, &ca, None).with_token("secret");
        let mut gateway = Gateway::new(&pod.root, &pod.config(), admin);
        gateway.start();
        gateway.ready().await;
        gateway
    }

    /// Creates a pod from `fields`, with a name and a container if it has none.
    fn create(&self, namespace: &str, fields: Value, flags: &[&str]) -> Value {
        let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"generateName": "p-"},
            "spec": {"containers": [{"name": "main", "image": "app"}]}});
        for (part, fields) in fields.as_object().unwrap() {
            let part = pod.get_mut(part).unwrap().as_object_mut().unwrap();
            part.extend(fields.as_object().unwrap().clone());
        }
        let create = [&["-n", namespace, "create", "-ojson", "-f", "-"], flags].concat();
        serde_json::from_str(&self.kubectl.ok_with(&create, &pod.to_string())).unwrap()
    }

    fn admit(&self, namespace: &str, fields: Value) -> Value {
        self.create(namespace, fields, &["--dry-run=server"])
    }

    /// Apiservers load policies in the background.
    async fn until_pods_get(&self, expected: Option<&str>) {
        let create = "-n monitoring run probe --image=app --dry-run=server -ojson";
        let create: Vec<&str> = create.split(' ').collect();
        eventually("admission to change", TIMEOUT, || async {
            let output = self.kubectl.run(&create);
            match serde_json::from_slice(&output.stdout) {
                Ok(pod) if host(&pod) == expected => Ok(()),
                _ => Err(format!("{output:?}")),
            }
        })
        .await;
    }
}

fn host(pod: &Value) -> Option<&str> {
    let mut env = items(pod, "/spec/containers/0/env").iter();
    let found = env.find(|it| text(it, "/name") == "KUBERNETES_SERVICE_HOST");
    found.map(|it| text(it, "/value"))
}

/// Runs the Job of the chart's hook as a kubelet would, and reports its failure to Helm.
async fn a_typo_fails_the_upgrade(cluster: &Cluster) {
    let kubectl = &cluster.kubectl;
    let rules = || json_of(kubectl, &["-n", "sluice", "get", "cm", "sluice-rules"]);
    let before = rules();
    let typo = LIMITS.replace("perSecond", "persecond");
    fs::write(cluster.dir.join("typo.yaml"), typo).unwrap();
    let mut helm = cluster.helm("upgrade");
    helm.arg("--set-file=rules.limits=typo.yaml");
    let mut helm = Process::start("helm", &cluster.dir, &mut helm);
    let job = eventually("the hook's Job", TIMEOUT, || async {
        let output = kubectl.run(&["-n", "sluice", "get", "job", "sluice-check", "-ojson"]);
        serde_json::from_slice::<Value>(&output.stdout).map_err(|_| format!("{output:?}"))
    })
    .await;
    let pod = json!({"metadata": job.get("metadata"), "spec": job.pointer("/spec/template/spec")});
    let pod = MountedPod::new(kubectl, pod, &cluster.dir.join("check"));
    let mut check = Command::new(binary());
    check.arg(text(&pod.pod, "/spec/containers/0/args/0"));
    check.arg("--config").arg(pod.config());
    fails_with(&mut check, "did you mean `perSecond`?");
    fs::write(pod.path("/etc/sluice/rules/limits.yaml"), LIMITS).unwrap();
    succeeds(&mut check);

    let condition =
        |kind| json!({"type": kind, "status": "True", "reason": "BackoffLimitExceeded"});
    let status = json!({"status": {
        "failed": 1,
        "startTime": job.pointer("/metadata/creationTimestamp"),
        "conditions": [condition("FailureTarget"), condition("Failed")],
    }});
    let patch = "-n sluice patch job sluice-check --subresource=status --type=merge -p";
    let mut patch: Vec<_> = patch.split(' ').collect();
    let status = status.to_string();
    patch.push(&status);
    kubectl.ok(&patch);
    assert!(!helm.wait_exit(TIMEOUT).success(), "{}", helm.log_tail(10));
    assert_eq!(rules(), before);
}

async fn the_pod_is_served(cluster: &Cluster, pod: &MountedPod, gateway: &Gateway) {
    let words = |line: &'static str| line.split(' ').collect::<Vec<_>>();
    let admin = |line| cluster.kubectl.ok(&words(line));
    let client = |line| {
        let mut command = pod.command(HOST, &cluster.client_go);
        command.args(words(line));
        command
    };
    admin(
        "-n monitoring create rolebinding a --clusterrole=cluster-admin --serviceaccount=monitoring:default",
    );
    let me = succeeds(&mut client("auth whoami"));
    let user = "system:serviceaccount:monitoring:default";
    assert!(me.contains(user), "{me}");
    assert!(me.contains(text(&pod.pod, "/metadata/name")), "{me}");

    let list = "get -v=8 --raw /api/v1/namespaces/monitoring/pods?resourceVersion=0";
    eventually("a cached list", TIMEOUT, || async {
        let (is_ok, log) = run(&mut client(list));
        let is_cached = is_ok && log.contains("X-Sluice-Origin: cache");
        is_cached.then_some(()).ok_or(log)
    })
    .await;
    let foreign = "get --raw /api/v1/namespaces/other/pods?resourceVersion=0";
    fails_with(&mut client(foreign), "Forbidden");

    admin("-n monitoring create configmap precious");
    admin("-n monitoring label configmap precious sluice.io/critical=true");
    let delete = "delete configmap precious";
    fails_with(&mut client(delete), "guard default/roots");

    admin("-n monitoring create secret generic counted");
    succeeds(&mut client("delete secret counted"));
    let shared = admin("-n sluice get lease sluice-guards -o json");
    assert!(shared.contains("limits/secrets"), "{shared}");

    // client-go waits for as long as a 429 says, so the second call never ends.
    succeeds(&mut client("get services"));
    let waiting = Process::start("limited", &cluster.dir, &mut client("get services -v=6"));
    eventually("a 429", TIMEOUT, || async {
        let log = waiting.log_tail(20);
        let is_limited = log.contains("429 Too Many Requests");
        is_limited.then_some(()).ok_or(log)
    })
    .await;
    let refused = r#"sluice_rule_refused_total{cluster="kubernetes",rule="limits/services""#;
    assert!(gateway.metric(refused).await >= 1.0);

    let kubeconfig = secret_key(&cluster.kubectl, "sluice", "sluice-admin", "kubeconfig");
    let file = cluster.dir.join("admin.kubeconfig");
    fs::write(&file, kubeconfig).unwrap();
    eventually("the pod's profile", TIMEOUT, || async {
        let mut profile = Command::new(binary());
        profile.args(["profile", user, "-o", "json", "--kubeconfig"]);
        let (is_ok, report) = run(profile.arg(&file));
        let is_known = is_ok && report.contains("configmaps");
        is_known.then_some(()).ok_or(report)
    })
    .await;
}

/// The pod has no rights in the namespace `other`, but may act as an account that has.
fn guards_authorize_the_impersonated_user(cluster: &Cluster, pod: &MountedPod) {
    for line in [
        "-n other create rolebinding a --clusterrole=cluster-admin --serviceaccount=monitoring:deployer",
        "-n other create configmap pruned",
    ] {
        cluster.kubectl.ok(&line.split(' ').collect::<Vec<_>>());
    }
    let values: Value = serde_json::from_str(&read(cluster.dir.join("values.json"))).unwrap();
    let port = values.pointer("/ports/gateway").unwrap();
    let token = read(pod.path(ACCOUNT).join("token"));
    // With --as, kubectl does not use the in-cluster configuration.
    let line = format!(
        "--server=https://{HOST}:{port} --certificate-authority={ACCOUNT}/ca.crt --token={token} \
         --as=system:serviceaccount:monitoring:deployer -n other delete configmap pruned"
    );
    let mut client = pod.command(HOST, &cluster.client_go);
    succeeds(client.args(line.split_whitespace()));
}

fn only_suitable_pods_change(cluster: &Cluster) {
    let label = |value| json!({"metadata": {"labels": {"sluice.io/gateway": value}}});
    let spec = |spec| json!({ "spec": spec });
    let ndots = json!({"options": [{"name": "ndots", "value": "2"}]});
    let full = json!({"metadata": {"annotations": {"large": "\u{e9}".repeat(131_000)}}});
    for (namespace, fields) in [
        ("other", json!({})),
        ("kube-system", label("on")),
        ("monitoring", label("off")),
        ("monitoring", full),
        (
            "monitoring",
            spec(json!({"automountServiceAccountToken": false})),
        ),
        ("monitoring", spec(json!({"hostNetwork": true}))),
        ("monitoring", spec(json!({"dnsPolicy": "Default"}))),
        ("monitoring", spec(json!({"dnsConfig": ndots}))),
        ("monitoring", spec(json!({"os": {"name": "windows"}}))),
    ] {
        let case = format!("{namespace} {:.100}", fields.to_string());
        let pod = cluster.admit(namespace, fields);
        let spec = pod.get("spec").unwrap().to_string();
        assert!(!spec.contains("sluice"), "{case}: {spec}");
        assert_eq!(pod.pointer(BUNDLE), None, "{case}");
    }
    let on_host = json!({"hostNetwork": true, "dnsPolicy": "ClusterFirstWithHostNet"});
    for (namespace, fields) in [("other", label("on")), ("monitoring", spec(on_host))] {
        assert_eq!(host(&cluster.admit(namespace, fields)), Some(HOST));
    }
}

fn containers_keep_their_own_settings(cluster: &Cluster) {
    let own_address = json!([{"name": "KUBERNETES_SERVICE_HOST", "value": "10.0.0.1"}]);
    // Both bindings match this pod.
    let fields = json!({
        "metadata": {"labels": {"sluice.io/gateway": "on"}, "annotations": {"a": "b"}},
        "spec": {
            "initContainers": [{"name": "init", "image": "app"}],
            "containers": [
                {"name": "main", "image": "app", "env": [{"name": "A", "value": "b"}]},
                {"name": "own-address", "image": "app", "env": own_address},
                {"name": "own-token", "image": "app",
                    "volumeMounts": [{"name": "own", "mountPath": ACCOUNT}]},
            ],
            "volumes": [{"name": "own", "secret": {"secretName": "own"}}],
        },
    });
    let pod = cluster.admit("monitoring", fields);
    let names = |container: &str| {
        let env = items(&pod, &format!("/spec/{container}/env")).iter();
        env.map(|it| text(it, "/name")).collect::<Vec<_>>()
    };
    let added = ["KUBERNETES_SERVICE_HOST", "KUBERNETES_SERVICE_PORT"];
    assert_eq!(names("initContainers/0"), added);
    assert_eq!(names("containers/0"), [&added[..], &["A"]].concat());
    assert_eq!(pod.pointer("/spec/containers/1/env"), Some(&own_address));
    assert_eq!(pod.pointer("/spec/containers/2/env"), None);
    assert_eq!(text(&pod, "/metadata/annotations/a"), "b");

    // `kubectl debug --copy-to` keeps the spec and drops the annotations.
    let copy = cluster.admit("monitoring", json!({"spec": pod.get("spec")}));
    assert_eq!(copy.get("spec"), pod.get("spec"));
    assert_eq!(text(&copy, BUNDLE), text(&pod, BUNDLE));
}

async fn the_way_back(cluster: &Cluster) {
    let bundle = || text(&cluster.admit("monitoring", json!({})), BUNDLE).to_owned();
    // Admission needs no gateway.
    let before = bundle();
    let label = |change| cluster.kubectl.ok(&["label", "ns", "monitoring", change]);
    label("sluice.io/gateway-");
    cluster.until_pods_get(None).await;
    label("sluice.io/gateway=on");
    cluster.until_pods_get(Some(HOST)).await;

    succeeds(&mut cluster.helm("uninstall"));
    cluster.until_pods_get(None).await;
    succeeds(&mut cluster.helm("install"));
    cluster.until_pods_get(Some(HOST)).await;
    assert_eq!(bundle(), before, "running pods would not trust the gateway");
    succeeds(&mut cluster.helm("uninstall"));
}

/// As the manual says to, before a release is rendered without the cluster.
fn copy_the_certificates(cluster: &Cluster) {
    let patch = r#"[{"op":"replace","path":"/metadata","value":{"name":"sluice-own"}}]"#;
    let get = ["-n", "sluice", "get", "secret", "sluice-tls", "-o", "json"];
    let secret = cluster.kubectl.ok(&get);
    let rename = [
        "patch", "--local", "-f", "-", "-o", "json", "--type", "json", "-p", patch,
    ];
    let copy = cluster.kubectl.ok_with(&rename, &secret);
    let create = ["-n", "sluice", "create", "-f", "-"];
    cluster.kubectl.ok_with(&create, &copy);
}

async fn a_rendering_without_the_cluster_works(cluster: &Cluster) {
    fails_with(&mut cluster.helm("template"), "sees no cluster");
    succeeds(cluster.helm("template").arg("--dry-run=server"));
    let ca = secret_key(&cluster.kubectl, "sluice", "sluice-own", "ca.crt");
    fs::write(cluster.dir.join("own-ca.crt"), &ca).unwrap();
    let address = "10.0.0.9";
    let mut helm = cluster.helm("template");
    helm.arg("--set-file=inCluster.gatewayCA=own-ca.crt");
    helm.arg(format!(
        "--set=tlsSecret=sluice-own,service.clusterIP={address}"
    ));
    let objects = succeeds(&mut helm);
    assert_eq!(
        objects,
        succeeds(&mut helm),
        "a sync would change something"
    );
    assert!(!objects.contains("kind: Secret"), "{objects}");
    cluster.kubectl.ok_with(&["apply", "-f", "-"], &objects);
    cluster.until_pods_get(Some(address)).await;
    let pod = cluster.admit("monitoring", json!({"spec": {"hostNetwork": true}}));
    assert_eq!(host(&pod), Some(address));
    assert_eq!(text(&pod, BUNDLE), ca + &cluster.ca);
}
