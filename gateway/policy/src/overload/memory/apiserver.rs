//! Decides from the last reading of one apiserver whether it has room for a write, by the two rules
//! in `DESIGN.md`. All amounts are bytes of its memory. Time is an argument.

use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::HashMap;

use super::limit::Usage;
use super::load::{Load, Write};
use super::ring::{Point, Ring};
use super::{ApiserverMemory, MemoryLimit, MemoryReading};
use crate::overload::etcd::whole;

/// A reading costs an apiserver as much as a scrape by Prometheus. Writes bring it forward.
const READ_EVERY: Duration = Duration::from_secs(60);
/// Under a heavy writer, so that the counts are exact enough, and after a second failure.
const READ_EVERY_WHEN_ALERT: Duration = Duration::from_secs(10);
/// While writes wait, or little is left to hand out.
const READ_EVERY_WHEN_SHORT: Duration = Duration::from_secs(2);
/// While writes use up their allowance, and a reading will bring much more.
const READ_EVERY_WHEN_GROWING: Duration = Duration::from_millis(500);

/// A reading hands out this part of what is left, so that four gateways need not coordinate. The
/// next one is due once the same part of that allowance is used.
const PARTS: f64 = 4.0;
/// A gateway that has not been seen to make more of a resource's writes may be one of three.
const SHARE_MIN: f64 = 1.0 / 3.0;
/// Writes below this part of the limit bring no reading forward for the memory that they take.
const HEAVY_PARTS: u64 = 256;
/// Free memory below this part of the limit is not worth the most frequent readings.
const SCARCE_PARTS: u64 = 32;

/// Controllers and the scheduler are never held, and fill this ring in every rollout. Holding the
/// kubelets' statuses beside them would only slow that rollout down.
const PODS: &str = "pods";

/// Why a write has no room. A later variant is stricter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Shortage {
    /// It needs more memory than may be used before the next reading.
    Memory,
    /// It could double a ring that would then not fit.
    Ring,
}

/// The stored writes since a reading began, which that reading may not show.
#[derive(Debug, Default)]
struct Unseen {
    added: u64,
    writes: HashMap<Arc<str>, u64>,
}

#[derive(Debug, Default)]
pub(super) struct Apiserver {
    pub(super) limit: Option<MemoryLimit>,
    /// From the last reading that succeeded, unless it has since become unreadable.
    usage: Option<Usage>,
    /// Whether that reading has shown that the limit is wrong.
    pub(super) exceeds_limit: bool,
    /// By `resource[.group]`, as in the last reading.
    rings: HashMap<String, Ring>,
    unseen: Unseen,
    /// When the running reading began.
    reading: Option<(Instant, Unseen)>,
    tried_at: Option<Instant>,
    /// From `tried_at` to the next reading.
    pause: Duration,
    pub(super) error: Option<String>,
    /// Whether the gateway has stopped sending it requests.
    pub(super) is_down: bool,
}

impl Apiserver {
    /// `None` if it has room for `write`. `running_cost` is that of all admitted writes without a
    /// response. A write that uses much of an allowance brings the next reading forward.
    pub(super) fn shortage(
        &mut self,
        write: &Write,
        load: &Load,
        running_cost: u64,
        now: Instant,
    ) -> Option<Shortage> {
        let began = self.reading.as_ref().map_or(now, |(began, _)| *began);
        // Only a reading renews an allowance, so writers must not wait for a host that is gone.
        let is_silent = self.error.is_some() || now >= began + READ_EVERY_WHEN_SHORT;
        self.usage.take_if(|_| self.is_down && is_silent);
        let usage = self.usage?;
        let of_ring = self.could_double(write, load, usage, now);
        let added = self.added_by(write, load);
        let allowance = whole(usage.free as f64 / PARTS);
        // A reading makes no room for running writes, so they do not bring it forward.
        let is_used = self.unseen.added as f64 > allowance as f64 / PARTS;
        if is_used && self.unseen.added > usage.limit / HEAVY_PARTS {
            self.read_soon(usage.free < usage.limit / SCARCE_PARTS);
        }
        // A change that adds nothing still needs memory while it runs, so one at a time may.
        let is_alone = added == 0 && load.running == 0;
        let fits = self.unseen.added + running_cost < allowance && added <= usage.free;
        let of_memory = (!fits && !is_alone).then_some(Shortage::Memory);
        of_ring.then_some(Shortage::Ring).or(of_memory)
    }

