//! Proofs from a replica of the metastore that learns of writes only when it catches up.

use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use super::*;
use crate::{Metastore, PrefixChanges};

const FAST: Duration = Duration::from_millis(50);

struct Replica {
    source: ApiServer,
    revision: AtomicU64,
    /// How long it takes to catch up; `None` if it fails.
    delay: Mutex<Option<Duration>>,
}

impl Metastore for Replica {
    fn catch_up(&self) -> BoxFuture<'_, bool> {
        let delay = *self.delay.lock();
        let revision = self.source.revision();
        Box::pin(async move {
            let Some(delay) = delay else { return false };
            sleep(delay).await;
            self.revision.fetch_max(revision, Ordering::Relaxed);
            true
        })
    }

    fn revision(&self) -> u64 {
        self.revision.load(Ordering::Relaxed)
    }

    fn mod_revision(&self, key: &str) -> Option<u64> {
        let name = key.strip_prefix("/registry/configmaps/default/")?;
        let state = self.source.state.borrow();
        Some(state.objects_at(self.revision()).get(name)?.1)
    }

    fn changes(&self, _prefix: &str, after: u64) -> Option<PrefixChanges> {
        let state = self.source.state.borrow();
        let through = self.revision();
        let mut revisions = state.writes.iter().map(|write| write.revision);
        let newest = revisions.rfind(|revision| (after + 1..=through).contains(revision));
        Some(PrefixChanges::new(newest, through))
    }
}

async fn start(delay: Option<Duration>) -> (Gateway, Arc<Replica>) {
    let (gateway, source) = Gateway::start(1).await;
    let replica = Arc::new(Replica {
        source,
        revision: AtomicU64::new(0),
        delay: Mutex::new(delay),
    });
    assert!(
        gateway
            .cache
            .shared
            .metastore
            .set(Arc::<Replica>::clone(&replica))
            .is_ok()
    );
    gateway.configure(|settings| settings.metastore_prefix = Some("/registry".to_owned()));
    assert_eq!(gateway.result("ann", ANY_VERSION).await, "hit");
    sleep(3 * SECOND).await;
    (gateway, replica)
}

#[tokio::test(start_paused = true)]
async fn a_write_that_neither_the_replica_nor_the_feed_has_is_not_missed() {
    let (gateway, replica) = start(Some(FAST)).await;
    assert_eq!(gateway.result("ann", NAMED_A).await, "hit");
    replica.source.set(|endpoint| endpoint.is_stuck = true);
    replica.source.write("a", Some("blue"));
    assert_eq!(gateway.result("ann", NAMED_A).await, "barrier");
}

#[tokio::test(start_paused = true)]
async fn a_feed_that_overtakes_the_replica_still_serves() {
    let (gateway, replica) = start(Some(FAST)).await;
    let meanwhile = async {
        sleep(FAST / 2).await;
        replica.source.write("a", Some("blue"));
    };
    let (result, ()) = tokio::join!(gateway.result("ann", NAMED_A), meanwhile);
    assert_eq!(result, "hit");
}

#[tokio::test(start_paused = true)]
async fn only_the_first_read_waits_for_a_replica_that_is_closed_slow_or_cut_off() {
    for delay in [None, Some(SECOND / 2), Some(3600 * SECOND)] {
        let (gateway, replica) = start(Some(FAST)).await;
        *replica.delay.lock() = delay;
        replica.source.write_other();
        let began = Instant::now();
        assert_eq!(gateway.result("ann", ALL).await, "barrier");
        assert!(began.elapsed() < SECOND / 3);
        for _ in 0..30 {
            let began = Instant::now();
            assert_eq!(gateway.result("ann", NAMED_A).await, "narrow");
            assert!(began.elapsed() < SECOND / 100);
            sleep(SECOND).await;
        }
        *replica.delay.lock() = Some(FAST);
        sleep(SECOND).await;
        assert_eq!(gateway.result("ann", NAMED_A).await, "hit");
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_starts_cut_off_is_used_as_soon_as_it_recovers() {
    let (gateway, replica) = start(None).await;
    assert_eq!(gateway.result("ann", NAMED_A).await, "narrow");
    *replica.delay.lock() = Some(FAST);
    sleep(SECOND).await;
    assert_eq!(gateway.result("ann", NAMED_A).await, "hit");
}

#[tokio::test(start_paused = true)]
async fn consistent_lists_alone_get_a_late_replica_confirmed() {
    let (gateway, replica) = start(None).await;
    replica.source.write_other();
    gateway.result("ann", ALL).await;
    sleep(120 * SECOND).await;
    *replica.delay.lock() = Some(FAST);
    gateway.result("ann", ALL).await;
    sleep(3 * SECOND).await;
    replica.source.write_other();
    assert_eq!(gateway.result("ann", ALL).await, "hit");
}
