//! Outlier detection: whether an endpoint may be chosen, based on the outcomes of its requests.
//!
//! ```text
//!   Admitting --consecutive failures, or too many in one second--> Ejected
//!   Ejected   --the time is over: one request is let through-----> Trial
//!   Trial     --it succeeds--> Admitting     --it fails--> Ejected, twice as long
//! ```
//! The state machine is [`Breaker`]. This module adds what is specific to endpoints: the growing
//! ejection time, and trials without a result. A success on a healthy endpoint takes no lock. The
//! caller decides what a failure is, and never excludes all endpoints.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sluice_ratelimit::{
    Admission, Breaker, BreakerPolicy, Epoch, FailureRatio, Moment, Percent, PhaseView,
};

use crate::upstream::spec::{BreakerSpec, EjectionSpec};

/// The longest ejection, and how long an endpoint must stay healthy for its next one to be short.
const EJECTION_MAX: Duration = Duration::from_secs(60);

/// The failure ratio is measured for this long from a first failure.
const WINDOW: Duration = Duration::from_secs(1);

/// The delay after a trial without a result.
const RETRIAL_AFTER: Duration = Duration::from_secs(1);

/// A trial that takes longer is considered lost, and another may start.
const TRIAL_MAX: Duration = Duration::from_secs(10);

/// One trial at a time, and full traffic as soon as it succeeds.
const TRIALS: BreakerPolicy = BreakerPolicy {
    open_for: TRIAL_MAX,
    ..BreakerPolicy::MANUAL
};

/// What a request says about its endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptOutcome {
    Success,
    Failure,
    /// Nothing: the client left, or the cause may be elsewhere.
    Neutral,
}

/// The outlier state of one endpoint.
#[derive(Debug)]
pub(crate) struct OutlierDetector {
    breaker: Breaker,
    epoch: Epoch,
    /// The end of the current [`WINDOW`], as the nanoseconds of a [`Moment`].
    window_ends: AtomicU64,
    /// Held for every change of the breaker's phase.
    history: Mutex<History>,
}

#[derive(Debug, Default)]
struct History {
    /// The trial in progress.
    trial: Option<Admission>,
    /// Ejections without a long healthy time between them.
    streak: u32,
    readmitted: Option<Moment>,
}

/// The state of an endpoint's outlier detection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EjectionState {
    /// It gets requests.
    Admitting,
    /// It gets no requests while others can take them.
    Ejected,
    /// A trial request is in progress.
    Trial,
}

impl OutlierDetector {
    pub(crate) fn new(now: Instant) -> Self {
        OutlierDetector {
            breaker: Breaker::new(),
            epoch: Epoch::new(now),
            window_ends: AtomicU64::new(0),
            history: Mutex::default(),
        }
    }

    pub(crate) fn state(&self) -> EjectionState {
        let history = self.history.lock();
        match history.trial {
            _ if self.breaker.is_closed() => EjectionState::Admitting,
            Some(_) => EjectionState::Trial,
            None => EjectionState::Ejected,
        }
    }

    /// How long the ejection or trial has lasted, and the time until a trial may start.
    pub(super) fn times(&self, now: Instant) -> Option<(Duration, Option<Duration>)> {
        let view = self.breaker.view(&TRIALS, self.epoch.moment(now));
        match view.phase {
            PhaseView::Closed => None,
            PhaseView::Open { remaining, .. } => Some((view.since, remaining)),
            _ => Some((view.since, None)),
        }
    }

    /// Whether it is neither ejected nor on trial. Takes no lock.
    pub(in crate::upstream) fn is_admitting(&self) -> bool {
        self.breaker.is_closed()
    }

    /// Whether [`OutlierDetector::enter`] would let a request through.
    pub(crate) fn is_available(&self, now: Instant) -> bool {
        self.breaker.is_closed() || self.breaker.may_admit(&TRIALS, self.epoch.moment(now))
    }

    /// Records that a request is being sent. After an ejection, this starts the trial.
    pub(crate) fn enter(&self, now: Instant) {
        if self.breaker.is_closed() {
            return;
        }
        let mut history = self.history.lock();
        if !self.breaker.is_closed()
            && let Ok(admission) = self.breaker.admit(&TRIALS, self.epoch.moment(now), 0)
        {
            history.trial = Some(admission);
        }
    }

