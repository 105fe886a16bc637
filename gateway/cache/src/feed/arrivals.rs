//! Tells a burst of watches from a few.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::BURST_SIZE;

/// About as long as a replay of missed events takes.
const BURST_WITHIN: Duration = Duration::from_secs(1);

/// When the last [`BURST_SIZE`] watches of some kind arrived, newest first.
#[derive(Default)]
pub(crate) struct Arrivals(Mutex<VecDeque<Instant>>);

impl Arrivals {
    /// Counts a watch. Returns whether it follows many others.
    pub(crate) fn joins_burst(&self, now: Instant) -> bool {
        let mut arrivals = self.0.lock();
        arrivals.retain(|at| now <= *at + BURST_WITHIN);
        let is_burst = arrivals.len() == BURST_SIZE;
        arrivals.push_front(now);
        arrivals.truncate(BURST_SIZE);
        is_burst
    }
}
