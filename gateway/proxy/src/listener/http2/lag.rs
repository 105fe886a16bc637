//! Whether a client has all but stopped taking an answer. Pure: time is an argument.
//!
//! An answer holds its place under the limits and a stream upstream until it is taken. The kernel ends
//! a connection that is not read; one that answers pings and opens no window would keep them for ever.

use std::time::{Duration, Instant};

/// Less than this in all the time that is waited is no reading: some 300 bytes a second.
const PROGRESS: usize = 16 * 1024;

/// One answer's.
#[derive(Debug, Default)]
pub(super) struct Lag {
    /// When it was first found without room since the last progress.
    since: Option<Instant>,
    taken: usize,
}

impl Lag {
    pub(super) fn took(&mut self, bytes: usize) {
        self.taken += bytes;
        if self.taken >= PROGRESS {
            *self = Lag::default();
        }
    }

    /// It is found without room: for how long that has been so.
    pub(super) fn observe(&mut self, now: Instant) -> Duration {
        now.duration_since(*self.since.get_or_insert(now))
    }
}
