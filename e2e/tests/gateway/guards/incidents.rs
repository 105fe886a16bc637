//! Replays three incidents with a real controller manager and kwok, inline and by webhook.

use futures_util::future::join_all;
use sluice_e2e::component::KWOK_ENV;
use sluice_e2e::process::Process;

use super::*;

const PODS: &str = "/api/v1/namespaces/default/pods";

const MORE_GUARDS: &str = r#"
apiVersion: sluice.io/v1alpha1
kind: Guards
metadata: {name: more}
spec:
  cluster: main
  guards:
  - {name: budgets, match: {names: ["quorum-*"]}, disruptionBudget: {}}
  - name: silent-nodes
    match:
      users: ["system:serviceaccount:kube-system:node-controller"]
      labels: [sluice.io/critical=true]
    deletionLimit: {resources: [pods], max: 3, per: 30m}
"#;

#[tokio::test(flavor = "multi_thread")]
async fn incidents_stay_within_their_bounds_inline() {
    replay(Entrance::Inline).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn incidents_stay_within_their_bounds_by_webhook() {
    replay(Entrance::Webhook).await;
}

async fn replay(entrance: Entrance) {
    let rig = Rig::start(entrance, &["kube-controller-manager", "kwok"], MORE_GUARDS).await;
    // Before the controller manager starts, which looks for new resources only every 30 s.
    create_pools(&rig, &["main"]);
    let uid = rig.ok("kubectl get pool main -o jsonpath={.metadata.uid}");
    let owners =
        json!([{"apiVersion": "example.com/v1", "kind": "Pool", "name": "main", "uid": uid}]);
    let mut nodes = vec![node("steady", "steady", &json!([]))];
    nodes.extend((0..30).map(|n| node(&format!("pool-{n}"), "steady", &owners)));
    nodes.extend((0..6).map(|n| node(&format!("far-{n}"), "far", &json!([]))));
    rig.create(&nodes);
    let _steady = kwok(&rig, "steady");
    let mut far = kwok(&rig, "far");
    let pods = (0..6).map(|n| {
        pod(
            &format!("shard-{n}"),
            &labels("shard", true),
            &format!("far-{n}"),
        )
    });
    rig.create(&pods.collect::<Vec<_>>());
    rig.until_count(&pods_of("shard"), 6, is_running).await;
    let _manager = controller_manager(&rig);

    // The node controller needs some seconds to notice, in which the other incidents run.
    far.kill();
    kubelets_delete_running_pods(&rig).await;
    concurrent_deletions_keep_a_budget(&rig).await;
    harmless::a_rollback_restores_no_confirmation(&rig).await;
    allowed_deletions_cascade(&rig).await;
    harmless::an_unprotected_owner_leaves_a_protected_dependent(&rig).await;
    many_nodes_are_silent(&rig).await;
    a_crd_is_deleted(&rig).await;
}

fn pods_of(app: &str) -> String {
    format!("{PODS}?labelSelector=app%3D{app}")
}

fn is_running(pod: &Value) -> bool {
    at(pod, "/status/phase") == "Running" && is_alive(pod)
}

fn kubeconfig(rig: &Rig, user: &str, groups: &[&str]) -> String {
    let leaf = rig.stack.pki.authority.issue(user, groups, &[]);
    let (port, ca) = rig.server();
    let who = Credential::Certificate(&leaf);
    let kubectl = Kubectl::new(
        &rig.parts,
        rig.dir.path(),
        &user.replace(':', "-"),
        port,
        ca,
        &who,
    );
    format!("--kubeconfig={}", kubectl.config.display())
}

/// Plays the kubelets of one group of nodes.
fn kwok(rig: &Rig, group: &str) -> Process {
    let name = format!("kwok-{group}");
    let mut command = Command::new(rig.parts.path("kwok"));
    command.env_clear().env("HOME", rig.dir.path()).args([
        &kubeconfig(rig, &name, &["system:masters"]),
        concat!(
            "--config=",
            env!("CARGO_MANIFEST_DIR"),
            "/parts/stages.yaml"
        ),
        &format!("--manage-nodes-with-label-selector=group={group}"),
        "--node-lease-duration-seconds=12",
        "--node-ip=127.0.0.1",
    ]);
    Process::start(&name, rig.dir.path(), command.envs(KWOK_ENV))
}

fn controller_manager(rig: &Rig) -> Process {
    let pki = &rig.stack.pki;
    let mut command = Command::new(rig.parts.path("kube-controller-manager"));
    command.env_clear().args([
        &kubeconfig(rig, "system:kube-controller-manager", &[]),
        &format!("--service-account-private-key-file={}", pki.service_accounts.key.display()),
        "--use-service-account-credentials=true",
        "--controllers=garbagecollector,namespace,deployment,replicaset,disruption,nodelifecycle,taint-eviction-controller",
        "--node-monitor-grace-period=20s",
        "--node-monitor-period=1s",
        "--node-eviction-rate=100",
        "--kube-api-qps=200",
        "--leader-elect=false",
        "--secure-port=0",
    ]);
    Process::start("controller-manager", rig.dir.path(), &mut command)
}

async fn kubelets_delete_running_pods(rig: &Rig) {
    rig.ok(
        "kubectl create clusterrolebinding kubelets --clusterrole=system:node --group=system:nodes",
    );
    let mut pods: Vec<_> = (0..5)
        .map(|n| pod(&format!("db-{n}"), &labels("db", true), "steady"))
        .collect();
    pods.push(pod("plain", &labels("plain", false), "steady"));
    // No kubelet finishes the deletion of this one.
    pods.push(pod("leaving", &labels("leaving", true), "absent"));
    rig.create(&pods);
    rig.until_count(&pods_of("db"), 5, is_running).await;
    let kubelet = rig.client(&rig.stack.pki.authority.issue(
        "system:node:steady",
        &["system:nodes"],
        &[],
    ));
    let delete = async |name: &str| {
        let path = format!("{PODS}/{name}");
        kubelet
            .once("DELETE", &path, r#"{"gracePeriodSeconds": 0}"#)
            .await
            .unwrap()
    };
    for n in 0..5 {
        let response = delete(&format!("db-{n}")).await;
        assert_eq!(response.status, 403);
        let message = at(&response.json(), "/message").to_string();
        assert!(
            message.contains(&format!("kubectl delete pods db-{n} -n default")),
            "{message}"
        );
    }
    rig.denied(
        &format!("kubectl delete --raw '{}'", pods_of("db")),
        "default/pods",
    );
    assert_eq!(rig.count(&pods_of("db"), is_running).await, 5);

    assert_eq!(delete("plain").await.status, 200);
    rig.ok("kubectl delete pods leaving db-0 -n default --wait=false");
    assert_eq!(delete("leaving").await.status, 200);
    assert_eq!(rig.count(&pods_of("leaving"), |_| true).await, 0);
    rig.until_count(&pods_of("db"), 4, |_| true).await;
}

async fn concurrent_deletions_keep_a_budget(rig: &Rig) {
    let names: Vec<String> = (0..8).map(|n| format!("quorum-{n}")).collect();
    rig.create(
        &names
            .iter()
            .map(|it| pod(it, &labels("quorum", true), "steady"))
            .collect::<Vec<_>>(),
    );
    rig.ok("kubectl create poddisruptionbudget quorum --selector=app=quorum --min-available=5");
    rig.ok("kubectl wait --timeout=120s pdb/quorum --for=jsonpath={.status.disruptionsAllowed}=3");
    let admin = rig.admin();
    let first = format!("{PODS}/quorum-0?dryRun=All");
    eventually("the guard to see the budget", LIMIT, || async {
        let status = admin.once("DELETE", &first, "").await.unwrap().status;
        status.is_success().then_some(()).ok_or(status.to_string())
    })
    .await;
    let paths: Vec<String> = names.iter().map(|it| format!("{PODS}/{it}")).collect();
    let responses = join_all(paths.iter().map(|it| admin.once("DELETE", it, ""))).await;
    let codes: Vec<u16> = responses
        .into_iter()
        .map(|it| it.unwrap().status.as_u16())
        .collect();
    let count = |code| codes.iter().filter(|seen| **seen == code).count();
    assert!(
        (1..=3).contains(&count(200)) && count(200) + count(403) == 8,
        "{codes:?}"
    );
    // A race can deny too many, but the whole budget is available one at a time.
    for path in &paths {
        admin.once("DELETE", path, "").await.unwrap();
    }
    assert_eq!(rig.count(&pods_of("quorum"), is_alive).await, 5);
}

async fn allowed_deletions_cascade(rig: &Rig) {
    rig.ok("kubectl create namespace shop");
    let mut held = pod("held", &labels("held", true), "steady");
    held.get_mut("metadata")
        .unwrap()
        .as_object_mut()
        .unwrap()
        .insert("namespace".into(), json!("shop"));
    rig.create(&[
        workload("Deployment", "web", true),
        workload("Deployment", "batch", false),
        held,
    ]);
    rig.deliberately(
        "kubectl delete namespace shop --wait=false",
        "default/roots",
    );

    // Its ReplicaSet inherits the label, and still has three replicas when the collector comes.
    rig.until_count(&pods_of("batch"), 3, is_running).await;
    rig.ok("kubectl delete deployment batch");
    rig.until_count(&pods_of("batch"), 0, |_| true).await;

    rig.until_count(&pods_of("web"), 3, is_running).await;
    rig.deliberately(
        "kubectl scale deployment web --replicas=1",
        "default/replicas",
    );
    rig.until_count(&pods_of("web"), 1, |_| true).await;
    rig.deliberately("kubectl delete deployment web", "default/workloads");
    rig.until_count("/apis/apps/v1/replicasets", 0, |_| true)
        .await;
    rig.until_count(
        "/api/v1/namespaces?fieldSelector=metadata.name%3Dshop",
        0,
        |_| true,
    )
    .await;
}

async fn many_nodes_are_silent(rig: &Rig) {
    // The taint controller tries each of the other three pods five times.
    rig.until_denied("more/silent-nodes", 15).await;
    rig.until_count(&pods_of("shard"), 3, is_alive).await;
    assert!(
        rig.ok("sluice guard list")
            .contains("by system:serviceaccount:kube-system:node-controller")
    );
    let reset =
        rig.ok("sluice guard reset main more/silent-nodes --reason 'the nodes are powered off'");
    let pods = reset
        .trim()
        .rsplit_once(": ")
        .unwrap()
        .1
        .replace("default/", "")
        .replace(',', "");
    assert_eq!(pods.split(' ').count(), 3, "{reset}");
    rig.ok(&format!("kubectl delete pods {pods} --wait=false"));
    rig.until_count(&pods_of("shard"), 0, is_alive).await;
}

async fn a_crd_is_deleted(rig: &Rig) {
    let remaining = async || rig.count("/api/v1/nodes", is_alive).await;
    rig.denied("kubectl delete crd pools.example.com", "default/roots");
    rig.denied(
        "kubectl label crd pools.example.com sluice.io/critical-",
        "default/roots",
    );
    assert_eq!(remaining().await, 37);

    rig.deliberately("kubectl delete crd pools.example.com", "default/roots");
    rig.until_denied("default/nodes", 25).await;
    rig.until_count("/api/v1/nodes", 32, is_alive).await;
    assert!(at(&rig.status("default/nodes").await, "/latch").is_object());
    assert_eq!(
        rig.stack
            .gateway
            .metric(r#"sluice_guard_latched{cluster="main",guard="default/nodes""#)
            .await,
        1.0
    );
    rig.deliberately("kubectl delete node far-0", "default/nodes");
    assert_eq!(remaining().await, 31);

    rig.ok("sluice guard reset main default/nodes");
    rig.until_count("/api/v1/nodes", 26, is_alive).await;
    rig.denied("kubectl delete node far-1", "default/nodes");
    assert_eq!(remaining().await, 26);
}
