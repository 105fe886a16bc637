//! Kills of the store and of a leader. Watches continue without a gap or a relist, leases do not
//! expire, and a standby controller manager takes over.

use std::time::Instant;

use sluice_e2e::component::{self, ELECTIONS, holder};
use sluice_e2e::parts::Parts;
use sluice_e2e::plane::ControlPlane;
use sluice_e2e::process::eventually;
use sluice_e2e::scale;
use sluice_e2e::workload::{informer, wait_for_informer, written};

use super::LIMIT;
use super::work::running;

/// Writes per informer client.
pub(crate) const WRITES: usize = 900;
const KILLS: usize = 2;

/// [`component::leaders`], read from the first apiserver.
pub(crate) async fn leaders(plane: &ControlPlane) -> Vec<(String, u64)> {
    component::leaders(&plane.apiservers[0].direct).await
}

/// Informers with and without streamed lists see every change across the kills. The apiservers'
/// watch caches resume, and no leader changes.
pub(crate) async fn informers_survive_store_kills(parts: &Parts, plane: &mut ControlPlane) {
    let before = (leaders(plane).await, cache_initializations(plane).await);
    let (writes, between_kills) = scale((500, 100), (WRITES, 300));
    let mut clients = Vec::new();
    for (n, streams) in ["true", "false"].into_iter().enumerate() {
        let space = format!("informed-{n}");
        plane.kubectl[n].ok(&["create", "namespace", &space]);
        let config = &plane.kubectl[n].config;
        clients.push(informer(parts, &plane.dir, config, &space, streams, writes));
    }
    for kill in 1..=KILLS {
        for client in &clients {
            written(client, kill * between_kills).await;
        }
        let started = Instant::now();
        plane.kill_store().await;
        let down = started.elapsed();
        println!("the store accepted connections {down:?} after the kill");
    }
    for client in &mut clients {
        println!("informers: {:?}", wait_for_informer(client));
    }
    let replicas = ["scale", "deployment/web", "--replicas=5"];
    plane.kubectl[0].ok(&replicas);
    running(plane, "web:2", 5).await;
    assert_eq!(before.0, leaders(plane).await, "leaders");
    assert_caches_resumed(plane, &before.1).await;
    assert_eq!(
        plane.ended(),
        Vec::<String>::new(),
        "components that exited"
    );
}

/// How often each apiserver initialized its watch caches. A resumed watch does not add to this.
pub(crate) async fn cache_initializations(plane: &ControlPlane) -> Vec<f64> {
    let mut all = Vec::new();
    for apiserver in &plane.apiservers {
        for resource in ["pods", "configmaps", "leases", "gadgets"] {
            let needle = format!("resource=\"{resource}\"");
            let metric = "apiserver_watch_cache_initializations_total";
            all.push(apiserver.counter(metric, &[&needle]).await);
        }
    }
    all
}

/// The apiserver's log message when a watch cannot resume because its revision was compacted.
const OVERTAKEN: &str = "watch chan error: etcdserver: mvcc: required revision has been compacted";

/// Asserts that no watch cache was reinitialized, unless compaction overtook its watch.
///
/// The watch of an idle resource advances only through progress notifications, every 5 s, and here
/// the apiservers compact revisions that are 8 s old. On a starved machine an apiserver can take
/// longer than the difference to reconnect, and must then relist. etcd 3.7.3 behaves the same with
/// these intervals, if an apiserver (1.35.4) is paused for 9 s during the kill. With the default
/// interval of five minutes (`long.rs`) this does not happen.
async fn assert_caches_resumed(plane: &ControlPlane, before: &[f64]) {
    let after = cache_initializations(plane).await;
    let kinds = before.len() / plane.apiservers.len();
    let times = before.chunks(kinds).zip(after.chunks(kinds));
    for (apiserver, (before, after)) in plane.apiservers.iter().zip(times) {
        let log = std::fs::read_to_string(apiserver.log()).unwrap();
        let overtaken = log.matches(OVERTAKEN).count();
        println!("caches filled {after:?} times, {overtaken} watches overtaken by compaction");
        assert!(
            before == after || overtaken > 0,
            "caches filled {before:?}, then {after:?} times, and no watch was overtaken"
        );
    }
}

/// The second controller manager acquires the lease and reconciles.
pub(crate) async fn another_manager_leads_when_the_first_is_killed(plane: &mut ControlPlane) {
    let lease = ELECTIONS[0];
    let direct = plane.apiservers[0].direct.clone();
    let (first, changes) = holder(&direct, lease).await.unwrap();
    plane.managers[0].kill();
    let started = Instant::now();
    eventually("another leader", LIMIT, || async {
        let (now, times) = holder(&direct, lease).await?;
        (now != first && times == changes + 1)
            .then_some(())
            .ok_or(format!("{now} leads"))
    })
    .await;
    println!("another leader {:?} after the kill", started.elapsed());
    plane.kubectl[1].ok(&["scale", "deployment/web", "--replicas=8"]);
    running(plane, "web:2", 8).await;
    plane.managers[0].start();
}
