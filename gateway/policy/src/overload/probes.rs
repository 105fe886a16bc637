//! What the gateway's own trivial requests show about one endpoint.
//!
//! A client's request may be slow because it waits for a webhook, the store or its own upload. A
//! probe needs only the apiserver's CPU, so it is slow only if that is scarce.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Scheduling noise that is no sign of overload.
const NOISE: Duration = Duration::from_millis(5);

/// The same for the mean of several probes.
const MEAN_NOISE: Duration = Duration::from_millis(1);

/// Probes that have to agree, since a single one can be lucky.
pub(super) const RECENT: usize = 3;

/// The time between probes of an endpoint with little load. They keep its usual latency current.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
struct Probe {
    sent: Instant,
    took: Duration,
    is_slow: bool,
}

/// The newest probes, taken together.
#[derive(Clone, Copy, Debug)]
pub(super) struct Evidence {
    pub(super) first_sent: Instant,
    pub(super) last_sent: Instant,
    pub(super) slowest: Duration,
    pub(super) has_slow: bool,
}

#[derive(Debug, Default)]
pub(super) struct Probes {
    /// The latency without load.
    usual: Option<Duration>,
    /// At most [`RECENT`].
    recent: VecDeque<Probe>,
    started_at: Option<Instant>,
}

impl Probes {
    /// Whether to send a probe now.
    pub(super) fn start(&mut self, is_busy: bool, now: Instant) -> bool {
        let is_old = |at| now.saturating_duration_since(at) >= IDLE_INTERVAL;
        let is_due = is_busy || self.started_at.is_none_or(is_old);
        if is_due {
            self.started_at = Some(now);
        }
        is_due
    }

    /// Returns whether the probe was slow. The usual latency falls at once, and rises only with
    /// `may_rise`, as after a change in the network.
    pub(super) fn record(&mut self, took: Duration, may_rise: bool, now: Instant) -> bool {
        let usual = self.usual.map_or(took, |it| it.min(took));
        let slow_from = 2 * usual + NOISE;
        // Capped, so that one outlier barely moves it.
        let rise = took.min(slow_from).saturating_sub(usual) / 50;
        self.usual = Some(if may_rise { usual + rise } else { usual });
        if self.recent.len() == RECENT {
            self.recent.pop_front();
        }
        let is_slow = took > slow_from;
        self.recent.push_back(Probe {
            sent: now.checked_sub(took).unwrap_or(now),
            took,
            is_slow,
        });
        is_slow
    }

    /// Whether probes with this mean latency have hardly had to wait.
    pub(super) fn is_prompt(&self, mean: Duration) -> bool {
        self.usual.is_some_and(|it| mean <= 2 * it + MEAN_NOISE)
    }

    /// `None` until there are enough probes.
    pub(super) fn evidence(&self) -> Option<Evidence> {
        let all = || self.recent.iter();
        (self.recent.len() == RECENT).then_some(Evidence {
            first_sent: all().map(|it| it.sent).min()?,
            last_sent: all().map(|it| it.sent).max()?,
            slowest: all().map(|it| it.took).max()?,
            has_slow: all().any(|it| it.is_slow),
        })
    }
}
