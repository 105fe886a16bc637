//! Limits the reviews that come in bursts, so that heartbeats do not queue behind them.
//!
//! Beyond the limit, a read waits for a permit or for local authorization, whichever comes first.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

/// Prompt apiservers answer thousands a second with so many at once.
const REVIEWS_MAX: usize = 32;

pub(super) enum Admission<'a> {
    /// The permit is held during the review.
    Review(SemaphorePermit<'a>),
    AllowedLocally,
    TimedOut,
}

pub(super) struct ReviewLimiter {
    permits: Semaphore,
    wait_max: Duration,
}

impl ReviewLimiter {
    pub(super) fn new(wait_max: Duration) -> Self {
        let permits = Semaphore::new(REVIEWS_MAX);
        ReviewLimiter { permits, wait_max }
    }

    /// `allowed` is polled only if the read has to wait.
    pub(super) async fn admit(&self, allowed: impl Future<Output = ()>) -> Admission<'_> {
        if let Ok(permit) = self.permits.try_acquire() {
            return Admission::Review(permit);
        }
        tokio::select! {
            biased; // a local decision saves the review
            () = allowed => Admission::AllowedLocally,
            permit = timeout(self.wait_max, self.permits.acquire()) => {
                permit.ok().and_then(Result::ok).map_or(Admission::TimedOut, Admission::Review)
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
