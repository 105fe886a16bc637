//! Whether a tunnel is still used: a flag that its bytes raise and a timer lowers, so that passing
//! bytes read no clock. It knows no frames.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Looks within the time allowed: a tunnel ends at most an eighth of it late.
const LOOKS: u32 = 8;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Idleness {
    was_used: AtomicBool,
}

impl Idleness {
    pub(super) fn interrupt(&self) {
        self.was_used.store(true, Ordering::Relaxed);
    }

    /// Ends when it has lasted so long; never without a time.
    pub(super) async fn lasted(&self, most: Option<Duration>) {
        let Some(most) = most else {
            return std::future::pending().await;
        };
        let mut quiet = 0;
        while quiet < LOOKS {
            tokio::time::sleep(most / LOOKS).await;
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
    async fn it_is_counted_from_the_last_use() {
        let (idleness, began) = (Idleness::default(), Instant::now());
        tokio::join!(idleness.lasted(Some(Duration::from_secs(80))), async {
            sleep(Duration::from_secs(75)).await;
            idleness.interrupt();
        });
        assert_eq!(began.elapsed().as_secs(), 160);
    }
}
