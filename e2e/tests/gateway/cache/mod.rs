//! The watch cache in front of real kube-apiservers, with only the rights that its docs prescribe.
//!
//! Starting an apiserver is the expensive part, so each test runs several named checks on one
//! cluster and reports all that fail. `SLUICE_CHECK=NAME` runs the checks whose name contains
//! NAME, and `SLUICE_CACHE_SEED=N` changes the random reads and writes. What mostly waits for a timer
//! belongs in `gateway/cache/src/tests`, on paused time.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

mod authorization;
mod automatic;
mod barrier;
mod busy;
mod cluster;
mod compression;
#[path = "../../../../gateway/cache/src/tests/contract.rs"]
mod contract;
mod differences;
mod faults;
mod forwarding;
mod handover;
mod informers;
mod leases;
mod local;
mod memory;
mod objects;
mod operations;
mod outage;
mod queued;
mod quiet;
mod recovery;
mod relay;
mod revocation;
mod scripted;
mod services;
mod warm;
mod wire;

use futures_util::future::join_all;
use sluice_e2e::parts::Parts;
use sluice_e2e::pki::Authority;

use crate::checks::Checks;
use cluster::{Cluster, RESOURCES, Storage};
use objects::{KINDS, NODES, PODS, WIDGETS};
use wire::Encoding::{Json, Protobuf};

#[tokio::test(flavor = "multi_thread")]
async fn cached_reads_equal_direct_reads() {
    let seed = std::env::var("SLUICE_CACHE_SEED").map_or(1, |seed| seed.parse().unwrap());
    eprintln!("seed {seed}");
    let mut cluster = Cluster::start_with(Storage::Etcd, 1, "", warm::set_state_dir).await;
    objects::populate(&cluster).await;
    let checks = &Checks::default();
    let without_right = forwarding::without_api_services(&cluster);
    checks.run("no right to APIServices", without_right).await;
    cluster.grant_api_services().await;
    Box::pin(compare_reads(checks, &cluster, seed)).await;
    checks
        .run("warm restart", warm::resumed_watches(&mut cluster, seed))
        .await;
    Box::pin(change_rights_and_policy(checks, &cluster)).await;
    checks.run("restart", handover::restart(&mut cluster)).await;
    checks
        .run("restart, then the script", scripted::contract(&cluster))
        .await;
    checks.run("outage", outage::stale(&mut cluster)).await;
    checks.finish();
}

async fn compare_reads(checks: &Checks, cluster: &Cluster, seed: u64) {
    join_all(KINDS.map(|kind| async move {
        let name = |check: &str| format!("{check} of {}", kind.resource);
        let busy = busy::reads_and_watches(cluster, kind, seed);
        checks.run(name("concurrent writes"), busy).await;
        let barrier = barrier::reads_follow_writes(cluster, kind, Storage::Etcd, 1);
        checks.run(name("read after write"), barrier).await;
    }))
    .await;
    let feeds = [
        (&PODS, Json),
        (&PODS, Protobuf),
        (&NODES, Json),
        (&NODES, Protobuf),
        (&WIDGETS, Json),
    ];
    join_all(feeds.map(|(kind, encoding)| async move {
        let name = |check: &str| format!("{check} of {} as {encoding:?}", kind.resource);
        let reads = &cluster.reads(kind, encoding);
        tokio::join!(
            checks.run(name("version matrix"), quiet::version_matrix(reads)),
            checks.run(name("selectors"), quiet::selectors(reads)),
            checks.run(name("pages"), quiet::pages(reads)),
            checks.run(name("get"), quiet::get(reads)),
            checks.run(name("initial events"), quiet::initial_events(reads)),
            checks.run(name("bookmarks"), quiet::bookmarks_and_timeouts(reads)),
            checks.run(name("errors"), quiet::errors(reads)),
            checks.run(name("metadata"), quiet::metadata(cluster, kind, encoding)),
            checks.run(name("other formats"), quiet::other_formats(reads)),
        );
    }))
    .await;
    checks
        .run("differences", differences::workload(cluster))
        .await;
    checks
        .run("hand-over", handover::streaming_lists(cluster, seed))
        .await;
    checks
        .run("hand-over: burst", handover::burst(cluster))
        .await;
    checks
        .run(
            "hand-over: old version",
            handover::older_than_the_feed(cluster),
        )
        .await;
}

