//! The seats in use at each endpoint of a pool, and which endpoint has room.

use std::sync::Arc;
use std::time::{Duration, Instant};

use sluice_core::priority::Lane;

use super::class::Class;
use super::limit::{AdaptiveLimit, LIMIT_MIN};
use super::{ByLane, SEATS_MAX};

#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) id: u64,
    /// `None` for the stand-in that is used while no endpoint is known to be usable.
    pub(super) url: Option<Arc<str>>,
    pub(super) is_usable: bool,
    pub(super) limit: AdaptiveLimit,
    in_use: ByLane<u64>,
    /// The parts of `in_use.workload` that the two small classes hold.
    single_seats: u64,
    small_list_seats: u64,
}

impl Endpoint {
    pub(super) fn in_use(&self) -> u64 {
        self.in_use.critical + self.in_use.system + self.in_use.workload
    }

    /// The last request may exceed the limit, or a large one would never fit between small ones.
    fn has_room(&self, lane: Lane) -> bool {
        let limit = self.limit.seats();
        match lane {
            Lane::Critical => true,
            Lane::System => self.in_use.system < limit,
            // A quarter is kept for workloads, so that higher lanes cannot starve them.
            _ => self.in_use() < limit || self.in_use.workload < limit / 4,
        }
    }

    /// Whether a small request of a light client may go ahead of the queue.
    ///
    /// Running lists can exceed any total: the limit falls, they outgrow their estimates, or they
    /// take their seats back after a wait. So each small class also has a limit's worth to itself.
    fn has_reserve(&self, class: Class) -> bool {
        let of_class = match class {
            Class::Single => self.single_seats,
            Class::SmallList => self.small_list_seats,
            Class::LargeList => return false,
        };
        let limit = self.limit.seats();
        of_class < limit || self.in_use.workload < 2 * limit + SEATS_MAX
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
            single_seats: 0,
            small_list_seats: 0,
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
            self.all.retain(|it| it.is_usable || it.in_use() > 0);
        }
        for endpoint in &mut self.all {
            let in_use = endpoint.in_use();
            endpoint.limit.adjust(in_use, now);
        }
    }

    /// The endpoints to probe at this tick. Nothing depends on the probes of one with few seats in
    /// use, so it gets few.
    pub(super) fn start_probes(&mut self, now: Instant) -> impl Iterator<Item = Arc<str>> {
        self.all.iter_mut().filter_map(move |it| {
            let is_busy = 2 * it.in_use() >= LIMIT_MIN;
            it.limit
                .probes
                .start(is_busy, now)
                .then(|| it.url.clone())?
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

    pub(super) fn with_room(&self, lane: Lane) -> Option<u64> {
        self.emptiest(|it| it.has_room(lane))
    }

    pub(super) fn with_reserve(&self, class: Class) -> Option<u64> {
        self.emptiest(|it| it.has_reserve(class))
    }

    fn emptiest(&self, accepts: impl Fn(&Endpoint) -> bool) -> Option<u64> {
        let candidates = self.usable().filter(|it| accepts(it));
        candidates.max_by_key(|it| it.free()).map(|it| it.id)
    }

    /// The URL of `id` if the choice matters, because another endpoint is at its limit.
    pub(super) fn preference(&self, id: u64) -> Option<Arc<str>> {
        let matters = self.usable().any(|it| it.id != id && it.free() <= 0);
        let chosen = self.all.iter().find(|it| matters && it.id == id);
        chosen?.url.clone()
    }

    /// Changes the seats that a request holds at an endpoint.
    pub(super) fn resize(&mut self, id: u64, lane: Lane, class: Class, from: u64, to: u64) {
        let Some(endpoint) = self.get(id) else {
            return;
        };
        let resize = |seats: &mut u64| *seats = seats.saturating_sub(from) + to;
        resize(endpoint.in_use.get_mut(lane));
        match (lane, class) {
            (Lane::Workload, Class::Single) => resize(&mut endpoint.single_seats),
            (Lane::Workload, Class::SmallList) => resize(&mut endpoint.small_list_seats),
            _ => {}
        }
    }
}