    /// Records an outcome. Returns true if that readmits the endpoint.
    pub(crate) fn observe(
        &self,
        outcome: AttemptOutcome,
        ejection: &EjectionSpec,
        breaker: &BreakerSpec,
        now: Instant,
    ) -> bool {
        let now = self.epoch.moment(now);
        match outcome {
            AttemptOutcome::Success => return self.observe_success(breaker, now),
            AttemptOutcome::Failure => self.observe_failure(ejection, breaker, now),
            AttemptOutcome::Neutral if self.breaker.is_closed() => {}
            AttemptOutcome::Neutral => {
                let mut history = self.history.lock();
                if history.trial.take().is_some() {
                    self.breaker.open_until_probed(RETRIAL_AFTER, now);
                }
            }
        }
        false
    }

    /// Ejects an admitting endpoint although its requests succeed.
    pub(in crate::upstream) fn eject(&self, ejection: &EjectionSpec, now: Instant) {
        let now = self.epoch.moment(now);
        let mut history = self.history.lock();
        if self.breaker.is_closed() {
            let streak = history.streak_at(now);
            self.breaker
                .open_until_probed(ejection_time(ejection, streak), now);
            history.streak = streak.saturating_add(1);
        }
    }

    /// Ejects for `time`, in place of any ejection or trial in progress.
    pub(super) fn eject_for(&self, time: Duration, now: Instant) {
        let mut history = self.history.lock();
        history.trial = None;
        self.breaker.open_until_probed(time, self.epoch.moment(now));
    }

    fn observe_success(&self, spec: &BreakerSpec, now: Moment) -> bool {
        if let Some(admission) = self.breaker.admit_if_closed() {
            // Counting for the ratio takes the breaker's lock, so it is done only after a failure.
            let ratio = self.is_in_window(now).then(|| ratio(spec)).flatten();
            self.breaker.report(
                &BreakerPolicy { ratio, ..TRIALS },
                admission,
                sluice_ratelimit::Outcome::Success,
                now,
            );
            return false;
        }
        let mut history = self.history.lock();
        // Outside a trial this is a late response from before the ejection, which proves nothing.
        if history.trial.take().is_none() {
            return false;
        }
        self.breaker.reset(now);
        self.window_ends.store(0, Ordering::Relaxed);
        history.readmitted = Some(now);
        true
    }

    fn observe_failure(&self, ejection: &EjectionSpec, spec: &BreakerSpec, now: Moment) {
        let mut history = self.history.lock();
        let (admission, streak) = match (history.trial.take(), self.breaker.admit_if_closed()) {
            (Some(trial), _) => (trial, history.streak),
            (None, Some(admission)) => (admission, history.streak_at(now)),
            (None, None) => return,
        };
        if !self.is_in_window(now) {
            self.breaker.restart_window();
            self.window_ends
                .store((now + WINDOW).as_nanos(), Ordering::Relaxed);
        }
        let policy = BreakerPolicy {
            consecutive: Some(ejection.consecutive_failures),
            ratio: ratio(spec),
            open_for: ejection_time(ejection, streak),
            ..TRIALS
        };
        self.breaker
            .report(&policy, admission, sluice_ratelimit::Outcome::Failure, now);
        if !self.breaker.is_closed() {
            history.streak = streak.saturating_add(1);
        }
    }

    fn is_in_window(&self, now: Moment) -> bool {
        now.as_nanos() < self.window_ends.load(Ordering::Relaxed)
    }
}

impl History {
    /// The streak that an ejection of an admitting endpoint continues.
    fn streak_at(&self, now: Moment) -> u32 {
        match self.readmitted {
            Some(at) if now.since(at) < EJECTION_MAX => self.streak,
            _ => 0,
        }
    }
}

fn ejection_time(spec: &EjectionSpec, streak: u32) -> Duration {
    let doubled = spec.base_time.saturating_mul(1 << streak.min(16));
    doubled.min(EJECTION_MAX.max(spec.base_time))
}

fn ratio(spec: &BreakerSpec) -> Option<FailureRatio> {
    let percent = Percent::new(u8::try_from(spec.failure_percent).ok()?)?;
    (percent > Percent::NONE).then_some(FailureRatio {
        percent,
        requests_min: spec.requests_min,
        // The window is restarted by a failure, not by the clock.
        window: Duration::MAX,
    })
}

#[cfg(test)]
mod tests {
    use sluice_core::runtime::clock;

    use super::*;

    fn fail(outlier: &OutlierDetector, times: usize, now: Instant) {
        for _ in 0..times {
            let ejection = EjectionSpec::default();
            let breaker = BreakerSpec::default();
            outlier.observe(AttemptOutcome::Failure, &ejection, &breaker, now);
        }
    }