async fn change_rights_and_policy(checks: &Checks, c: &Cluster) {
    c.set_policy(RESOURCES, "verifyEvery: 1s").await;
    tokio::join!(
        checks.run("namespace rights", authorization::namespaces(c)),
        checks.run("verbs, names and groups", authorization::attributes(c)),
        checks.run("node authorizer", authorization::nodes(c)),
        checks.run("verification", operations::verification(c)),
    );
    checks.run("reporting", operations::reporting(c)).await;
    checks
        .run("aggregated API", forwarding::aggregated(c))
        .await;
    checks
        .run("upgraded CRD", barrier::upgraded_definition(c))
        .await;
    checks.run("deleted CRD", operations::deleted_crd(c)).await;
    checks.run("reload", operations::reload(c)).await;
    checks.run("ExternalName", services::external_name(c)).await;
    checks.run("small reads", forwarding::small_reads(c)).await;
    checks.run("memory", operations::memory_limit(c)).await;
    checks
        .run("memory: eviction", operations::eviction(c))
        .await;
    checks
        .run("memory: failed reviews", forwarding::failed_reviews(c))
        .await;
    checks
        .run("memory: unused copy", memory::gets_load_no_copy(c))
        .await;
    checks
        .run("memory: use per byte", memory::use_per_byte(c))
        .await;
    checks
        .run(
            "memory: oversized resource",
            memory::oversized_resource_evicts_nothing(c),
        )
        .await;
    checks
        .run("automatic", automatic::feeds_follow_demand(c))
        .await;
    checks.run("other store", barrier::other_store(c)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_metastore_proves_reads_and_stores_lease_renewals() {
    let cluster = &Cluster::start(Storage::Metastore, 1, "metastorePrefix: /registry").await;
    cluster.grant_api_services().await;
    objects::populate(cluster).await;
    let checks = Checks::default();
    join_all(KINDS.map(|kind| {
        let name = format!("metastore barrier of {}", kind.resource);
        checks.run(name, barrier::metastore(cluster, kind))
    }))
    .await;
    checks
        .run("upgraded CRD", barrier::upgraded_definition(cluster))
        .await;
    checks
        .run("wrong prefix", barrier::wrong_prefix(cluster))
        .await;
    Box::pin(leases::compare_renewals(&checks, cluster)).await;
    checks.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn informers_stay_exact_through_restarts_and_faults() {
    let programs = &Parts::require(&["herd", "etcdctl"]);
    let mut cluster = Cluster::start(Storage::Etcd, 2, "").await;
    cluster.grant_api_services().await;
    let checks = Checks::default();
    checks
        .run("restarts", informers::restarts(&mut cluster, programs))
        .await;
    checks
        .run("compression", compression::equals_direct(&cluster))
        .await;
    let faults = Box::pin(faults::Faults::start(&cluster, programs)).await;
    checks.run("fault: transaction", faults.transaction()).await;
    checks
        .run("fault: changed CRD", faults.changed_definition())
        .await;
    checks.run("fault: lost event", faults.lost_event()).await;
    // It waits for the periodic proof, so a short run leaves it to the component tests.
    if sluice_e2e::scale(false, true) {
        checks
            .run("fault: stuck apiserver", faults.stuck_apiserver())
            .await;
    }
    checks.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cached_watch_does_not_outlive_a_revocation() {
    let dir = tempfile::tempdir().unwrap();
    let further = &Authority::new(dir.path(), "further-ca");
    let mut cluster = Cluster::start_with(Storage::Etcd, 2, "", |stack| {
        revocation::trust(stack, further);
    })
    .await;
    revocation::prepare(&cluster).await;
    let checks = Checks::default();
    checks
        .run("retired CA", revocation::retired_ca(&cluster, further))
        .await;
    checks
        .run("restart", revocation::restart(&mut cluster))
        .await;
    checks.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_move_while_an_apiserver_works() {
    let mut cluster =
        Cluster::start_with(Storage::Etcd, 2, "", recovery::emulate_old_release).await;
    let checks = Checks::default();
    checks.run("upgrade", recovery::upgrade(&mut cluster)).await;
    checks
        .run(
            "unready apiserver",
            recovery::outage_and_unready_apiserver(&mut cluster),
        )
        .await;
    checks.finish();
}
