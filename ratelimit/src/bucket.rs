//! A token bucket: how often, by `governor`'s generic cell rate algorithm.
//!
//! The bucket keeps one word, the moment at which it will be full again, and the quota by which
//! that word is to be read. `governor`'s limiters cannot change their quota, and re-anchor their
//! time when they are made anew. Here each question makes a direct limiter on the stack (a few
//! instructions) over the kept word, with a clock that reads zero on the one call that
//! `RateLimiter::new` makes, and the caller's present thereafter: time and quota
//! are arguments, and all of a process counts from one epoch.
//!
//! When the quota differs from the last one, the word is rewritten first: what was left in the
//! bucket stays, in admissions, cut to the new burst. Raising a quota hence grants nothing at
//! once, and switching it to and fro grants nothing at all. A bucket learns of a new quota when it
//! is next asked; the time until then still counts at the old rate, up to the new burst.
//!
//! A decision that races with a change of quota may read the new word by the old rate. That can
//! admit one request too many for each such caller. A rejection is confirmed under the lock.

use std::cell::Cell;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use governor::RateLimiter;
use governor::clock::Clock;
use governor::middleware::NoOpMiddleware;
use governor::nanos::Nanos;
use governor::state::direct::NotKeyed;
use governor::state::{InMemoryState, StateStore};
use parking_lot::Mutex;

use crate::decision::{Reason, Rejection};
use crate::moment::{Moment, nanos};
use crate::quota::Quota;
use crate::spread::Spread;

/// The longest that others' word keeps a bucket empty, whatever they say: clients give up after it.
const OWED_MAX: Duration = Duration::from_secs(60);

/// A token bucket without its quota.
#[derive(Debug)]
pub struct Bucket {
    /// When the bucket is full again, in nanoseconds since the epoch; zero means never touched.
    full_at: InMemoryState,
    /// The quota by which `full_at` was written, in two words; a torn read equals no quota in use
    /// and so takes the lock.
    interval_nanos: AtomicU64,
    burst: AtomicU32,
    /// Held while the quota is exchanged, and while a rejection is confirmed.
    exchange: Mutex<()>,
    spread: Spread,
}

impl Bucket {
    /// A full bucket.
    #[must_use]
    pub fn new(quota: &Quota) -> Self {
        Bucket {
            full_at: InMemoryState::default(),
            interval_nanos: AtomicU64::new(quota.interval_nanos()),
            burst: AtomicU32::new(quota.burst().get()),
            exchange: Mutex::new(()),
            spread: Spread::default(),
        }
    }

    /// Takes one admission out.
    ///
    /// # Errors
    /// A [`Rejection`] when the bucket is empty; `noise` spreads its hint.
    pub fn check(&self, quota: &Quota, now: Moment, noise: u64) -> Result<(), Rejection> {
        self.decide(quota, now, noise, |limiter| {
            limiter.check().map_err(|it| it.wait_time_from(word(now)))
        })
    }

    /// Takes several admissions out at once. A cost above the burst counts as the burst: it
    /// would otherwise never pass.
    ///
    /// # Errors
    /// A [`Rejection`] when there are not as many, and then takes none.
    pub fn check_cost(
        &self,
        quota: &Quota,
        cost: NonZeroU32,
        now: Moment,
        noise: u64,
    ) -> Result<(), Rejection> {
        self.decide(quota, now, noise, |limiter| {
            match limiter.check_n(cost.min(quota.burst())) {
                Ok(Ok(())) | Err(_) => Ok(()),
                Ok(Err(until)) => Err(until.wait_time_from(word(now))),
            }
        })
    }

