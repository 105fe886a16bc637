//! The seats in use at each endpoint of a pool, and which endpoint has room.

use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use sluice_core::priority::Lane;

use super::ByLane;
use super::class::{Class, SMALL_SEATS_MAX};
use super::limit::{AdaptiveLimit, LIMIT_MIN};
use super::queue::Section;

/// The seats that one request holds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Holding {
    pub(super) lane: Lane,
    pub(super) class: Class,
    pub(super) resource: u64,
    pub(super) seats: u64,
}

/// The seats in use in one lane, and the parts that count against each class's reserve.
#[derive(Debug, Default, PartialEq, Eq)]
struct Seats {
    all: u64,
    singles: u64,
    /// By resource, without those that hold none.
    large_objects: HashMap<u64, u64>,
    small_lists: u64,
    large_lists: u64,
}

impl Seats {
    /// Applies `change` to each sum that includes `holding`.
    fn update(&mut self, holding: Holding, change: impl Fn(&mut u64)) {
        change(&mut self.all);
        match holding.class {
            // An object that turns out to be large must not use up the reserve of small ones.
            Class::Single | Class::Unsized if holding.seats <= 1 => change(&mut self.singles),
            Class::Single | Class::Unsized | Class::LargeObject => {
                let seats = self.large_objects.entry(holding.resource).or_default();
                change(seats);
                if *seats == 0 {
                    self.large_objects.remove(&holding.resource);
                }
            }
            Class::SmallList => {
                // It stays in its class too, so that lists which were underestimated stop others
                // that may be.
                change(&mut self.small_lists);
                if holding.seats > SMALL_SEATS_MAX {
                    change(&mut self.large_lists);
                }
            }
            Class::LargeList => change(&mut self.large_lists),
        }
    }
}

#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) id: u64,
    /// `None` for the stand-in that is used while no endpoint is known to be usable.
    pub(super) url: Option<Arc<str>>,
    pub(super) is_usable: bool,
    pub(super) limit: AdaptiveLimit,
    in_use: ByLane<Seats>,
}

impl Endpoint {
    pub(super) fn in_use(&self) -> u64 {
        self.in_use.critical.all + self.in_use.system.all + self.in_use.workload.all
    }

    /// The last request may exceed the limit, or a large one would never fit between small ones.
    fn has_room(&self, lane: Lane) -> bool {
        let limit = self.limit.seats();
        match lane {
            Lane::Critical => true,
            // The system lane counts only its own seats, so workloads cannot make it wait.
            Lane::System => self.in_use.system.all < limit,
            // A quarter is kept for workloads, so that higher lanes cannot starve them.
            Lane::Workload => self.in_use() < limit || self.in_use.workload.all < limit / 4,
        }
    }

    /// Whether a request may start although the limit is reached.
    ///
    /// Running lists can exceed any total: the limit falls, they outgrow their estimates, or they
    /// take their seats back after a wait. So each small class also has a limit's worth to itself.
    /// Small requests can in turn keep the seats above the limit for ever, so each large class has
    /// just enough to keep moving. Without a `resource`, the result is that of one with no seats.
    fn has_reserve(&self, lane: Lane, class: Class, resource: Option<u64>) -> bool {
        let seats = self.in_use.get(lane);
        let limit = self.limit.seats();
        // It absorbs a burst from many clients, and shrinks with the limit, since a heartbeat waits
        // at a busy apiserver behind whatever has been admitted.
        let has_shared_reserve = seats.all < 5 * limit / 2;
        match class {
            Class::Single => seats.singles < limit || has_shared_reserve,
            Class::SmallList => seats.small_lists < limit || has_shared_reserve,
            // Each resource has a quarter, and counts for no more, since its webhook may hang.
            Class::LargeObject => {
                let share = limit.div_ceil(4);
                let own = resource.and_then(|it| seats.large_objects.get(&it));
                let counted = seats.large_objects.values().map(|it| share.min(*it));
                own.is_none_or(|it| *it < share) && counted.sum::<u64>() < limit
            }
            Class::LargeList => seats.large_lists == 0,
            Class::Unsized => false,
        }
    }

    fn free(&self) -> i128 {
        i128::from(self.limit.seats()) - i128::from(self.in_use())
    }
}

#[derive(Debug)]
pub(super) struct Endpoints {
    all: Vec<Endpoint>,
    next_id: u64,
}

impl Endpoints {
    pub(super) fn new(now: Instant) -> Self {
        let mut endpoints = Endpoints {
            all: Vec::new(),
            next_id: 0,
        };
        endpoints.add(None, now);
        endpoints
    }

    fn add(&mut self, url: Option<Arc<str>>, now: Instant) {
        self.all.push(Endpoint {
            id: self.next_id,
            url,
            is_usable: true,
            limit: AdaptiveLimit::new(now),
            in_use: ByLane::default(),
        });
        self.next_id += 1;
    }

