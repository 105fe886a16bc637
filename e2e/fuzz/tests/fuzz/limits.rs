//! Rate and concurrency limits, compared with an integer model. The same requests are admitted, a
//! rejection consumes nothing, and `Retry-After` is never shorter than the real wait.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use sluice_ratelimit::{Bucket, Decision, InFlight, Moment, Permit, Quota, Reason, decide};

use crate::choices::Choices;
use crate::harness::{FuzzTarget, Verdict};
use crate::mutate::InputFormat;

pub(crate) fn target() -> FuzzTarget {
    FuzzTarget {
        name: "limits",
        format: InputFormat::program(300),
        seeds: vec![Vec::new()],
        check: Box::new(check),
    }
}

/// The most that `Retry-After` exceeds the real wait by, before up to 25 % of jitter is added.
const MAX_EXTRA_WAIT: Duration = Duration::from_secs(32);

fn quota(choices: &mut Choices<'_>) -> Quota {
    let number = |n: u32| NonZeroU32::new(n).unwrap();
    let count = number(1 + choices.number(2000));
    let burst = number(1 + choices.number(60));
    let period = Duration::from_millis(1 + u64::from(choices.number(5000)));
    Quota::new(count, period, burst).unwrap_or_else(|_| Quota::per_second(count, burst).unwrap())
}

/// The token bucket, as nanoseconds of refill at the current rate.
struct Model {
    quota: Quota,
    left: u128,
}

impl Model {
    fn full(quota: Quota) -> Self {
        let left = quota.interval().as_nanos() * u128::from(quota.burst().get());
        Model { quota, left }
    }

    fn advance(&mut self, span: Duration) {
        self.left = (self.left + span.as_nanos()).min(Model::full(self.quota).left);
    }

    fn resize(&mut self, quota: Quota) {
        let admissions = self.left * quota.interval().as_nanos();
        let left = admissions / self.quota.interval().as_nanos();
        *self = Model::full(quota);
        self.left = self.left.min(left);
    }
}

fn check(input: &[u8]) -> Result<Verdict, String> {
    let mut choices = Choices::new(input);
    let mut model = Model::full(quota(&mut choices));
    let bucket = Bucket::new(&model.quota);
    let in_flight = Arc::new(InFlight::default());
    let mut now = Moment::from_nanos(1_000_000_000);
    let mut max = choices.number(8);
    let mut held: Vec<Permit> = Vec::new();
    while !choices.is_empty() {
        match choices.below(8) {
            0 => {
                let span = Duration::from_micros(u64::try_from(choices.below(3_000_000)).unwrap());
                now = now + span;
                model.advance(span);
            }
            1 => max = choices.number(8),
            2 => drop(held.pop()),
            3 => {
                // A bucket adopts a new quota only when it is checked with it.
                model.resize(quota(&mut choices));
                check_decision(
                    &bucket,
                    &in_flight,
                    &mut model,
                    (now, 0),
                    u32::MAX,
                    &mut held,
                )?;
            }
            _ => {
                let jitter = u64::from(choices.byte()) << 24;
                check_decision(
                    &bucket,
                    &in_flight,
                    &mut model,
                    (now, jitter),
                    max,
                    &mut held,
                )?;
            }
        }
        if usize::try_from(in_flight.held()).unwrap() != held.len() {
            let counted = in_flight.held();
            let held = held.len();
            return Err(format!(
                "{counted} permits are counted, but {held} are held"
            ));
        }
        if bucket.is_full(now) != (model.left == Model::full(model.quota).left) {
            return Err(format!(
                "full={} with {} left",
                bucket.is_full(now),
                model.left
            ));
        }
    }
    Ok(Verdict::Accepted)
}

fn check_decision(
    bucket: &Bucket,
    in_flight: &Arc<InFlight>,
    model: &mut Model,
    (now, jitter): (Moment, u64),
    max: u32,
    held: &mut Vec<Permit>,
) -> Result<(), String> {
    let rate = || bucket.check(&model.quota, now, jitter);
    let interval = model.quota.interval().as_nanos();
    let has_capacity = held.len() < usize::try_from(max).unwrap();
    match decide(Some((in_flight, max)), rate, now, jitter) {
        Decision::Admit(permit) => {
            if !has_capacity || model.left < interval {
                return Err(format!(
                    "admitted with {} held and {} left",
                    held.len(),
                    model.left
                ));
            }
            model.left -= interval;
            held.push(permit);
        }
        Decision::Reject(rejection) => match rejection.reason {
            Reason::InFlight if !has_capacity => {}
            Reason::Rate if has_capacity && model.left < interval => {
                let wait = u64::try_from(interval - model.left).unwrap();
                let wait = Duration::from_nanos(wait);
                let upper_bound = (wait + MAX_EXTRA_WAIT) + (wait + MAX_EXTRA_WAIT) / 4;
                if !(wait..=upper_bound).contains(&rejection.retry_after) {
                    return Err(format!(
                        "the wait is {wait:?}, but Retry-After is {:?}",
                        rejection.retry_after
                    ));
                }
            }
            reason => {
                let reason = reason.as_str();
                return Err(format!(
                    "{reason}, with {} held and {} left",
                    held.len(),
                    model.left
                ));
            }
        },
    }
    Ok(())
}
