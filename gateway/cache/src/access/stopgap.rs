//! Limits the reviews that stand in for a late proof of the roles and bindings.
//!
//! A proof is late when the apiservers are busy, and a review for each read would delay it further.
//! Beyond the limit, a read therefore waits for its turn or for the proof, whichever comes first.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

/// Prompt apiservers answer thousands a second with so many at once.
const REVIEWS_MAX: usize = 32;

/// After this long, a read is reviewed without a permit.
const WAIT_MAX: Duration = Duration::from_secs(5);

pub(super) enum Turn<'a> {
    /// The permit is held during the review.
    Review(Option<SemaphorePermit<'a>>),
    Proven,
}

pub(super) struct Stopgap(Semaphore);

impl Stopgap {
    pub(super) fn new() -> Self {
        Stopgap(Semaphore::new(REVIEWS_MAX))
    }

    /// `proven` is polled only if the read has to wait.
    pub(super) async fn turn(&self, proven: impl Future<Output = ()>) -> Turn<'_> {
        if let Ok(permit) = self.0.try_acquire() {
            return Turn::Review(Some(permit));
        }
        tokio::select! {
            biased; // a proof saves the review
            () = proven => Turn::Proven,
            permit = timeout(WAIT_MAX, self.0.acquire()) => {
                Turn::Review(permit.ok().and_then(Result::ok))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn beyond_the_limit_a_read_waits_for_the_proof_or_a_turn() {
        let stopgap = Stopgap::new();
        let mut turns = join_all((0..REVIEWS_MAX).map(|_| stopgap.turn(pending()))).await;
        assert!(turns.iter().all(|it| matches!(it, Turn::Review(Some(_)))));
        assert!(matches!(stopgap.turn(ready(())).await, Turn::Proven));
        assert!(matches!(stopgap.turn(pending()).await, Turn::Review(None)));
        let (turn, ()) = tokio::join!(stopgap.turn(pending()), async { turns.clear() });
        assert!(matches!(turn, Turn::Review(Some(_))));
    }
}
