//! Renewals on a replica that learns of writes only when it catches up.

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::*;
use crate::barrier::PrefixChanges;

const SECOND: Duration = Duration::from_secs(1);

/// It shows an unreadable webhook configuration once it has caught up.
struct Replica {
    delay: Duration,
    values: Mutex<Vec<StoredValue>>,
}

impl Replica {
    fn new(delay: Duration) -> Self {
        let values = Mutex::default();
        Replica { delay, values }
    }
}

impl Metastore for Replica {
    fn catch_up(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            sleep(self.delay).await;
            *self.values.lock() = vec![StoredValue::new("new".into(), "encrypted".into(), 1)];
            true
        })
    }

    fn revision(&self) -> u64 {
        1
    }

    fn mod_revision(&self, _key: &str) -> Option<u64> {
        None
    }

    fn changes(&self, _prefix: &str, _after: u64) -> Option<PrefixChanges> {
        None
    }

    fn list<'a>(&'a self, _prefix: &'a str) -> BoxFuture<'a, Option<Vec<StoredValue>>> {
        Box::pin(async { Some(self.values.lock().clone()) })
    }
}

#[tokio::test(start_paused = true)]
async fn a_webhook_that_another_replica_stored_stops_local_renewals() {
    let result = Admission::default()
        .check(&Replica::new(SECOND / 10), "")
        .await;
    assert_eq!(result, Err(Reason::Admission));
}

#[tokio::test(start_paused = true)]
async fn renewals_share_one_wait_for_a_replica_that_hangs() {
    let admission = Admission::default();
    let hanging = Replica::new(60 * SECOND);
    let began = Instant::now();
    let results = join_all((0..5).map(|_| admission.check(&hanging, ""))).await;
    assert_eq!(results, [Err(Reason::Store); 5]);
    assert_eq!(began.elapsed(), CATCH_UP_TIMEOUT);
    sleep(SECOND).await;
    let result = admission.check(&Replica::new(Duration::ZERO), "").await;
    assert_eq!(result, Err(Reason::Admission));
}
