//! Requests that were let in so lately that no reading may show yet what they take.
//!
//! A storm of lists comes whole between two readings, and its answers arrive over some more: by what
//! is used alone all of it would be let in. Each request that may take much therefore counts with
//! what one may hold, until it ends or has been there for [`SETTLES`] readings.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// What a response holds while its client does not read: its upstream stream's window, the send
/// buffer, and the read buffers that their frames keep alive.
const HOLDS: u64 = 512 * 1024;

/// Readings after which what a request takes is part of what is read: 200 ms at the least.
const SETTLES: usize = 8;

/// How many are new, and how many may be.
#[derive(Debug, Default)]
pub(super) struct Crowd {
    most: AtomicU32,
    new: AtomicU32,
    /// The reading that comes next, by number.
    reading: AtomicU32,
    /// Of the new ones, how many came before each of the readings that count.
    came: [AtomicU32; SETTLES],
}

/// A request that counts as new, until this is dropped.
#[derive(Debug)]
pub struct Newcomer {
    memory: Arc<super::Memory>,
    reading: u32,
}

impl Crowd {
    pub(super) fn new(free: u64) -> Self {
        let crowd = Crowd::default();
        crowd.allow(free);
        crowd
    }

    /// Those that come now have to find room in the `free` bytes that were read; how many may be new
    /// at once. Called by one thread.
    pub(super) fn read(&self, free: u64) -> u32 {
        let next = self.reading.load(Ordering::Relaxed).wrapping_add(1);
        let settled = self.at(next).swap(0, Ordering::Relaxed);
        self.reading.store(next, Ordering::Relaxed);
        self.new.fetch_sub(settled, Ordering::Relaxed);
        self.allow(free)
    }

    /// Takes a place; the number of the reading that it belongs to.
    pub(super) fn enter(&self) -> Option<u32> {
        let most = self.most.load(Ordering::Relaxed);
        if self.new.fetch_add(1, Ordering::Relaxed) >= most {
            self.new.fetch_sub(1, Ordering::Relaxed);
            return None;
        }
        let reading = self.reading.load(Ordering::Relaxed);
        self.at(reading).fetch_add(1, Ordering::Relaxed);
        Some(reading)
    }

    fn leave(&self, reading: u32) {
        let since = self.reading.load(Ordering::Relaxed).wrapping_sub(reading);
        if since as usize >= SETTLES {
            return;
        }
        // A reading may come in between: what it has taken off is not taken off again.
        let less = |count: u32| count.checked_sub(1);
        let (set, fetch) = (Ordering::Relaxed, Ordering::Relaxed);
        if self.at(reading).fetch_update(set, fetch, less).is_ok() {
            self.new.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn allow(&self, free: u64) -> u32 {
        let most = u32::try_from(free / HOLDS).unwrap_or(u32::MAX);
        self.most.store(most, Ordering::Relaxed);
        most
    }

    fn at(&self, reading: u32) -> &AtomicU32 {
        let place = self.came.get(reading as usize % SETTLES);
        place.expect("a remainder is within what it divides by")
    }
}

impl Newcomer {
    pub(super) fn of(memory: &Arc<super::Memory>, reading: u32) -> Self {
        Newcomer {
            memory: Arc::clone(memory),
            reading,
        }
    }
}

impl Drop for Newcomer {
    fn drop(&mut self) {
        self.memory.crowd.leave(self.reading);
    }
}
