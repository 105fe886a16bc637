//! Limits the reviews that come in bursts, so that heartbeats do not queue behind them.
//!
//! Beyond the limit, a read waits for a permit or for local authorization, whichever comes first.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

/// With this many reviews at once, fast apiservers complete thousands a second.
const REVIEWS_MAX: usize = 32;

/// Still enough to keep a busy apiserver at work.
const REVIEWS_MIN: usize = 8;

/// A review that takes this much longer than the fastest has queued, and so have the heartbeats
/// beside it. A distant apiserver makes all reviews equally slow.
const QUEUED_AFTER: Duration = Duration::from_millis(50);

pub(super) enum Admission<'a> {
    Review(ReviewPermit<'a>),
    AllowedLocally,
    TimedOut,
}

struct Limit {
    permits: usize,
    fastest: Duration,
}

pub(super) struct ReviewLimiter {
    permits: Semaphore,
    /// `None` if the limit is fixed.
    limit: Option<Mutex<Limit>>,
    wait_max: Duration,
}

/// Held during a review.
pub(super) struct ReviewPermit<'a> {
    limiter: &'a ReviewLimiter,
    permit: SemaphorePermit<'a>,
}

impl ReviewPermit<'_> {
    /// Lowers the limit by one if the review has queued, and raises it otherwise.
    pub(super) fn finish(self, took: Duration) {
        let Some(mut limit) = self.limiter.limit.as_ref().map(Mutex::lock) else {
            return;
        };
        limit.fastest = limit.fastest.min(took);
        let has_queued = took > limit.fastest + QUEUED_AFTER;
        if has_queued && limit.permits > REVIEWS_MIN {
            limit.permits -= 1;
            // A permit that is not returned shrinks the semaphore by one.
            self.permit.forget();
        } else if !has_queued && limit.permits < REVIEWS_MAX {
            limit.permits += 1;
            self.limiter.permits.add_permits(1);
        }
    }
}

impl ReviewLimiter {
    pub(super) fn new(wait_max: Duration) -> Self {
        ReviewLimiter {
            permits: Semaphore::new(REVIEWS_MAX),
            limit: None,
            wait_max,
        }
    }

    /// A limiter that admits fewer reviews while they queue at the apiservers. Callers limit the
    /// wait.
    pub(super) fn adaptive() -> Self {
        let limit = Limit {
            permits: REVIEWS_MAX,
            fastest: Duration::MAX,
        };
        ReviewLimiter {
            limit: Some(Mutex::new(limit)),
            ..ReviewLimiter::new(Duration::MAX)
        }
    }

    /// `allowed` is polled only if the read has to wait.
    pub(super) async fn admit(&self, allowed: impl Future<Output = ()>) -> Admission<'_> {
        let review = |permit| {
            Admission::Review(ReviewPermit {
                limiter: self,
                permit,
            })
        };
        if let Ok(permit) = self.permits.try_acquire() {
            return review(permit);
        }
        tokio::select! {
            biased; // a local decision saves the review
            () = allowed => Admission::AllowedLocally,
            permit = timeout(self.wait_max, self.permits.acquire()) => {
                permit.ok().and_then(Result::ok).map_or(Admission::TimedOut, review)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::future::join_all;

    use super::Admission::{AllowedLocally, Review, TimedOut};
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn beyond_the_limit_a_read_waits_for_the_proof_or_a_permit() {
        let limiter = ReviewLimiter::new(Duration::from_secs(5));
        let mut held = join_all((0..REVIEWS_MAX).map(|_| limiter.admit(pending()))).await;
        assert!(held.iter().all(|admission| matches!(admission, Review(_))));
        assert!(matches!(limiter.admit(ready(())).await, AllowedLocally));
        assert!(matches!(limiter.admit(pending()).await, TimedOut));
        let (next, ()) = tokio::join!(limiter.admit(pending()), async { held.clear() });
        assert!(matches!(next, Review(_)));
    }
}