    /// Takes the endpoints that get requests now. If there are none, the last ones stay: an
    /// overloaded apiserver may fail its health check, and must keep its low limit.
    pub(super) fn update(&mut self, usable: &[Arc<str>], now: Instant) {
        if !usable.is_empty() {
            for url in usable {
                if self.find(url).is_none() {
                    self.add(Some(Arc::clone(url)), now);
                }
            }
            for endpoint in &mut self.all {
                endpoint.is_usable = endpoint.url.as_ref().is_some_and(|it| usable.contains(it));
            }
            // An endpoint that is no longer usable stays until its requests have released their
            // seats.
            self.all.retain(|it| it.is_usable || it.in_use() > 0);
        }
        for endpoint in &mut self.all {
            let in_use = endpoint.in_use();
            endpoint.limit.adjust(in_use, now);
        }
    }

    /// The endpoints to probe at this tick. One with few seats in use gets few probes, unless
    /// something `is_awaited` from them.
    pub(super) fn start_probes(
        &mut self,
        is_awaited: bool,
        now: Instant,
    ) -> impl Iterator<Item = Arc<str>> {
        self.all.iter_mut().filter_map(move |endpoint| {
            let is_busy = is_awaited || 2 * endpoint.in_use() >= LIMIT_MIN;
            let is_due = endpoint.limit.probes.start(is_busy, now);
            if is_due { endpoint.url.clone() } else { None }
        })
    }

    pub(super) fn record_probe(&mut self, url: &str, took: Duration, now: Instant) {
        if let Some(endpoint) = self.find(url).and_then(|id| self.get(id)) {
            let in_use = endpoint.in_use();
            endpoint.limit.record_probe(took, in_use, now);
        }
    }

    pub(super) fn usable(&self) -> impl Iterator<Item = &Endpoint> {
        self.all.iter().filter(|it| it.is_usable)
    }

    pub(super) fn find(&self, url: &str) -> Option<u64> {
        let found = self.all.iter().find(|it| it.url.as_deref() == Some(url));
        found.map(|it| it.id)
    }

    pub(super) fn get(&mut self, id: u64) -> Option<&mut Endpoint> {
        self.all.iter_mut().find(|it| it.id == id)
    }

    /// The limits of all usable endpoints together.
    pub(super) fn capacity(&self) -> u64 {
        self.usable().map(|it| it.limit.seats()).sum()
    }

    /// The limits of the endpoints that can serve a section.
    pub(super) fn capacity_for(&self, section: Section) -> u64 {
        self.serving(section).map(|it| it.limit.seats()).sum()
    }

    pub(super) fn with_room(&self, lane: Lane, section: Section) -> Option<u64> {
        self.emptiest(section, |it| it.has_room(lane))
    }

    pub(super) fn with_reserve(
        &self,
        lane: Lane,
        section: Section,
        resource: Option<u64>,
    ) -> Option<u64> {
        self.emptiest(section, |it| it.has_reserve(lane, section.class, resource))
    }

    /// Requests that are bound to an endpoint go elsewhere only once it is no longer usable.
    fn serving(&self, section: Section) -> impl Iterator<Item = &Endpoint> {
        let is_usable = |id: &u64| self.usable().any(|it| it.id == *id);
        let bound = section.endpoint.filter(is_usable);
        self.usable()
            .filter(move |endpoint| bound.is_none_or(|id| endpoint.id == id))
    }

    fn emptiest(&self, section: Section, accepts: impl Fn(&Endpoint) -> bool) -> Option<u64> {
        let candidates = self.serving(section).filter(|it| accepts(it));
        candidates.max_by_key(|it| it.free()).map(|it| it.id)
    }

    /// The URL of `id` if the choice matters, because another endpoint is at its limit.
    pub(super) fn preference(&self, id: u64) -> Option<Arc<str>> {
        let matters = self.usable().any(|it| it.id != id && it.free() <= 0);
        let chosen = self.all.iter().find(|it| matters && it.id == id);
        chosen?.url.clone()
    }

    pub(super) fn hold(&mut self, id: u64, holding: Holding) {
        if let Some(endpoint) = self.get(id) {
            let seats = endpoint.in_use.get_mut(holding.lane);
            seats.update(holding, |sum| *sum += holding.seats);
        }
    }

    pub(super) fn release(&mut self, id: u64, holding: Holding) {
        if let Some(endpoint) = self.get(id) {
            let seats = endpoint.in_use.get_mut(holding.lane);
            seats.update(holding, |sum| *sum = sum.saturating_sub(holding.seats));
        }
    }
}

#[cfg(test)]
impl Endpoints {
    /// Checks each sum of seats against what the running requests hold, by their endpoint.
    pub(super) fn assert_held(&self, holdings: &[(u64, Holding)]) {
        for endpoint in &self.all {
            let mut expected = ByLane::<Seats>::default();
            for (_, holding) in holdings.iter().filter(|(id, _)| *id == endpoint.id) {
                let seats = expected.get_mut(holding.lane);
                seats.update(*holding, |sum| *sum += holding.seats);
            }
            for lane in Lane::ALL {
                assert_eq!(endpoint.in_use.get(lane), expected.get(lane));
            }
        }
    }
}
