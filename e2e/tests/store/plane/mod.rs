//! A real control plane on `sluice metastore serve`, which is killed repeatedly: kube-apiservers,
//! controller managers, a scheduler, and kwok's nodes.
//!
//! `make test-e2e` runs the test in this file, and `make conformance PART=plane` those in `long.rs`.
//! `SLUICE_K8S_VERSION` selects the Kubernetes version.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

mod faults;
mod lists;
mod long;
mod storage;
mod work;

use std::time::{Duration, Instant};

use sluice_e2e::parts::Parts;
use sluice_e2e::plane::{ControlPlane, ControlPlaneOptions, PARTS};

/// The timeout of every wait.
const LIMIT: Duration = Duration::from_secs(120);
/// Short, but above the store's minimum lease TTL of 2 s.
const EVENT_TTL: Duration = Duration::from_secs(5);
/// The apiservers' compaction interval.
const COMPACTION: Duration = Duration::from_secs(8);
const NODES: usize = 3;

fn options() -> ControlPlaneOptions {
    ControlPlaneOptions {
        apiservers: 2,
        managers: 2,
        apiserver_flags: vec![
            format!("--event-ttl={EVENT_TTL:?}"),
            format!("--etcd-compaction-interval={COMPACTION:?}"),
        ],
        store_flags: Vec::new(),
        lease: Duration::from_secs(15),
    }
}

/// The programs of a control plane, plus `more`.
fn parts(more: &[&str]) -> Parts {
    Parts::require(&[&PARTS[..], more].concat())
}

#[tokio::test(flavor = "multi_thread")]
async fn control_plane_runs_on_the_store() {
    let parts = parts(&["informer"]);
    let home = tempfile::tempdir().unwrap();
    let mut plane = ControlPlane::new(&parts, home.path(), &options());
    let mut clock = Clock::start();
    plane.start().await;
    clock.lap("a store, two apiservers, two controller managers, a scheduler and kwok");
    run_checks(&parts, &mut plane, &mut clock).await;
}

/// Runs every check on one control plane. Later steps depend on objects from earlier ones.
async fn run_checks(parts: &Parts, plane: &mut ControlPlane, clock: &mut Clock) {
    let old = storage::write_old_revision(plane).await;
    work::nodes_become_ready(plane, NODES).await;
    work::deployments_roll(plane).await;
    work::jobs_and_daemons_run(plane);
    clock.lap("nodes, deployments, services, jobs, daemons");
    storage::events_expire_with_their_lease(plane).await;
    clock.lap("events with a lease");
    lists::lists_are_consistent_and_from_the_cache(plane).await;
    lists::lists_are_streamed(plane).await;
    storage::range_stream_is_used_by_version(plane).await;
    clock.lap("lists from the cache, streamed lists");
    work::create_custom_resources(plane).await;
    faults::informers_survive_store_kills(parts, plane).await;
    clock.lap("the store killed under informers and controllers");
    faults::another_manager_leads_when_the_first_is_killed(plane).await;
    clock.lap("a killed leader");
    work::delete_custom_resources(plane).await;
    work::namespace_deletion_removes_its_objects(plane).await;
    clock.lap("a definition and a namespace deleted");
    storage::old_revisions_are_compacted(plane, &old).await;
    clock.lap("compaction by the apiservers");
    assert_eq!(
        plane.ended(),
        Vec::<String>::new(),
        "components that exited"
    );
    storage::logs_are_clean(plane);
}

/// Prints how long each step took.
struct Clock(Instant);

impl Clock {
    fn start() -> Clock {
        Clock(Instant::now())
    }

    fn lap(&mut self, what: &str) {
        println!("{:>6.1} s  {what}", self.0.elapsed().as_secs_f64());
        self.0 = Instant::now();
    }
}
