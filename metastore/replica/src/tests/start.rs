//! How a replica loads the store, and when it begins to serve.

use futures_util::FutureExt as _;
use sluice_metastore::store::Loader;

use super::*;
use crate::ReplicaError;
use crate::load::Load;

type Starting = AbortOnDropHandle<Result<(Store, Arc<Node>, Replicator), ReplicaError>>;

/// Unlike [`Replica::start`], this lets the clock run.
fn start(engine: &Engine, fault: Fault, dir: &TempDir) -> (Starting, Arc<Endpoint>) {
    let engine = engine.options(&[fault]);
    let endpoint = Arc::clone(&engine.fakes[0]);
    let mut options = ReplicaOptions::new(engine, dir.path().into(), "http://127.0.0.1:2");
    // Slow reads must not time out.
    options.lease = 30 * SECOND;
    let starting = Box::pin(crate::open::start(options, StoreOptions::default()));
    (AbortOnDropHandle::new(tokio::spawn(starting)), endpoint)
}

/// A leader that has been writing for 30 s, and a replica whose passes are all too slow to serve.
async fn behind(engine: &Engine, dir: &TempDir) -> (Replica, Starting, Arc<Endpoint>) {
    let leader = leader(engine).await;
    let (starting, endpoint) = start(engine, Fault::SlowReads(SECOND), dir);
    for _ in 0..15 {
        sleep(2 * SECOND).await;
        leader.put().await.unwrap();
    }
    assert!(!starting.is_finished());
    (leader, starting, endpoint)
}

#[tokio::test(start_paused = true)]
async fn a_replica_serves_only_after_a_pass_of_under_a_second() {
    let (dir, engine) = (tempfile::tempdir().unwrap(), Engine::default());
    let (leader, starting, endpoint) = behind(&engine, &dir).await;
    *endpoint.fault.lock() = Fault::SlowReads(SECOND / 2);
    until(|| starting.is_finished()).await;
    let (store, ..) = starting.await.unwrap().unwrap();
    assert_eq!(store.revision(), leader.store.revision());
    assert!(leader.leads());
}

#[tokio::test(start_paused = true)]
async fn a_slow_replica_serves_once_there_is_no_other_leader() {
    let (dir, engine) = (tempfile::tempdir().unwrap(), Engine::default());
    let (leader, starting, _) = behind(&engine, &dir).await;
    let revision = leader.store.revision();
    leader.crash();
    until(|| starting.is_finished()).await;
    let (store, ..) = starting.await.unwrap().unwrap();
    assert_eq!((store.revision(), engine.head().epoch), (revision, 2));
}

#[tokio::test(start_paused = true)]
async fn each_outage_while_catching_up_has_the_whole_start_timeout() {
    let (dir, engine) = (tempfile::tempdir().unwrap(), Engine::default());
    let (leader, starting, endpoint) = behind(&engine, &dir).await;
    // The rest does not involve the stores' threads.
    sleep(5 * SECOND).await;
    leader.ticking.abort();
    for fault in [Fault::Refusing, Fault::SlowReads(SECOND), Fault::Refusing] {
        *endpoint.fault.lock() = fault;
        sleep(40 * SECOND).await;
        assert!(!starting.is_finished(), "{fault:?}");
    }
    until(|| starting.is_finished()).await;
    let result = starting.await.unwrap();
    assert!(matches!(result, Err(ReplicaError::Unavailable(_))));
}

#[tokio::test]
async fn a_load_fetches_one_page_ahead_and_reports_its_errors() {
    let dir = tempfile::tempdir().unwrap();
    let (starting, _) = start(&Engine::default(), Fault::None, &dir);
    let (_store, _node, replicator) = starting.await.unwrap().unwrap();
    let (release, released) = oneshot::channel::<()>();
    let slow = |_: &mut Loader, released: oneshot::Receiver<()>| {
        released.blocking_recv().map_err(crate::error::stopped)
    };
    let load = Load::new(replicator.loader());
    // This returns, and so lets the caller fetch, although the page has not been applied.
    let load = load.apply(vec![released], slow).await.unwrap();
    let mut next = Box::pin(load.apply(vec![vec![0xff; 64].into()], Loader::chunk));
    assert!(next.as_mut().now_or_never().is_none());
    release.send(()).unwrap();
    let result = next.await.unwrap().finish().await;
    assert!(matches!(result, Err(ReplicaError::Fatal(_))), "{result:?}");
}