    /// `take` fails with the time to wait.
    fn decide(
        &self,
        quota: &Quota,
        now: Moment,
        noise: u64,
        take: impl Fn(&Limiter<'_>) -> Result<(), Duration>,
    ) -> Result<(), Rejection> {
        let limiter = self.limiter(quota, now);
        if self.holds(quota) && take(&limiter).is_ok() {
            return Ok(());
        }
        // By a smaller burst, a bucket that a reload has just enlarged would look empty.
        let held = self.exchange.lock();
        if !self.holds(quota) {
            self.adopt(quota, now);
        }
        let taken = take(&limiter);
        drop(held);
        taken.map_err(|wait| self.reject(quota, wait, now, noise))
    }

    /// Takes out what was admitted elsewhere, as the nanoseconds in which it comes back, whether or
    /// not it is there: the rest is owed. At most `bursts` of its own quota are, and [`OWED_MAX`].
    pub(crate) fn charge(&self, spent: u64, bursts: u64, now: Moment) {
        let fill = self.filling().fill;
        let most = fill.saturating_add(fill.saturating_mul(bursts).min(nanos(OWED_MAX)));
        let now = now.as_nanos();
        let take = |at: Option<Nanos>| {
            let at = at.map_or(0, Nanos::as_u64).max(now);
            let charged = at.saturating_add(spent).min(now.saturating_add(most));
            Ok::<_, ()>(((), Nanos::from(charged.max(at))))
        };
        // The closure never fails, so neither does the charge.
        let _ = self.full_at.measure_and_replace(&NotKeyed::NonKey, take);
    }

    /// How many admissions are left. Takes none.
    #[must_use]
    pub fn available(&self, now: Moment) -> u64 {
        let Filling { interval, fill } = self.filling();
        let missing = self.full_at().saturating_sub(now.as_nanos());
        fill.saturating_sub(missing) / interval.max(1)
    }

    /// Whether nothing would be lost by forgetting the bucket.
    #[must_use]
    pub fn is_full(&self, now: Moment) -> bool {
        self.full_at() <= now.as_nanos()
    }

    fn limiter<'a>(&'a self, quota: &Quota, now: Moment) -> Limiter<'a> {
        RateLimiter::new(quota.gcra(), Kept(&self.full_at), CallClock::at(now))
    }

    fn reject(&self, quota: &Quota, wait: Duration, now: Moment, noise: u64) -> Rejection {
        Rejection {
            retry_after: self.spread.next(now, wait, quota.interval_nanos(), noise),
            reason: Reason::Rate,
        }
    }

    fn full_at(&self) -> u64 {
        let peek = |at: Option<Nanos>| Err::<((), Nanos), _>(at);
        match self.full_at.measure_and_replace(&NotKeyed::NonKey, peek) {
            Ok(()) | Err(None) => 0,
            Err(Some(at)) => at.as_u64(),
        }
    }

    fn filling(&self) -> Filling {
        let interval = self.interval_nanos.load(Ordering::Acquire);
        Filling {
            interval,
            fill: interval.saturating_mul(u64::from(self.burst.load(Ordering::Acquire))),
        }
    }

    fn holds(&self, quota: &Quota) -> bool {
        self.interval_nanos.load(Ordering::Acquire) == quota.interval_nanos()
            && self.burst.load(Ordering::Acquire) == quota.burst().get()
    }

    /// The caller holds the lock.
    #[cold]
    fn adopt(&self, quota: &Quota, now: Moment) {
        let old = self.filling();
        let new = Filling {
            interval: quota.interval_nanos(),
            fill: quota.fill_nanos(),
        };
        let rewrite = |at: Option<Nanos>| {
            let at = at.map_or(0, Nanos::as_u64);
            Ok::<_, ()>(((), Nanos::from(convert(at, old, new, now.as_nanos()))))
        };
        // The closure never fails, so neither does the exchange.
        let _ = self.full_at.measure_and_replace(&NotKeyed::NonKey, rewrite);
        self.interval_nanos.store(new.interval, Ordering::Release);
        self.burst.store(quota.burst().get(), Ordering::Release);
    }
}

/// A quota in nanoseconds: for one admission, and for all of the burst.
#[derive(Clone, Copy)]
struct Filling {
    interval: u64,
    fill: u64,
}

/// The moment of being full under `new`, where it was `full_at` under `old`: the admissions left
/// stay the same, rounded down, but for those above the new burst. What is owed stays owed, and
/// takes no longer than it would have.
fn convert(full_at: u64, old: Filling, new: Filling, now: u64) -> u64 {
    let scale = |nanos: u64| {
        let scaled = u128::from(nanos) * u128::from(new.interval) / u128::from(old.interval.max(1));
        u64::try_from(scaled).unwrap_or(u64::MAX)
    };
    let missing = full_at.saturating_sub(now);
    let left = scale(old.fill.saturating_sub(missing)).min(new.fill);
    let owed = missing.saturating_sub(old.fill);
    now.saturating_add(new.fill - left)
        .saturating_add(scale(owed).min(owed))
}

type Limiter<'a> = RateLimiter<NotKeyed, Kept<'a>, CallClock, NoOpMiddleware<Nanos>>;

/// The bucket's word, lent to a limiter for one decision.
struct Kept<'a>(&'a InMemoryState);

impl StateStore for Kept<'_> {
    type Key = NotKeyed;

    fn measure_and_replace<T, F, E>(&self, key: &NotKeyed, decide: F) -> Result<T, E>
    where
        F: Fn(Option<Nanos>) -> Result<(T, Nanos), E>,
    {
        self.0.measure_and_replace(key, decide)
    }
}

/// Reads zero once, for the limiter's birth, and the caller's present from then on.
struct CallClock {
    born: Cell<bool>,
    now: Nanos,
}

impl CallClock {
    fn at(now: Moment) -> Self {
        CallClock {
            born: Cell::new(false),
            now: word(now),
        }
    }
}

impl Clock for CallClock {
    type Instant = Nanos;

    fn now(&self) -> Nanos {
        if self.born.replace(true) {
            self.now
        } else {
            Nanos::new(0)
        }
    }
}

fn word(at: Moment) -> Nanos {
    Nanos::new(at.as_nanos())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The recipe above leans on this; a release of governor that reads the clock more often, or
    /// less, fails here and not in production.
    #[test]
    fn a_limiter_reads_its_clock_once_when_made_and_once_a_check() {
        struct Counting(Cell<u32>);
        impl Clock for &Counting {
            type Instant = Nanos;
            fn now(&self) -> Nanos {
                self.0.set(self.0.get() + 1);
                Nanos::new(0)
            }
        }
        let clock = Counting(Cell::new(0));
        let quota = Quota::per_second(NonZeroU32::MIN, NonZeroU32::MIN).unwrap();
        let limiter = RateLimiter::direct_with_clock(quota.gcra(), &clock);
        assert_eq!(clock.0.get(), 1, "RateLimiter::new");
        limiter.check().unwrap();
        assert_eq!(clock.0.get(), 2, "check");
        let _ = limiter.check_n(NonZeroU32::MIN);
        assert_eq!(clock.0.get(), 3, "check_n");
    }
}
