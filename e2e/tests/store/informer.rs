//! client-go informers against a server that is killed repeatedly. Afterwards, each informer's
//! cache equals a fresh list, with and without streamed lists.
//!
//! `clients/informer` has the informers, the writers and the comparison. These tests do the kills.

use std::time::{Duration, Instant};

use serde_json::json;
use sluice_e2e::dev::Dev;
use sluice_e2e::etcd::Etcd;
use sluice_e2e::kubectl::Credential;
use sluice_e2e::lines::Lines;
use sluice_e2e::parts::Parts;
use sluice_e2e::process::eventually;
use sluice_e2e::scale;
use sluice_e2e::stack::{Stack, StackOptions, Store};
use sluice_e2e::workload::{define_gadgets, informer, make, wait_for_informer, written};

/// The timeout of every wait.
const LIMIT: Duration = Duration::from_secs(60);
const KILLS: usize = 3;

#[tokio::test(flavor = "multi_thread")]
async fn informers_match_a_fresh_list_after_kills() {
    let parts = Parts::require(&["informer"]);
    let home = tempfile::tempdir().unwrap();
    let mut dev = Dev::new(home.path());
    dev.start().await;
    define_gadgets(&dev.client()).await;
    // Per client.
    let (writes, between_kills) = scale((1400, 300), (3000, 700));
    let modes = [("streamed", "true"), ("listed", "false")];
    let mut clients = Vec::new();
    for (namespace, streams) in modes {
        let object = json!({"metadata": {"name": namespace}});
        make(&dev.client(), "/api/v1/namespaces", &object).await;
        let config = dev.dir.join("kubeconfig");
        clients.push(informer(
            &parts,
            home.path(),
            &config,
            namespace,
            streams,
            writes,
        ));
    }
    for kill in 1..=KILLS {
        for client in &clients {
            written(client, kill * between_kills).await;
        }
        dev.end(rustix::process::Signal::KILL, LIMIT);
        dev.start().await;
    }
    for (client, (namespace, _)) in clients.iter_mut().zip(modes) {
        let started = Instant::now();
        let requests = wait_for_informer(client);
        println!(
            "{namespace}, {:?} after the last kill: {requests:?}",
            started.elapsed()
        );
        assert_eq!(
            requests.streamed > 0,
            namespace == "streamed",
            "{namespace}"
        );
        assert!(requests.failures > 0, "no kill interrupted the client");
    }
}

/// After a drain, informers resume without a relist. After a kill they also sync, but may relist:
/// client-go did so after about one in thirty kills.
#[tokio::test(flavor = "multi_thread")]
async fn informers_do_not_relist_after_a_drain() {
    const INFORMERS: u64 = 3;
    let parts = Parts::require(&["informer", "kube-apiserver", "kubectl", "etcd"]);
    let home = tempfile::tempdir().unwrap();
    let etcd = Etcd::start(&parts, home.path()).await;
    let options = StackOptions {
        store: Store::Etcd(etcd.url.clone()),
        apiservers: 1,
        ..StackOptions::default()
    };
    let mut stack = Stack::new(&parts, home.path(), &options);
    stack.start().await;
    let admin = stack.admin();
    define_gadgets(&admin).await;
    // Wait for the apiserver's watch cache, because a failed first list would count as a relist.
    eventually("gadgets to be watched", LIMIT, || async {
        let opened = Lines::open(&admin, "/apis/example.com/v1/gadgets?watch=1").await;
        opened.map(drop).map_err(|e| e.to_string())
    })
    .await;
    let config = stack
        .kubectl(&parts, "admin", &Credential::Certificate(&stack.pki.admin))
        .config;
    for (namespace, is_killed) in [("drained", false), ("killed", true)] {
        make(
            &admin,
            "/api/v1/namespaces",
            &json!({"metadata": {"name": namespace}}),
        )
        .await;
        // The writes must outlast a drain, which takes seconds.
        let writes = if is_killed { scale(600, 3000) } else { 3000 };
        let mut client = informer(&parts, home.path(), &config, namespace, "true", writes);
        written(&client, 100).await;
        if !is_killed {
            stack.stop_gateway(LIMIT);
        }
        stack.kill_and_restart_gateway();
        stack.gateway.ready().await;
        let requests = wait_for_informer(&mut client);
        let relists = requests.lists + requests.streamed - INFORMERS;
        assert!(
            requests.watches + relists >= INFORMERS,
            "{namespace}: no watch was interrupted: {requests:?}"
        );
        assert!(is_killed || relists == 0, "{namespace}: {requests:?}");
    }
}