    fn could_double(&mut self, write: &Write, load: &Load, usage: Usage, now: Instant) -> bool {
        let Some(ring) = self.ring_of(write) else {
            return false;
        };
        let cost = load.mean_cost(Some(write.cost), ring.measured, now) * load.copies() as f64;
        let capacity = ring.affordable_capacity(cost, usage.heap);
        let left = ring.writes_left(capacity);
        let allowance = left / PARTS * ring.share.max(SHARE_MIN);
        let unseen = *self.unseen.writes.get(&write.resource).unwrap_or(&0);
        if unseen as f64 > (allowance / PARTS).max(0.0) {
            self.read_soon(left < capacity / PARTS);
        } else if unseen.saturating_mul(write.cost) > usage.limit / HEAVY_PARTS {
            self.pause = self.pause.min(READ_EVERY_WHEN_ALERT);
        }
        (unseen + load.running) as f64 >= allowance && &*write.resource != PODS
    }

    /// `None` for a create, whose object stays in the store in any case.
    fn ring_of(&self, write: &Write) -> Option<&Ring> {
        self.rings.get(&*write.resource).filter(|_| write.is_change)
    }

    /// A change in a full ring takes the place of an old version.
    fn added_by(&self, write: &Write, load: &Load) -> u64 {
        let evicted = self.ring_of(write).map_or(0, |ring| ring.evicted_cost);
        write.cost.saturating_sub(evicted) * load.copies()
    }

    pub(super) fn add_stored(&mut self, write: &Write, load: &Load) {
        let added = self.added_by(write, load);
        let during_reading = self.reading.as_mut().map(|(_, unseen)| unseen);
        for unseen in during_reading.into_iter().chain([&mut self.unseen]) {
            unseen.added += added;
            let writes = unseen.writes.entry(Arc::clone(&write.resource));
            *writes.or_default() += 1;
        }
    }

    pub(super) fn read_soon(&mut self, is_short: bool) {
        let pause = if is_short {
            READ_EVERY_WHEN_SHORT
        } else {
            READ_EVERY_WHEN_GROWING
        };
        self.pause = self.pause.min(pause);
    }

    /// Whether its next reading is due too soon for a policy that ticks only once a second.
    pub(super) fn needs_ticks(&self) -> bool {
        self.reading.is_none() && self.pause <= READ_EVERY_WHEN_SHORT
    }

    /// Whether to read it now. With `is_free`, it is scraped anyway.
    pub(super) fn start_reading(&mut self, is_free: bool, now: Instant) -> bool {
        let is_due = is_free || self.tried_at.is_none_or(|tried| now >= tried + self.pause);
        let starts = is_due && self.reading.is_none();
        if starts {
            self.reading = Some((now, Unseen::default()));
        }
        starts
    }

    pub(super) fn finish_reading(
        &mut self,
        reading: Result<MemoryReading, String>,
        loads: &HashMap<Arc<str>, Load>,
        window: Duration,
        now: Instant,
    ) {
        let Some((began, unseen)) = self.reading.take() else {
            return;
        };
        self.tried_at = Some(now);
        let reading = match reading {
            Ok(reading) => reading,
            Err(error) => {
                self.pause = READ_EVERY_WHEN_GROWING;
                if self.error.replace(error).is_some() {
                    self.pause = READ_EVERY_WHEN_ALERT;
                    self.usage = None;
                    self.unseen = unseen;
                }
                return;
            }
        };
        self.unseen = unseen;
        self.error = None;
        self.pause = READ_EVERY;
        self.usage = self.limit.and_then(|limit| limit.usage(&reading));
        self.exceeds_limit = self.usage.is_none();
        let mut before = std::mem::take(&mut self.rings);
        // A resource has no counter until its first change, but every apiserver has one of some.
        let has_counters = !reading.versions.is_empty();
        for (resource, capacity) in reading.capacities.into_iter().filter(|_| has_counters) {
            let mut ring = before.remove(&resource).unwrap_or_default();
            let load = loads.get(resource.as_str());
            let cost = load.map_or(0.0, |load| load.mean_cost(None, ring.measured, now));
            let point = Point {
                at: began,
                received: reading.versions.get(&resource).copied().unwrap_or(0),
                capacity,
                cost: whole(cost.round()),
                free: self.usage.map_or(0, |usage| usage.free_for_doubling),
            };
            ring.objects = reading.objects.get(&resource).copied().unwrap_or(0);
            ring.record(point, window, load.map_or(1, Load::copies));
            ring.share = load.map_or(0.0, |load| load.share_of(ring.measured, now));
            self.rings.insert(resource, ring);
        }
    }

    pub(super) fn status(&self, endpoint: &str) -> ApiserverMemory {
        let nominal = self.limit.map_or(0, MemoryLimit::nominal);
        ApiserverMemory {
            endpoint: endpoint.to_owned(),
            limit_bytes: self.usage.map_or(nominal, |usage| usage.limit),
            used_bytes: self.usage.map(|usage| usage.used),
            error: self.error.clone(),
        }
    }
}