    fn succeed(outlier: &OutlierDetector, now: Instant) -> bool {
        let ejection = EjectionSpec::default();
        let breaker = BreakerSpec::default();
        outlier.observe(AttemptOutcome::Success, &ejection, &breaker, now)
    }

    #[test]
    fn failures_in_a_row_eject_and_one_trial_readmits() {
        let outlier = OutlierDetector::new(clock::now());
        let start = clock::now();
        fail(&outlier, 4, start);
        succeed(&outlier, start);
        fail(&outlier, 4, start);
        assert!(
            outlier.is_available(start),
            "a success between them starts the count anew"
        );
        fail(&outlier, 1, start);
        assert!(!outlier.is_available(start));
        assert!(!succeed(&outlier, start), "a late success proves nothing");
        let over = start + EjectionSpec::default().base_time;
        assert!(outlier.is_available(over));
        outlier.enter(over);
        assert!(!outlier.is_available(over), "one trial at a time");
        assert!(succeed(&outlier, over));
        assert!(outlier.is_available(over));
    }

    #[test]
    fn failed_trial_doubles_the_time() {
        let outlier = OutlierDetector::new(clock::now());
        let start = clock::now();
        let base = EjectionSpec::default().base_time;
        fail(&outlier, 5, start);
        outlier.enter(start + base);
        fail(&outlier, 1, start + base);
        assert!(!outlier.is_available(start + base + base));
        assert!(outlier.is_available(start + base + base * 2));
    }

    #[test]
    fn half_of_twenty_in_a_second_trips() {
        let outlier = OutlierDetector::new(clock::now());
        let start = clock::now();
        for _ in 0..9 {
            fail(&outlier, 1, start);
            succeed(&outlier, start);
        }
        succeed(&outlier, start);
        assert!(outlier.is_available(start), "nine of nineteen");
        fail(&outlier, 1, start);
        assert!(!outlier.is_available(start), "ten of twenty");
        let outlier = OutlierDetector::new(start);
        let spread = WINDOW / 4;
        for n in 0..40 {
            fail(&outlier, 1, start + spread * n);
            succeed(&outlier, start + spread * n);
        }
        assert!(
            outlier.is_available(start + spread * 40),
            "eight in a second are too few to judge"
        );
    }

    #[test]
    fn a_trial_that_says_nothing_is_followed_by_one_a_second() {
        let outlier = OutlierDetector::new(clock::now());
        let start = clock::now();
        let ejection = EjectionSpec::default();
        fail(&outlier, 5, start);
        let over = start + ejection.base_time;
        outlier.enter(over);
        assert!(!outlier.observe(
            AttemptOutcome::Neutral,
            &ejection,
            &BreakerSpec::default(),
            over
        ));
        assert!(!outlier.is_available(over + RETRIAL_AFTER / 2));
        assert!(outlier.is_available(over + RETRIAL_AFTER));
    }

    #[test]
    fn lost_trial_is_made_again() {
        let outlier = OutlierDetector::new(clock::now());
        let start = clock::now();
        fail(&outlier, 5, start);
        let over = start + EjectionSpec::default().base_time;
        outlier.enter(over);
        assert!(!outlier.is_available(over + TRIAL_MAX / 2));
        assert!(outlier.is_available(over + TRIAL_MAX));
    }

    #[test]
    fn a_trial_long_after_the_ejection_is_still_the_only_one() {
        let outlier = OutlierDetector::new(clock::now());
        let start = clock::now();
        fail(&outlier, 5, start);
        let late = start + EJECTION_MAX;
        assert!(outlier.is_available(late));
        assert_eq!(outlier.state(), EjectionState::Ejected);
        outlier.enter(late);
        assert_eq!(outlier.state(), EjectionState::Trial);
        assert!(!outlier.is_available(late));
        assert!(succeed(&outlier, late));
        assert_eq!(outlier.state(), EjectionState::Admitting);
    }

    #[test]
    fn only_a_long_healthy_time_resets_the_ejection_time() {
        let ejection = EjectionSpec::default();
        let base = ejection.base_time;
        for (healthy, next) in [(WINDOW, base * 2), (EJECTION_MAX, base)] {
            let outlier = OutlierDetector::new(clock::now());
            let start = clock::now();
            outlier.eject(&ejection, start);
            outlier.enter(start + base);
            assert!(succeed(&outlier, start + base));
            let again = start + base + healthy;
            fail(&outlier, 5, again);
            assert!(!outlier.is_available(again + next - WINDOW));
            assert!(outlier.is_available(again + next));
        }
    }
}
