//! What a replica concludes from the times at which the apiservers call its webhook. Pure.

use std::time::{Duration, Instant};

/// While the Service is moved, each apiserver calls every ten seconds.
const SILENCE: Duration = Duration::from_secs(15);

/// An apiserver that starts calls before the replica's own checks have noticed it, and a pod that
/// connects to an apiserver meanwhile stays there.
const GRACE: Duration = Duration::from_secs(15);

/// The calls for real writes.
#[derive(Debug, Default)]
pub(super) struct Calls {
    last: Option<Instant>,
    /// The first of the calls in a row that found the replica's own checks failing.
    failing_since: Option<Instant>,
}

impl Calls {
    pub(super) fn record(&mut self, now: Instant, reaches_apiserver: bool) {
        let earlier = self.failing_since.filter(|_| self.are_arriving(now));
        self.failing_since = (!reaches_apiserver).then(|| earlier.unwrap_or(now));
        self.last = Some(now);
    }

    pub(super) fn are_arriving(&self, now: Instant) -> bool {
        self.last.is_some_and(|last| now < last + SILENCE)
    }

    /// Whether the apiservers reach the replica, and it has not reached them for a while.
    pub(super) fn show_cut_off(&self, now: Instant) -> bool {
        self.are_arriving(now) && self.failing_since.is_some_and(|since| now >= since + GRACE)
    }
}

#[cfg(test)]
mod tests {
    use sluice_core::runtime::clock;

    use super::*;

    #[test]
    fn a_replica_is_cut_off_only_if_its_checks_still_fail_after_the_calls_have_resumed() {
        let start = clock::now();
        let mut calls = Calls::default();
        for (second, reaches_apiserver, is_cut_off) in [
            // The replica starts before any apiserver.
            (0, false, false),
            (10, true, false),
            // The apiservers are away for less than the time between two calls.
            (20, false, false),
            (30, false, false),
            (35, false, true),
            (45, false, true),
            // They return after a power cut.
            (100, false, false),
            (110, false, false),
            (120, false, true),
            (121, true, false),
        ] {
            let now = start + Duration::from_secs(second);
            calls.record(now, reaches_apiserver);
            assert_eq!(calls.show_cut_off(now), is_cut_off, "at {second} s");
            assert!(calls.are_arriving(now + Duration::from_secs(11)));
            assert!(!calls.are_arriving(now + SILENCE));
        }
    }
}
