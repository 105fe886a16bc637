//! Automatic compaction, which retains a length of time or a number of revisions.
//!
//! For time-based retention, the revision is sampled ten times per retention period, or per hour if
//! that is shorter. The store is compacted to the sample from one period ago. Nothing is compacted
//! during the first period after a start, because the age of earlier revisions is unknown. The
//! schedule matches etcd's, so clients see the same history.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::store::Store;
use crate::{Error, Revision};

/// The number of samples per period.
const STEPS: u32 = 10;
/// The longest time between two time-based compactions.
const PERIOD_MAX: Duration = Duration::from_secs(3600);
/// The time between checks for revision-based retention.
const COUNT_EVERY: Duration = Duration::from_secs(300);

/// How much history to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Keep the revisions of this length of time.
    Time(Duration),
    /// Keep this many revisions.
    Revisions(u64),
}

impl Retention {
    /// The time between checks.
    fn interval(self) -> Duration {
        match self {
            Retention::Time(retained) => retained.min(PERIOD_MAX) / STEPS,
            Retention::Revisions(_) => COUNT_EVERY,
        }
    }
}

/// Compacts the store until `stop` is cancelled. Returns at once if the retention is zero.
pub async fn run(store: Store, retention: Retention, stop: CancellationToken) {
    let mut plan = match retention {
        Retention::Time(Duration::ZERO) | Retention::Revisions(0) => return,
        retained => Plan::new(retained, Instant::now()),
    };
    plan.sample(store.revision());
    let mut ticks = tokio::time::interval(retention.interval());
    // The first tick completes immediately.
    ticks.tick().await;
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            _ = ticks.tick() => {}
        }
        let due = plan.due(Instant::now(), store.revision());
        plan.sample(store.revision());
        let Some(at) = due else { continue };
        match store.compact(at).await {
            // A client may have compacted further already.
            Ok(_) | Err(Error::Compacted { .. }) => {
                tracing::info!(revision = %at, "compacted by retention");
                plan.done(at, Instant::now());
            }
            Err(error) => {
                tracing::warn!(revision = %at, %error, "cannot compact by retention; will retry");
            }
        }
    }
}

/// Decides when to compact, and to which revision. The caller supplies the time.
struct Plan {
    retention: Retention,
    /// The sampled revisions, oldest first.
    samples: VecDeque<Revision>,
    last: Revision,
    last_at: Instant,
    /// The minimum time from the last compaction to the next.
    pause: Duration,
}

impl Plan {
    fn new(retention: Retention, now: Instant) -> Self {
        let pause = match retention {
            Retention::Time(retained) => retained,
            Retention::Revisions(_) => Duration::ZERO,
        };
        Plan {
            retention,
            samples: VecDeque::new(),
            last: Revision::ZERO,
            last_at: now,
            pause,
        }
    }

    fn sample(&mut self, revision: Revision) {
        if let Retention::Time(retained) = self.retention {
            let samples_per_period =
                retained.as_nanos() / self.retention.interval().as_nanos().max(1);
            self.samples.push_back(revision);
            while self.samples.len() as u128 > samples_per_period + 1 {
                self.samples.pop_front();
            }
        }
    }

    /// Returns the revision to compact to, if a compaction is due.
    fn due(&self, now: Instant, newest: Revision) -> Option<Revision> {
        let at = match self.retention {
            Retention::Time(_) => *self.samples.front()?,
            Retention::Revisions(retained) => Revision::new(newest.get().saturating_sub(retained)),
        };
        let is_early = now.saturating_duration_since(self.last_at) < self.pause;
        (!is_early && at > self.last && at > Revision::ZERO).then_some(at)
    }

    fn done(&mut self, at: Revision, now: Instant) {
        self.last = at;
        self.last_at = now;
        if let Retention::Time(retained) = self.retention {
            self.pause = retained.min(PERIOD_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one write per interval, and returns the interval and revision of each compaction.
    fn compactions(retention: Retention, intervals: u32) -> Vec<(u32, u64)> {
        let start = Instant::now();
        let mut plan = Plan::new(retention, start);
        let mut found = Vec::new();
        plan.sample(Revision::new(1));
        for n in 1..=intervals {
            let now = start + retention.interval() * n;
            let newest = Revision::new(u64::from(n) + 1);
            if let Some(at) = plan.due(now, newest) {
                found.push((n, at.get()));
                plan.done(at, now);
            }
            plan.sample(newest);
        }
        found
    }

    /// The cases of etcd's own tests: two hours, then hourly; five minutes, then every five.
    #[test]
    fn time_retention_follows_etcds_schedule() {
        let hours = Retention::Time(Duration::from_secs(2 * 3600));
        assert_eq!(hours.interval(), Duration::from_secs(360));
        assert_eq!(
            compactions(hours, 50),
            [(20, 1), (30, 10), (40, 20), (50, 30)]
        );
        let minutes = Retention::Time(Duration::from_secs(300));
        assert_eq!(minutes.interval(), Duration::from_secs(30));
        assert_eq!(compactions(minutes, 30), [(10, 1), (20, 10), (30, 20)]);
    }

    #[test]
    fn revisions_are_counted_from_the_newest() {
        let retained = Retention::Revisions(10);
        assert_eq!(compactions(retained, 12), [(10, 1), (11, 2), (12, 3)]);
    }

    #[test]
    fn a_quiet_store_is_compacted_once() {
        let start = Instant::now();
        let mut plan = Plan::new(Retention::Revisions(10), start);
        let newest = Revision::new(100);
        assert_eq!(plan.due(start, newest), Some(Revision::new(90)));
        plan.done(Revision::new(90), start);
        assert_eq!(plan.due(start + COUNT_EVERY, newest), None);
    }
}
