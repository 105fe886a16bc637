//! Decides whether the apiservers can take one more small consistent read.
//!
//! Forwarding such a read is quicker than waiting for proof that the cache is current, unless many
//! arrive together or the apiservers struggle. The forwarded reads themselves show both.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::StatusCode;
use parking_lot::Mutex;

/// Lists in flight. Enough for several tools that start at the same time. Each feed limits watches.
const LISTS_MAX: usize = 16;

/// Waiting for the cache takes no longer than this.
const SLOW: Duration = Duration::from_secs(2);

/// How long reads wait for the cache after a slow or rejected one.
const BACK_OFF_FOR: Duration = Duration::from_secs(10);

#[derive(Default)]
struct State {
    lists: usize,
    backs_off_until: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct Pressure(Mutex<State>);

/// A small read that is being forwarded.
pub(super) struct Slot {
    pressure: Arc<Pressure>,
    is_watch: bool,
    began: Instant,
}

impl Pressure {
    /// `None` if the read should wait for the cache.
    pub(super) fn admit(self: &Arc<Self>, is_watch: bool, now: Instant) -> Option<Slot> {
        let state = &mut *self.0.lock();
        let is_full = !is_watch && state.lists >= LISTS_MAX;
        if is_full || state.backs_off_until.is_some_and(|it| now < it) {
            return None;
        }
        state.lists += usize::from(!is_watch);
        Some(Slot {
            pressure: Arc::clone(self),
            is_watch,
            began: now,
        })
    }
}

impl Slot {
    pub(super) fn finish(self, status: StatusCode, now: Instant) {
        if matches!(status.as_u16(), 429 | 503 | 504) || now > self.began + SLOW {
            self.pressure.0.lock().backs_off_until = Some(now + BACK_OFF_FOR);
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.pressure.0.lock().lists -= usize::from(!self.is_watch);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bursts_and_struggling_apiservers_make_small_reads_wait() {
        let (pressure, began) = (Arc::new(Pressure::default()), Instant::now());
        let at = |seconds| began + Duration::from_secs(seconds);
        let admit_all = |is_watch, now| {
            let slots = (0..100).map_while(|_| pressure.admit(is_watch, now));
            slots.collect::<Vec<_>>()
        };
        let counts = |now| [false, true].map(|is_watch| admit_all(is_watch, now).len());
        assert_eq!(counts(at(0)), [16, 100]);

        let finish = |status, from, to| {
            pressure
                .admit(false, at(from))
                .unwrap()
                .finish(status, at(to))
        };
        finish(StatusCode::FORBIDDEN, 10, 11);
        finish(StatusCode::TOO_MANY_REQUESTS, 11, 11);
        assert_eq!(counts(at(20)), [0, 0]);
        finish(StatusCode::OK, 21, 24);
        assert_eq!(counts(at(33)), [0, 0]);
        assert_eq!(counts(at(34)), [16, 100]);
    }
}
