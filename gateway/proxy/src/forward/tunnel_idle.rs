//! The idle timeout of a tunnel. Traffic sets a flag that a timer clears, so copying reads no
//! clock.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Checks per timeout, so a tunnel closes at most an eighth of the timeout late.
const CHECKS: u32 = 8;

/// Tracks the activity of one tunnel.
#[derive(Debug, Default)]
pub(super) struct IdleTimer {
    was_used: AtomicBool,
}

impl IdleTimer {
    pub(super) fn mark_active(&self) {
        self.was_used.store(true, Ordering::Relaxed);
    }

    /// Completes after `timeout` without activity; never if it is `None`.
    pub(super) async fn expired(&self, timeout: Option<Duration>) {
        let Some(timeout) = timeout else {
            return std::future::pending().await;
        };
        let mut quiet = 0;
        while quiet < CHECKS {
            tokio::time::sleep(timeout / CHECKS).await;
            let was_used = self.was_used.swap(false, Ordering::Relaxed);
            quiet = if was_used { 0 } else { quiet + 1 };
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn idle_time_counts_from_the_last_activity() {
        let idle_timer = IdleTimer::default();
        let began = Instant::now();
        tokio::join!(idle_timer.expired(Some(Duration::from_secs(80))), async {
            sleep(Duration::from_secs(75)).await;
            idle_timer.mark_active();
        });
        assert_eq!(began.elapsed().as_secs(), 160);
    }
}
