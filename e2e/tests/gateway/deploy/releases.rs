//! Releases of the chart on a real apiserver: their defaults beside those of `init`, what an upgrade
//! keeps, and the values for the pod.
#![expect(clippy::indexing_slicing, reason = "tests fail loudly")]

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use sluice_e2e::kubectl::{Credential, Kubectl};
use sluice_e2e::parts::Parts;
use sluice_e2e::sluice::binary;
use sluice_e2e::stack::Stack;

use super::files::yaml_files;
use super::kubelet::MountedPod;
use super::{deploy, items, json_of, read, repository, stack, succeeds, text, tool};

/// After the drain, the gateway cuts off requests and flushes its audit log.
const EXIT_SECONDS: u64 = 6;

const DEFAULT_DRAIN_SECONDS: u64 = 50;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

struct Cluster {
    stack: Stack,
    kubectl: Kubectl,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs helm"]
async fn the_chart_equals_init_and_takes_the_usual_values() {
    let parts = Parts::require(&["kube-apiserver", "kubectl"]);
    let dir = tempfile::tempdir().unwrap();
    let mut stack = stack(&parts, dir.path(), None, "admin:\n");
    stack.start().await;
    let port = stack.apiservers[0].port;
    let admin = Credential::Certificate(&stack.pki.admin);
    let ca = &stack.pki.authority.ca;
    let kubectl = Kubectl::new(&parts, dir.path(), "direct", port, ca, &admin);
    let cluster = Cluster { stack, kubectl };
    cluster.create(&json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": "extra"}, "data": {"ca.crt": "text"}}));

    cluster.init("single", "");
    cluster.init("replicas", "--replica=127.0.0.1");
    cluster.helm("install", "--set=mode=inCluster,inCluster.admission=false");
    the_defaults_are_those_of_init(&cluster);
    every_grace_period_outlasts_every_shutdown(&cluster);
    the_bin_comes_with_a_key_and_lasting_state(&cluster);
    an_upgrade_keeps_the_defaults(&cluster);
    secrets_of_cert_manager_are_mounted(&cluster);
    the_pod_takes_the_usual_values(&cluster);
    // As after Getting started. The manual's commands must work beside this policy.
    let policy = read(cluster.stack.dir.join("single/admission.yaml"));
    cluster.kubectl.ok_with(&["apply", "-f", "-"], &policy);
    the_commands_of_the_manual_bring_the_bin(&cluster);
    the_policy_is_that_of_init_and_outlasts_observing(&cluster);
    the_pods_move_as_with_init(&cluster);
}

impl Cluster {
    fn create(&self, object: &Value) {
        self.kubectl
            .ok_with(&["create", "-f", "-"], &object.to_string());
    }

    fn init(&self, out: &str, options: &str) {
        let stack = &self.stack;
        let mut init = Command::new(binary());
        fs::write(stack.dir.join("ca.key"), stack.pki.authority.key_pem()).unwrap();
        let port = stack.apiservers[0].port;
        let line = format!(
            "init --name kubernetes --out {out} --apiserver https://127.0.0.1:{port} --ca-key ca.key {options} --ca-cert"
        );
        init.args(line.split_whitespace());
        init.arg(&stack.pki.authority.ca).current_dir(&stack.dir);
        succeeds(init.env("KUBECONFIG", &self.kubectl.config));
    }

    /// No kubelet would run the check before an upgrade.
    fn helm(&self, verb: &str, flags: &str) -> String {
        let mut helm = tool("helm", &self.stack.dir);
        helm.env("KUBECONFIG", &self.kubectl.config);
        helm.args([verb, "sluice"]).arg(deploy("helm/sluice"));
        helm.args((verb == "upgrade").then_some("--no-hooks"));
        succeeds(helm.args(flags.split_whitespace()))
    }

    /// Returns the pods of the workload and of the check before an upgrade.
    fn upgrade(&self, kind: &str, values: &Value) -> [Value; 2] {
        fs::write(self.stack.dir.join("values.json"), values.to_string()).unwrap();
        self.helm("upgrade", "-f values.json");
        let flags = "-f values.json --is-upgrade -s templates/upgrade-check.yaml";
        let hooks = self.helm("template", flags);
        let job = hooks
            .split("\n---\n")
            .find(|hook| hook.contains("kind: Job"));
        let create = ["create", "--dry-run=server", "-ojson", "-f", "-"];
        let job = serde_json::from_str(&self.kubectl.ok_with(&create, job.unwrap())).unwrap();
        [json_of(&self.kubectl, &["get", kind, "sluice"]), job].map(|object: Value| {
            let mut pod = object["spec"]["template"].clone();
            pod["metadata"]["namespace"] = json!("default");
            pod
        })
    }

    /// The release's configuration file, and the spec of its cache.
    fn installed(&self) -> [Value; 2] {
        let file = |map, file: &str| {
            let map = json_of(&self.kubectl, &["get", "configmap", map]);
            yaml(text(&map["data"][file], ""))
        };
        let cache = file("sluice-rules", "cache.yaml");
        [file("sluice-config", "sluice.yaml"), cache["spec"].clone()]
    }

    fn site(&self, file: &str) -> Value {
        yaml(&read(self.stack.dir.join(file)))
    }
}

fn yaml(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap()
}

fn the_pods_move_as_with_init(cluster: &Cluster) {
    let flags = "--set=publishService={127.0.0.1},sharedGuardState.users={sluice-gateway} \
        --set-file=publishServiceCA=replicas/tls/cluster-ca.crt -s templates/pods.yaml";
    let objects = |text: &str| {
        let mut objects: Vec<Value> = serde_saphyr::from_multiple(text).unwrap();
        objects.sort_by_key(|object| object["kind"].to_string());
        for object in &mut objects {
            object["metadata"]["labels"].take();
        }
        objects
    };
    let of_init = objects(&read(cluster.stack.dir.join("replicas/pods.yaml")));
    assert_eq!(of_init.len(), 5);
    assert_eq!(objects(&cluster.helm("template", flags)), of_init);

    // As a release of 0.2.0 with `publishService` has it.
    let moved = json!({"data": {"sluice.yaml": "kubernetesService: {cluster: kubernetes}"}});
    let patch = [
        "patch",
        "configmap",
        "sluice-config",
        "-p",
        &moved.to_string(),
    ];
    cluster.kubectl.ok(&patch);
    let mut helm = tool("helm", &cluster.stack.dir);
    helm.env("KUBECONFIG", &cluster.kubectl.config);
    helm.args(["upgrade", "sluice"]).arg(deploy("helm/sluice"));
    super::fails_with(&mut helm, "first move it back");
}

fn the_defaults_are_those_of_init(cluster: &Cluster) {
    let [config, mut cache] = cluster.installed();
    let site = cluster.site("replicas/sluice.yaml");
    for key in ["shutdownDelay", "drainTimeout"] {
        assert_eq!(config[key], site[key], "{key}");
    }
    let mut of_init = cluster.site("single/rules/cache.yaml")["spec"].clone();
    // Only `init` can see the apiservers' authorizers.
    of_init.as_object_mut().unwrap().remove("authorization");
    // A provider's audit log must show who reads Secrets.
    let resources = of_init["resources"].as_array_mut().unwrap();
    resources.retain(|resource| resource != "secrets");
    of_init["exclude"] = json!(["secrets"]);
    let mode = cache.as_object_mut().unwrap().remove("mode");
    assert_eq!(mode.unwrap(), "enforce");
    assert_eq!(cache, of_init);
    assert_eq!(cache["automatic"], true);
}

/// The values of a key in a file, in seconds.
fn seconds(text: &str, key: &str) -> Vec<u64> {
    let lines = text.lines().map(str::trim_start);
    let values = lines.filter_map(|line| line.strip_prefix(key)?.split_whitespace().next());
    let parse = |value: &str| value.trim_end_matches('s').parse().unwrap();
    values.map(parse).collect()
}

/// Any site or example may run under any supervisor, and take a delay from the manual.
fn every_grace_period_outlasts_every_shutdown(cluster: &Cluster) {
    let chart = cluster.helm("template", "");
    let pages = fs::read_dir(repository("docs")).unwrap();
    let mut files: Vec<_> = pages.map(|page| page.unwrap().path()).collect();
    files.retain(|file| file.extension().is_some_and(|suffix| suffix == "md"));
    files.extend(yaml_files(&repository("config/examples")));
    let sites = ["single", "replicas"];
    files.extend(sites.map(|site| cluster.stack.dir.join(site).join("sluice.yaml")));
    let all = files.iter().map(read).collect::<Vec<_>>().join("\n") + &chart;
    let longest = |key| seconds(&all, key).into_iter().max().unwrap();
    let drain = longest("drainTimeout:").max(DEFAULT_DRAIN_SECONDS);
    let needed = longest("shutdownDelay:") + drain + EXIT_SECONDS;
    let grace = "terminationGracePeriodSeconds:";
    for (file, key) in [
        (chart, grace),
        (read(deploy("static-pod.yaml")), grace),
        (read(deploy("systemd/sluice.service")), "TimeoutStopSec="),
    ] {
        let allowed = seconds(&file, key)[0];
        assert!(allowed > needed, "{needed} s do not fit in:\n{file}");
    }
}

fn the_bin_comes_with_a_key_and_lasting_state(cluster: &Cluster) {
    let dir = &cluster.stack.dir;
    fs::write(dir.join("own.yaml"), "kind: RecycleBin").unwrap();
    let key = json!({"apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "with-key"}, "stringData": {"bin.key": "key"}});
    cluster.create(&key);
    let claim = "--set=stateClaim.resources.requests.storage=1Gi";
    let own_ca = format!("{claim} --set-file=inCluster.gatewayCA=single/tls/cluster-ca.crt");
    let on = Some("enforce");
    for (flags, expected) in [
        (String::new(), None),
        (claim.to_owned(), on),
        ("--set=stateVolume.hostPath.path=/state".to_owned(), on),
        (format!("{claim},observe=true"), Some("off")),
        (format!("{claim},observe={{guards}}"), on),
        (format!("{claim} --set-file=rules.own=own.yaml"), None),
        (format!("{own_ca} --set=tlsSecret=missing"), None),
        (format!("{own_ca} --set=tlsSecret=with-key"), on),
    ] {
        let flags = format!("--reuse-values --dry-run=server {flags}");
        let objects = cluster.helm("upgrade", &flags);
        let bin = objects.split_once("bin.yaml: |").map(|(_, rest)| rest);
        let mode = bin.and_then(|it| it.split_once("mode: ")?.1.lines().next());
        assert_eq!(mode, expected, "{flags}");
    }
}

fn the_commands_of_the_manual_bring_the_bin(cluster: &Cluster) {
    let dir = &cluster.stack.dir;
    let page = read(repository("docs/helm.md"));
    let script = page.split("```").find_map(|it| it.strip_prefix("sh\n"));
    let script = script.unwrap().replace("site/", "single/");
    let chart = deploy("helm/sluice").display().to_string();
    let script = script.replace("config/deploy/helm/sluice", &chart);
    let programs = [tool("helm", dir), cluster.kubectl.command(&[])];
    let folders = programs.map(|it| Path::new(it.get_program()).parent().unwrap().to_owned());
    let mut bash = Command::new("/bin/bash");
    bash.args(["-ec", &script]).current_dir(dir);
    bash.env("PATH", std::env::join_paths(folders).unwrap());
    succeeds(
        bash.env("HOME", dir)
            .env("KUBECONFIG", &cluster.kubectl.config),
    );

    let get = ["get", "-n", "kube-system", "daemonset", "sluice"];
    let mut pod = json_of(&cluster.kubectl, &get)["spec"]["template"].clone();
    pod["metadata"]["namespace"] = json!("kube-system");
    let key = dir.join("single/tls/bin.key");
    let pod = mount(cluster, pod, &[("bin.key", &key)]);
    let rules = read(pod.path("/etc/sluice/rules").join("bin.yaml"));
    assert_eq!(rules, read(dir.join("single/rules/bin.yaml")));
    let mut check = Command::new(binary());
    succeeds(check.args(["check", "--config"]).arg(pod.config()));
}

fn the_policy_is_that_of_init_and_outlasts_observing(cluster: &Cluster) {
    let kubectl = &cluster.kubectl;
    let spec = |name| json_of(kubectl, &["get", "validatingadmissionpolicy", name])["spec"].clone();
    assert_eq!(spec("sluice.kube-system-critical"), spec("sluice-critical"));

    let kind = "validatingadmissionpolicybinding";
    let actions_after = |values: &str| {
        let flags =
            format!("--reset-values --set=mode=inCluster,inCluster.admission=false{values}");
        cluster.helm("upgrade", &flags);
        let list = json_of(kubectl, &["get", kind]);
        let own = items(&list, "/items").iter();
        let own = own.filter(|it| text(it, "/metadata/name").starts_with("sluice.default-"));
        Vec::from_iter(own.map(|it| text(it, "/spec/validationActions/0"))).join(" ")
    };
    assert_eq!(actions_after(""), "Deny");
    assert_eq!(actions_after(",observe=true"), "Deny Warn");
    kubectl.ok(&["delete", kind, "sluice.default-critical"]);
    assert_eq!(actions_after(",observe=true"), "Warn");
    assert_eq!(actions_after(",admissionPolicy=false"), "");

    // Without a cluster, the version decides, and with one that lacks the kind, it does not.
    let guards = "--set-file=rules.guards=single/rules/guards.yaml";
    for (flags, has_policy) in [
        ("--kube-version=1.30.0", true),
        ("--kube-version=1.29.0", false),
        ("--kube-version=1.30.0 --set=cluster.name=other", false),
        (
            "--kube-version=1.30.0 --set=cluster.name=other --set-file=rules.cluster=single/rules/cluster.yaml",
            true,
        ),
        ("--kube-version=1.30.0 -a apps/v1/Deployment", false),
    ] {
        let objects = cluster.helm("template", &format!("{guards} {flags}"));
        assert_eq!(objects.contains("[Deny]"), has_policy, "{flags}");
    }
}

fn an_upgrade_keeps_the_defaults(cluster: &Cluster) {
    let values = "--reset-values --set=mode=inCluster,inCluster.admission=false";
    let installed = cluster.installed();
    for flags in [
        values,
        "--reuse-values",
        "--reset-then-reuse-values --set=defaultsVersion=null",
    ] {
        cluster.helm("upgrade", flags);
        assert_eq!(cluster.installed(), installed, "{flags}");
    }
}

/// Mounts the volumes, except the service account's, and compares the certificates.
#[track_caller]
fn mount(cluster: &Cluster, mut pod: Value, expected: &[(&str, &Path)]) -> MountedPod {
    let mounts = pod["spec"]["containers"][0]["volumeMounts"].as_array_mut();
    mounts.unwrap().retain(|mount| mount["name"] != "account");
    let pod = MountedPod::new(&cluster.kubectl, pod, &cluster.stack.dir.join("pod"));
    for (name, source) in expected {
        let mounted = read(pod.path("/etc/sluice/tls").join(name));
        assert_eq!(mounted, read(source), "{name}");
    }
    pod
}

fn secrets_of_cert_manager_are_mounted(cluster: &Cluster) {
    let authority = &cluster.stack.pki.authority;
    let ca = authority.ca.as_path();
    let [server, admin, gateway] = ["for-server", "for-admin", "for-gateway"].map(|name| {
        let leaf = authority.issue(name, &[], &[]);
        let data =
            json!({"tls.crt": read(&leaf.cert), "tls.key": read(&leaf.key), "ca.crt": read(ca)});
        cluster.create(
            &json!({"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls",
            "metadata": {"name": name}, "stringData": data}),
        );
        leaf
    });
    let listeners = [
        ("server.crt", server.cert.as_path()),
        ("server.key", &server.key),
        ("admin-server.crt", &admin.cert),
        ("admin-server.key", &admin.key),
        ("admin-ca.crt", ca),
    ];
    let mut secrets = json!({"server": "for-server", "admin": "for-admin"});
    let values = json!({"mode": "inCluster", "certificateSecrets": secrets,
        "inCluster": {"admission": false, "gatewayCA": read(ca)}});
    let [pod, _] = cluster.upgrade("deployment", &values);
    mount(cluster, pod, &[&listeners[..], &[("ca.crt", ca)]].concat());

    let files = cluster.stack.dir.join("single/tls");
    let files = format!("--from-file={}", files.display());
    cluster
        .kubectl
        .ok(&["create", "secret", "generic", "site", &files]);
    secrets["gateway"] = json!("for-gateway");
    let values = json!({"tlsSecret": "site", "certificateSecrets": secrets});
    let [pod, check] = cluster.upgrade("daemonset", &values);
    assert_eq!(pod["spec"]["volumes"][2], check["spec"]["volumes"][2]);
    let expected = [&listeners[..], &[("gateway.crt", &gateway.cert)]].concat();
    let config = mount(cluster, pod, &expected).config();
    let mut check = Command::new(binary());
    succeeds(check.args(["check", "--config"]).arg(config));
}

fn the_pod_takes_the_usual_values(cluster: &Cluster) {
    let digest = format!("sha256:{}", "0".repeat(64));
    let zone = |name| json!({"key": "zone", "operator": "In", "values": [name]});
    let terms = ["a", "b"].map(|name| json!({"matchExpressions": [zone(name)]}));
    let apart = json!({"topologyKey": "rack", "labelSelector": {"matchLabels": {"app": "db"}}});
    let values = json!({
        "tlsSecret": "site",
        "hostNetwork": false,
        "cluster": {"endpoints": ["https://127.0.0.1:1"]},
        "stateVolume": {"hostPath": {"path": "/state"}},
        "image": {"digest": digest},
        "podLabels": {"team": "1", "enabled": "true"},
        "affinity": {
            "nodeAffinity": {REQUIRED: {"nodeSelectorTerms": terms}},
            "podAntiAffinity": {REQUIRED: [apart]},
        },
        "topologySpreadConstraints":
            [{"maxSkew": 2, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}],
        "extraVolumes": [
            {"name": "extra", "configMap": {"name": "extra"}},
            {"name": "logs", "persistentVolumeClaim": {"claimName": "logs"}},
        ],
        "extraVolumeMounts":
            [{"name": "extra", "mountPath": "/extra"}, {"name": "logs", "mountPath": "/logs"}],
    });
    let [pod, check] = cluster.upgrade("deployment", &values);
    let role = json!({"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"});
    let narrowed = ["a", "b"].map(|name| json!({"matchExpressions": [zone(name), role]}));
    for pod in [&pod, &check] {
        let spec = &pod["spec"];
        let labels = &pod["metadata"]["labels"];
        assert!(labels["team"] == "1" && labels["enabled"] == "true");
        assert_eq!(spec["containers"][0]["image"], format!("sluice@{digest}"));
        let required = &spec["affinity"]["nodeAffinity"][REQUIRED];
        assert_eq!(required["nodeSelectorTerms"], json!(narrowed));
        let mounts = items(spec, "/containers/0/volumeMounts");
        assert_eq!(mounts.last().unwrap()["mountPath"], "/logs");
    }
    let has_claim = |pod: &Value| pod.to_string().contains("claimName");
    assert!(has_claim(&pod) && !has_claim(&check));
    assert!(check["spec"]["affinity"]["podAntiAffinity"].is_null());
    let anti_affinity = &pod["spec"]["affinity"]["podAntiAffinity"][REQUIRED];
    assert_eq!(anti_affinity[0], apart);
    assert_eq!(anti_affinity[1]["topologyKey"], "kubernetes.io/hostname");
    let spread = items(&pod, "/spec/topologySpreadConstraints");
    assert!(spread.len() == 1 && spread[0]["maxSkew"] == 2, "{spread:?}");
    let selector = &anti_affinity[1]["labelSelector"];
    assert_eq!(&spread[0]["labelSelector"], selector);
    let pod = mount(cluster, pod, &[]);
    assert_eq!(read(pod.path("/extra/ca.crt")), "text");
}
