//! The workload: rounds of ordinary changes, with an apiserver killed in each.

use std::time::{Duration, Instant};

use sluice_e2e::client::Client;
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::scale;
use sluice_e2e::workload::{
    define_gadgets, informer, nodes_become_ready, running, wait_for_informer, written,
};

use super::audit;
use super::cluster::{Cluster, LIMIT};
use super::kubelets::Kubelets;
use super::stability::StabilityMonitor;

/// Resources that each informer client watches.
const INFORMERS: u64 = 3;
/// Two of those resources.
const CONFIGMAPS: &str = "/api/v1/namespaces/default/configmaps";
const GADGETS: &str = "/apis/example.com/v1/namespaces/default/gadgets";
/// The minimum length of a round, in which every lease is renewed.
const ROUND_MIN: Duration = Duration::from_secs(20);

/// Runs the workload, with one round for each of `victims`. Returns the number of relists.
pub(crate) async fn all(cluster: &mut Cluster<'_>, victims: &[usize]) -> u64 {
    let (nodes, pods) = scale((10, 40), (50, 200));
    let started = Instant::now();
    nodes_become_ready(&cluster.front, &cluster.kubectl, nodes).await;
    println!("{:>6.1?}  {nodes} nodes are ready", started.elapsed());
    let stability = StabilityMonitor::watch(cluster, nodes).await;
    let _kubelets = Kubelets::retry_stuck_pods(&cluster.front);
    let audit_offset = audit::now(cluster);
    let replicas = format!("--replicas={pods}");
    let create = ["create", "deployment", "web", "--image=web:1", &replicas];
    cluster.kubectl.ok(&create);
    running(&cluster.front, "web:1", pods).await;
    println!("{:>6.1?}  {pods} pods run", started.elapsed());
    audit::since(cluster, audit_offset).assert_even_spread(cluster.stack.apiservers.len());
    define_gadgets(&cluster.front).await;
    let mut lists = 0;
    for (n, victim) in victims.iter().enumerate() {
        let round = Instant::now();
        lists += update_while_killed(cluster, n, *victim, pods).await;
        println!("{:>6.1?}  update {n} is complete", started.elapsed());
        tokio::time::sleep(ROUND_MIN.saturating_sub(round.elapsed())).await;
    }
    stability.check(cluster).await;
    audit::since(cluster, 0).assert_expected_users();
    println!("{:>6.1?}  in all, {lists} relists", started.elapsed());
    lists
}

/// Kills and restarts an apiserver during a rolling update, while informers and writers run in two
/// namespaces, which are then deleted. Returns the number of relists.
async fn update_while_killed(
    cluster: &mut Cluster<'_>,
    n: usize,
    victim: usize,
    pods: usize,
) -> u64 {
    // Per informer client.
    let (writes, writes_before_kill) = scale((500, 100), (900, 300));
    gadgets_are_cached(cluster).await;
    caches_are_current(cluster).await;
    let namespaces = [format!("streamed-{n}"), format!("listed-{n}")];
    let mut clients: Vec<Process> = Vec::new();
    for (namespace, streams) in namespaces.iter().zip(["true", "false"]) {
        cluster.kubectl.ok(&["create", "namespace", namespace]);
        let dir = &cluster.stack.dir;
        let config = &cluster.kubectl.config;
        clients.push(informer(
            cluster.parts,
            dir,
            config,
            namespace,
            streams,
            writes,
        ));
    }
    let image = format!("web:{}", n + 2);
    let set = format!("web={image}");
    cluster
        .kubectl
        .ok(&["set", "image", "deployment/web", &set]);
    for client in &clients {
        written(client, writes_before_kill).await;
    }
    cluster.kill(victim).await;
    let mut lists = 0;
    for client in &mut clients {
        let requests = wait_for_informer(client);
        println!("informers: {requests:?}");
        lists += requests.lists + requests.streamed - INFORMERS;
    }
    running(&cluster.front, &image, pods).await;
    let [first, second] = &namespaces;
    let delete = ["delete", "namespace", first, second, "--timeout=120s"];
    cluster.kubectl.ok(&delete);
    lists
}

/// An apiserver creates a custom resource's watch cache on first use, and returns 429 until it is
/// ready. Wait for that here, so that the retries do not count as relists.
async fn gadgets_are_cached(cluster: &Cluster<'_>) {
    let path = &format!("{GADGETS}?resourceVersion=0");
    let filled = "apiserver_watch_cache_initializations_total";
    for apiserver in &cluster.stack.apiservers {
        eventually("the custom kind to be cached", LIMIT, || async {
            let response = apiserver.direct.once("GET", path, "").await;
            let status = response.map_err(|e| e.to_string())?.status;
            let times = apiserver.counter(filled, &["resource=\"gadgets\""]).await;
            (status == 200 && times > 0.0)
                .then_some(())
                .ok_or(format!("{status}, filled {times} times"))
        })
        .await;
    }
}

/// An idle resource's cache stays at its last event, and a cache created later has no history that
/// old. A client that lists from the first and watches the second would relist even without a kill.
/// A consistent list advances a cache to the current revision, which prevents that.
async fn caches_are_current(cluster: &Cluster<'_>) {
    for apiserver in &cluster.stack.apiservers {
        for path in [CONFIGMAPS, GADGETS] {
            let present = version(&apiserver.direct, path).await;
            let cached = format!("{path}?resourceVersion=0");
            eventually("a cache to catch up", LIMIT, || async {
                let at = version(&apiserver.direct, &cached).await;
                (at >= present)
                    .then_some(())
                    .ok_or(format!("{path} at {at} of {present}"))
            })
            .await;
        }
    }
}

/// The resource version of a list.
async fn version(client: &Client, path: &str) -> u64 {
    let list = client.once("GET", path, "").await.unwrap().json();
    let version = list["metadata"]["resourceVersion"].as_str();
    version.and_then(|it| it.parse().ok()).unwrap()
}
