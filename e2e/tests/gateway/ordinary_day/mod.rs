//! An ordinary day of a cluster whose workloads are all protected. The guards, breakers and overload
//! policy that `sluice init` sets up must not change how anything ends.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

mod alarms;
pub(crate) mod cluster;
mod objects;
mod scenarios;
mod without_gateway;

use std::panic::AssertUnwindSafe;
use std::time::Instant;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, join_all};

use self::alarms::Alarms;
use self::cluster::{Cluster, DYING, Front};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs helm"]
async fn an_ordinary_day_ends_as_without_the_gateway() {
    let mut cluster = Cluster::start(Front::Gateway).await;
    ordinary_day(&mut cluster).await;
    assert_eq!(cluster.metrics("sluice_etcd_size_bytes").await.len(), 1);
    let held = cluster.metrics("sluice_etcd_held_clients").await;
    assert!(held.iter().all(|series| series.ends_with(" 0")), "{held:?}");
    let admin = cluster.admin_api().unwrap();
    crate::controllers::assert_all_in_system_lane(&admin, &cluster.kubectl).await;
    without_gateway::the_label_still_protects(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a second whole day; run by make test-long"]
async fn sixteen_workers_serve_an_ordinary_day() {
    let mut cluster = Cluster::start(Front::Gateway).await;
    cluster.gateway().set_cores(64);
    cluster.restart_gateway().await;
    ordinary_day(&mut cluster).await;
    assert_eq!(cluster.gateway().threads("sluice-lane"), 16);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the control run, which checks the expectations; run it after changing a scenario"]
async fn control_run_without_the_gateway() {
    ordinary_day(&mut Cluster::start(Front::Nothing).await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a second whole day; run it with `make test-observe`"]
async fn an_observing_gateway_responds_to_nothing_itself() {
    let mut cluster = Cluster::start(Front::ObservingGateway).await;
    ordinary_day(&mut cluster).await;

    // A response with `x-sluice-origin` is either from the cache or a refusal.
    let is_counted = |series: &&String| !series.ends_with(" 0");
    let reads = cluster.metrics("sluice_cache_requests_total").await;
    println!("{}", reads.join("\n"));
    let has = |result: &str| {
        let label = format!("result=\"{result}\"");
        reads
            .iter()
            .filter(is_counted)
            .any(|it| it.contains(&label))
    };
    assert!(has("would_hit") && !has("hit") && !has("stale"));
    let audit = std::fs::read_to_string(cluster.dir.path().join("site/state/audit.log")).unwrap();
    assert!(audit.contains("would_hit"));
    for mark in ["sluice.io/refused-by", "sluice.io/queue-seconds"] {
        assert_eq!(audit.lines().find(|it| it.contains(mark)), None);
    }
    let compared = cluster.metrics("sluice_cache_comparisons_total").await;
    println!("{}", compared.join("\n"));
    assert_eq!(compared.iter().filter(is_counted).count(), 2);
    let differences = cluster.metrics("sluice_cache_differences_total").await;
    assert_eq!(differences.iter().find(is_counted), None);
}

async fn ordinary_day(cluster: &mut Cluster) {
    let alarms = cluster.admin_api().map(Alarms::watch);
    let leaders = cluster.leaders().await;
    let c = &*cluster;
    let mut failed = run(vec![
        ("autoscaler", scenarios::autoscale(c).boxed_local()),
        ("Deployment", scenarios::roll_deployment(c).boxed_local()),
        ("StatefulSet", scenarios::roll_stateful_set(c).boxed_local()),
        ("dead node", scenarios::lose_node(c).boxed_local()),
        ("drain", scenarios::drain_node(c).boxed_local()),
        ("Job", scenarios::finish_job(c).boxed_local()),
        ("Helm", scenarios::upgrade_release(c).boxed_local()),
    ])
    .await;
    let trip = scenarios::trip_and_recover(cluster).boxed_local();
    failed.extend(run(vec![("trip", trip)]).await);

    cluster.assert_nothing_crashed();
    assert_eq!(cluster.nodes_that_turned_not_ready().await, [DYING]);
    assert_eq!(cluster.leaders().await, leaders);
    assert!(failed.is_empty(), "failed scenarios: {failed:?}");
    let in_use = if cluster.admin_api().is_some() { 3 } else { 1 };
    assert_eq!(cluster.apiservers_with("PATCH", "leases").await, in_use);
    if let Some(alarms) = alarms {
        alarms.assert_none(cluster.is_enforcing());
    }
}

/// Runs scenarios concurrently and to their ends, so that one failure does not hide another.
/// Returns the names of those that failed.
async fn run(scenarios: Vec<(&'static str, LocalBoxFuture<'_, ()>)>) -> Vec<&'static str> {
    let started = Instant::now();
    let results = scenarios.into_iter().map(|(name, scenario)| async move {
        let result = AssertUnwindSafe(scenario).catch_unwind().await;
        let outcome = if result.is_ok() { "passed" } else { "FAILED" };
        println!("{name}: {outcome} after {:.1?}", started.elapsed());
        result.is_err().then_some(name)
    });
    join_all(results).await.into_iter().flatten().collect()
}
