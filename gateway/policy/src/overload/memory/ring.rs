//! The *ring* in which one apiserver keeps the recent versions of one resource, as its metrics show
//! it. `DESIGN.md` explains the numbers.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// An apiserver doubles a ring that covers less than its *window*, which is at least this time.
pub(super) const DEFAULT_WINDOW: Duration = Duration::from_secs(75);
/// An apiserver halves a ring that covers more than so many windows.
pub(super) const WINDOWS_KEPT: u32 = 4;
/// A ring of this size does not double in the default window.
const CAPACITY_MAX: f64 = 102_400.0;

/// The part of its capacity that a window may hold. One write beyond all of it doubles a ring.
const QUOTA: f64 = 0.9;
/// The part that held writers reach, because each reading hands out only some of what is left.
const HELD_PACE: f64 = 0.8;
/// After a window with this part, writes are spread out, so that a burst does not return in each.
const SUSTAINED: f64 = 0.7;
/// The part that a third of a window may then hold.
const QUOTA_OF_THIRD: f64 = 0.4;

/// A ring at one reading.
#[derive(Clone, Copy, Debug)]
pub(super) struct Point {
    pub(super) at: Instant,
    /// The versions that the rings of all served versions have ever received.
    pub(super) received: u64,
    pub(super) capacity: u64,
    /// The mean cost of the versions since the previous point.
    pub(super) cost: u64,
    /// The memory that a doubling may add.
    pub(super) free: u64,
}

/// The counts are writes of all clients, up to the newest point.
#[derive(Debug, Default)]
pub(super) struct Ring {
    /// The oldest first. They span [`WINDOWS_KEPT`], with one for each reading.
    points: VecDeque<Point>,
    capacity: f64,
    capacity_max: f64,
    free: u64,
    in_window: f64,
    in_last_third: f64,
    in_previous_window: f64,
    /// The writes in [`DEFAULT_WINDOW`] that the points prove.
    pub(super) measured: f64,
    /// This gateway's part of those.
    pub(super) share: f64,
    /// Those of its resource.
    pub(super) objects: u64,
    /// The cost of the version that the next write pushes out; 0 if there may be none.
    pub(super) evicted_cost: u64,
}

impl Ring {
    /// Takes a reading. Each write is received as so many `copies`.
    pub(super) fn record(&mut self, last: Point, window: Duration, copies: u64) {
        let points = &mut self.points;
        // A counter that has fallen is of a new process.
        if points.back().map(|point| point.received) > Some(last.received) {
            points.clear();
        }
        // Most resources are idle, and need only the two ends of that time.
        let before_last = points.iter().nth_back(1);
        if before_last.is_some_and(|earlier| earlier.received == last.received) {
            points.pop_back();
        }
        points.push_back(last);
        let is_old = |earlier: &Point| earlier.at + window * WINDOWS_KEPT <= last.at;
        while points.get(1).is_some_and(is_old) {
            points.pop_front();
        }

        let first = points.front().copied().unwrap_or(last);
        let known = last.at.saturating_duration_since(first.at);
        let measured = |time: Duration| self.received_within(time, last) / copies as f64;
        // Before the first point, another gateway may have held writers at this pace.
        let writes = |time: Duration| {
            let unknown = time.saturating_sub(known).div_duration_f64(window);
            let assumed = unknown * HELD_PACE * first.capacity as f64;
            measured(time) + assumed.min(first.received as f64 / copies as f64)
        };
        let [in_last_third, in_window, in_two_windows] =
            [window / 3, window, window * 2].map(writes);
        self.measured = measured(DEFAULT_WINDOW);
        self.in_last_third = in_last_third;
        self.in_window = in_window;
        self.in_previous_window = in_two_windows - in_window;
        // An update of a CRD starts a new ring, which may grow back to the size of the old one.
        let inside = self.points.partition_point(|it| it.at + window <= last.at);
        let recent = self.points.range(inside.saturating_sub(1)..);
        self.capacity = recent.map(|point| point.capacity).max().unwrap_or(0) as f64;
        // The heap's goal falls whenever held writers pause, and rises again with their garbage.
        let free = self.points.range(inside..).map(|point| point.free);
        self.free = free.min().unwrap_or(0);
        self.capacity_max = CAPACITY_MAX * window.div_duration_f64(DEFAULT_WINDOW);
        self.evicted_cost = self.oldest_cost(last, copies).unwrap_or(0);
    }

    /// The versions in the `time` before `last`, as if they came evenly between two points.
    fn received_within(&self, time: Duration, last: Point) -> f64 {
        let inside = self
            .points
            .partition_point(|point| point.at + time <= last.at);
        let after = self.points.get(inside).unwrap_or(&last);
        let before = inside
            .checked_sub(1)
            .and_then(|index| self.points.get(index));
        let on_the_edge = before.map_or(0.0, |before| {
            let part = (after.at + time - last.at).div_duration_f64(after.at - before.at);
            part * (after.received - before.received) as f64
        });
        (last.received - after.received) as f64 + on_the_edge
    }

    /// `None` unless the points show that a whole ring has been received at its present capacity.
    fn oldest_cost(&self, last: Point, copies: u64) -> Option<u64> {
        let oldest = last
            .received
            .checked_sub(last.capacity.saturating_mul(copies))?;
        let index = self
            .points
            .partition_point(|point| point.received <= oldest);
        let before = self.points.get(index.checked_sub(1)?)?;
        let after = self.points.get(index)?;
        (before.capacity == last.capacity).then_some(after.cost)
    }

    /// The largest capacity that it can fill with versions of `cost`, within the free memory.
    /// No metric says how full it is, so only the versions of this window count as present.
    pub(super) fn affordable_capacity(&self, cost: f64, heap: u64) -> f64 {
        // The cost is an estimate, but the versions that are there cannot take more than the heap.
        let cost = cost.min(heap as f64 / self.measured.min(self.capacity).max(1.0));
        let present = self.in_window.min(self.capacity);
        let mut capacity = self.capacity.max(1.0);
        while capacity < self.capacity_max {
            // A sync changes each object once and ends, so it fills only a part of the new places.
            let mut filled = 2.0 * capacity;
            if self.objects as f64 > capacity {
                filled = filled.min(self.objects as f64);
            }
            if (filled - present) * cost > self.free as f64 {
                return capacity;
            }
            capacity *= 2.0;
        }
        f64::INFINITY
    }

    /// The writes that all gateways together may add without doubling it beyond `capacity`.
    pub(super) fn writes_left(&self, capacity: f64) -> f64 {
        let left = QUOTA * capacity - self.in_window;
        if self.in_previous_window < SUSTAINED * capacity {
            return left;
        }
        left.min(QUOTA_OF_THIRD * capacity - self.in_last_third)
    }
}
