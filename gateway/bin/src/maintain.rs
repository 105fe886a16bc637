//! Background work: scanning, applying the bounds, and verifying deletions.

use std::time::Duration;

use futures_util::future::{join, join_all};
use sluice_core::runtime::clock;
use sluice_core::runtime::ration::may_warn;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::{Bin, Bins};

const INTERVAL: Duration = Duration::from_secs(2);

/// Scans take at most a hundredth of one core.
const SCAN_REST: u32 = 100;

/// Keeps the active bins within their bounds, until `stop`.
pub async fn maintain(bins: Bins, stop: CancellationToken) {
    // Two loops, so that a slow apiserver does not delay the bounds.
    let files = async {
        loop {
            for bin in bins().into_values() {
                tidy(&bin).await;
            }
            sleep(INTERVAL).await;
        }
    };
    let doubts = async {
        loop {
            let bins = bins();
            join_all(bins.values().map(|it| verify(it))).await;
            drop(bins);
            sleep(INTERVAL).await;
        }
    };
    stop.run_until_cancelled(join(files, doubts)).await;
}

async fn tidy(bin: &Bin) {
    if let Err(error) = bin.store.refresh(SCAN_REST).await
        && may_warn()
    {
        tracing::warn!("the recycle bin cannot read its directory in stateDir: {error}");
    }
    let now = clock::wall();
    bin.store.trim(now).await;
    bin.live.callers.lock().expire(now);
    bin.live.releases.lock().expire(now);
}

/// One read at a time, which is no burden for an apiserver.
async fn verify(bin: &Bin) {
    let next = || (bin.live.doubts.lock()).pop_front_if(|it| it.due <= Instant::now());
    while let Some(doubt) = next() {
        doubt.verify(&*bin.cluster, &bin.store).await;
    }
}
