//! Samples the metrics of the alerts that healthy work must not raise at any time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_e2e::client::Client;
use sluice_e2e::metrics::Metrics;
use tokio_util::task::AbortOnDropHandle;

const STUCK: &str = "sluice_endpoint_stuck";
const MASS_DELETIONS: &str = "sluice_bin_mass_deletions";

/// Far less than either stays raised.
const INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Alarms {
    /// Every series with every value that it has had.
    seen: Arc<Mutex<BTreeSet<String>>>,
    _sampling: AbortOnDropHandle<()>,
}

impl Alarms {
    pub(super) fn watch(admin: Client) -> Alarms {
        let seen = Arc::new(Mutex::new(BTreeSet::new()));
        let sampling = tokio::spawn(sample(admin, Arc::clone(&seen)));
        Alarms {
            seen,
            _sampling: AbortOnDropHandle::new(sampling),
        }
    }

    pub(super) fn assert_none(&self, has_bin: bool) {
        let seen = self.seen.lock();
        assert!(seen.iter().all(|line| line.ends_with(" 0")), "{seen:?}");
        let has = |metric: &str| seen.iter().any(|line| line.starts_with(metric));
        assert!(has(STUCK), "{seen:?}");
        assert!(has(MASS_DELETIONS) || !has_bin, "{seen:?}");
    }
}

async fn sample(admin: Client, seen: Arc<Mutex<BTreeSet<String>>>) {
    loop {
        // It fails while the gateway restarts.
        if let Ok(response) = admin.once("GET", "/metrics", "").await {
            let metrics = Metrics::from(String::from_utf8_lossy(&response.body).into_owned());
            for metric in [STUCK, MASS_DELETIONS] {
                let lines = metrics.lines(metric, &[]).map(str::to_owned);
                seen.lock().extend(lines);
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
