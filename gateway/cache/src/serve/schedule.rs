//! When a watch gets its bookmarks, and when it ends.
//!
//! An idle watch costs little besides waking a thread and writing to a socket. So the watches of a
//! connection get their bookmarks in one write, and long ones end on the process's timer grid.

use std::time::Duration;

use sluice_core::runtime::clock;
use tokio::time::Instant;

/// The apiserver's values.
const BOOKMARK_EVERY: Duration = Duration::from_secs(60);
const BOOKMARK_BEFORE_END: Duration = Duration::from_secs(2);

/// Never before the timeout: a client that waits just as long expects its own timer to fire first.
pub(super) fn deadline(began: Instant, timeout: Duration) -> Instant {
    if timeout > BOOKMARK_EVERY {
        on_grid(began + timeout) + clock::step_for(BOOKMARK_EVERY)
    } else {
        began + timeout
    }
}

/// The connection's next full minute, or shortly before the deadline if that is sooner.
pub(super) fn next_bookmark(
    connected: Instant,
    deadline: Instant,
    now: Instant,
) -> Option<Instant> {
    let last = deadline
        .checked_sub(BOOKMARK_BEFORE_END)
        .filter(|last| *last > now)?;
    let origin = on_grid(connected);
    let period = BOOKMARK_EVERY.as_secs();
    let periods = now.duration_since(origin).as_secs() / period + 1;
    Some(last.min(origin + Duration::from_secs(periods * period)))
}

fn on_grid(time: Instant) -> Instant {
    clock::round_down(time.into_std(), clock::step_for(BOOKMARK_EVERY)).into()
}

#[cfg(test)]
mod tests {
    use std::iter::successors;

    use super::*;

    fn tick() -> Instant {
        on_grid(Instant::now() + Duration::from_hours(24 * 365))
    }

    #[test]
    fn the_watches_of_a_connection_get_their_bookmarks_together() {
        let tick = tick();
        let at = |millis| tick + Duration::from_millis(millis);
        let bookmarks = |began, end| {
            let next = |now: &Instant| next_bookmark(at(100), at(end), *now);
            successors(next(&at(began)), next).collect::<Vec<_>>()
        };
        assert_eq!(bookmarks(200, 150_000), [60_000, 120_000, 148_000].map(at));
        assert_eq!(bookmarks(97_321, 182_000), [120_000, 180_000].map(at));
        assert_eq!(bookmarks(59_000, 61_000), []);
    }

    #[test]
    fn only_a_long_watch_ends_on_the_grid_and_never_early() {
        let began = tick() + Duration::from_millis(249);
        let lasts = |seconds| (deadline(began, Duration::from_secs(seconds)) - began).as_millis();
        assert_eq!([1, 60, 300].map(lasts), [1_000, 60_000, 300_001]);
    }
}
