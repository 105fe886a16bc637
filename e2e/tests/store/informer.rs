//! client-go's own informers over a server that is killed under them: after any number of kill -9
//! and restarts each informer's store is what a fresh list says, with streamed lists and without.
//!
//! The informers, their writers and the comparison are `clients/informer`; this suite kills.

use std::time::{Duration, Instant};

use serde_json::json;
use sluice_e2e::dev::Dev;
use sluice_e2e::etcd::Etcd;
use sluice_e2e::kubectl::Credential;
use sluice_e2e::lines::Lines;
use sluice_e2e::parts::Parts;
use sluice_e2e::process::eventually;
use sluice_e2e::stack::{Stack, StackOptions, Store};
use sluice_e2e::workload::{define_gadgets, ended_well, informer, make, written};

/// How long anything that is waited for may take.
const LIMIT: Duration = Duration::from_secs(60);
/// Writes of each client, and how many of them between two kills.
const WRITES: usize = 3000;
const BETWEEN_KILLS: usize = 700;
const KILLS: usize = 3;

#[tokio::test(flavor = "multi_thread")]
async fn informers_live_through_kills_and_hold_what_a_fresh_list_says() {
    let parts = Parts::require(&["informer"]);
    let home = tempfile::tempdir().unwrap();
    let mut dev = Dev::new(home.path());
    dev.start().await;
    define_gadgets(&dev.client()).await;
    let modes = [("streamed", "true"), ("listed", "false")];
    let mut clients = Vec::new();
    for (space, streams) in modes {
        let object = json!({"metadata": {"name": space}});
        make(&dev.client(), "/api/v1/namespaces", &object).await;
        let config = dev.dir.join("kubeconfig");
        clients.push(informer(
            &parts,
            home.path(),
            &config,
            space,
            streams,
            WRITES,
        ));
    }
    for kill in 1..=KILLS {
        for client in &clients {
            written(client, kill * BETWEEN_KILLS).await;
        }
        dev.end(rustix::process::Signal::KILL, LIMIT);
        dev.start().await;
    }
    for (client, (space, _)) in clients.iter_mut().zip(modes) {
        let started = Instant::now();
        let asked = ended_well(client);
        println!(
            "{space}, {:?} after the last kill: {asked:?}",
            started.elapsed()
        );
        assert_eq!(asked.streamed > 0, space == "streamed", "{space}");
        assert!(asked.failures > 0, "no kill was felt");
    }
}

/// After a drain informers go on from where they were. After a kill they come into step, too, but what
/// client-go makes of a torn connection is its own affair: once in some thirty kills it listed again.
#[tokio::test(flavor = "multi_thread")]
async fn fault_19_informers_do_not_list_again_after_a_drain() {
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
    // From its cache: a first list that failed would count as a second.
    eventually("gadgets to be watched", LIMIT, || async {
        let opened = Lines::open(&admin, "/apis/example.com/v1/gadgets?watch=1").await;
        opened.map(drop).map_err(|e| e.to_string())
    })
    .await;
    let config = stack
        .kubectl(&parts, "admin", &Credential::Certificate(&stack.pki.admin))
        .config;
    for (space, is_killed) in [("drained", false), ("killed", true)] {
        make(
            &admin,
            "/api/v1/namespaces",
            &json!({"metadata": {"name": space}}),
        )
        .await;
        let mut client = informer(&parts, home.path(), &config, space, "true", WRITES);
        written(&client, 100).await;
        if !is_killed {
            stack.stop_gateway(LIMIT);
        }
        stack.kill_and_restart_gateway();
        stack.gateway.ready().await;
        let asked = ended_well(&mut client);
        let again = asked.lists + asked.streamed - INFORMERS;
        assert!(
            asked.watches + again >= INFORMERS,
            "{space}: not felt: {asked:?}"
        );
        assert!(is_killed || again == 0, "{space}: {asked:?}");
    }
}
