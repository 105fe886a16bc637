//! A simulation of the apiservers' rings and of Go's collector, behind independent gateways.

use std::collections::VecDeque;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;
use tokio::time::{sleep, sleep_until};

use super::super::ring::DEFAULT_WINDOW;
use super::*;
use crate::overload::TICK;

/// The program and its stacks.
const OUTSIDE_HEAP: u64 = 150 * MB;
/// A write allocates this many times what stays of it.
const GARBAGE_FACTOR: u64 = 15;
const SEATS: usize = 8;

#[derive(Default)]
struct Ring {
    /// When each was stored, and the live bytes that only the ring keeps.
    versions: VecDeque<(Instant, u64)>,
    doublings: u32,
    received: u64,
    objects: u64,
}

#[derive(Default)]
pub(super) struct Process {
    pub(super) live: u64,
    pub(super) go_limit: Option<u64>,
    pub(super) is_gone: bool,
    rings: BTreeMap<&'static str, Ring>,
    heap: u64,
    marked: u64,
    next_gc: u64,
    resident: u64,
}

impl Process {
    /// One that has just started, and takes `resident` bytes.
    pub(super) fn new(resident: u64) -> Self {
        let mut process = Process::default();
        process.rings.entry(WORKFLOWS).or_default();
        process.live = (resident - OUTSIDE_HEAP) / 2;
        process.resident = resident;
        process.allocate(0);
        process
    }

    /// The new ring of workflows is empty, and counts in the old series.
    pub(super) fn update_definition(&mut self) {
        let ring = self.rings.get_mut(WORKFLOWS).unwrap();
        self.live -= ring.versions.drain(..).map(|(_, live)| live).sum::<u64>();
        ring.doublings = 0;
    }

    /// As `resizeCacheLocked` and `updateCache` do. The rings of a CRD's versions move together.
    fn store(&mut self, crowd: Crowd, copies: u64, window: Duration) {
        let ring = self.rings.entry(crowd.resource).or_default();
        let length = ring.versions.len();
        if length == 100 << ring.doublings {
            if clock::since(ring.versions[0].0) < window {
                ring.doublings += 1;
            } else if clock::since(ring.versions[length - length / 4].0) > window {
                ring.doublings = ring.doublings.saturating_sub(1);
            }
        }
        while ring.versions.len() >= 100 << ring.doublings {
            self.live -= ring.versions.pop_front().unwrap().1;
        }
        let live = crowd.bytes * crowd.real_factor / 2 * copies;
        let old_version = if crowd.method == "PUT" { live } else { 0 };
        ring.versions.push_back((clock::now(), old_version));
        ring.received += copies;
        ring.objects = ring.objects.max(crowd.objects);
        self.live += live;
        self.allocate(live * GARBAGE_FACTOR);
    }

    fn allocate(&mut self, bytes: u64) {
        self.heap += bytes;
        let touched = self.heap.min(self.next_gc) + OUTSIDE_HEAP;
        self.resident = self.resident.max(touched);
        if self.heap >= self.next_gc {
            self.marked = self.live;
            self.heap = self.live;
            let soft = self.go_limit.map_or(u64::MAX, |limit| limit - OUTSIDE_HEAP);
            self.next_gc = soft.clamp(self.live + self.live / 10, 2 * self.live);
        }
    }

    /// Other requests allocate 10 MB a second, and the scavenger returns 2 MB.
    fn idle_for_a_tick(&mut self) {
        self.allocate(MB);
        if self.resident > self.next_gc + OUTSIDE_HEAP {
            self.resident -= MB / 5;
        }
    }

    fn reading(&self, hides_rings: bool) -> MemoryReading {
        let series = |value: fn(&Ring) -> u64| {
            let rings = self.rings.iter().filter(|_| !hides_rings);
            BTreeMap::from_iter(rings.map(|(name, ring)| ((*name).to_owned(), value(ring))))
        };
        MemoryReading {
            resident: self.resident,
            next_gc: self.next_gc,
            go_limit: self.go_limit,
            live_heap: Some(self.marked),
            database: None,
            versions: series(|ring| ring.received),
            capacities: series(|ring| 100 << ring.doublings),
            objects: series(|ring| ring.objects),
        }
    }
}

/// Workers that each make one write at a time, and follow `Retry-After`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Crowd {
    pub(super) resource: &'static str,
    pub(super) method: &'static str,
    pub(super) bytes: u64,
    /// The resident bytes for each byte of an object.
    pub(super) real_factor: u64,
    /// Those of its resource.
    pub(super) objects: u64,
    pub(super) accounts: u32,
    pub(super) workers: u32,
    /// From the start of a worker's write to that of its next.
    pub(super) period: Duration,
    pub(super) writes: u64,
    /// The bytes of objects that an apiserver can store in a second.
    pub(super) speed: u64,
}

/// What a crowd has seen during [`Model::run`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Seen {
    pub(super) stored: u64,
    pub(super) delayed: u64,
    pub(super) rejected: u64,
    pub(super) last_write: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// The highest resident size, as a percentage of the limit.
    pub(super) peak: u64,
    pub(super) scrapes: u64,
    /// In the order in which the crowds were added.
    pub(super) crowds: BTreeMap<usize, Seen>,
}

#[derive(Default)]
pub(super) struct State {
    /// Each has its index as its endpoint.
    pub(super) processes: Vec<Process>,
    pub(super) limit: u64,
    pub(super) request_timeout: Option<Duration>,
    /// Those of the workflows beside the first.
    pub(super) further_versions: u64,
    pub(super) scrape_time: Duration,
    pub(super) hides_rings: bool,
    gateways: Vec<Arc<Overload>>,
    /// The writes that each crowd has begun.
    begun: Vec<u64>,
    outcome: Outcome,
}

/// Its workers end with the runtime. They write directly until [`Model::start_gateways`].
#[derive(Clone, Default)]
pub(super) struct Model(Arc<Mutex<State>>);

impl Model {
    pub(super) fn new(resident: u64, limit: u64) -> Self {
        let model = Model::default();
        model.state().processes.push(Process::new(resident));
        model.state().limit = limit;
        model.state().scrape_time = Duration::from_millis(300);
        model
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// They replace the first of those that run.
    pub(super) fn start_gateways(&self, count: usize) {
        let mut state = self.state();
        let limit = MemoryLimit::Configured(state.limit);
        let endpoints = (0..state.processes.len()).map(|index| (index.to_string().into(), limit));
        let limits = ControlPlaneLimits {
            memory: endpoints.collect(),
            request_timeout: state.request_timeout,
            ..ControlPlaneLimits::default()
        };
        let replaced = ..count.min(state.gateways.len());
        let new = (0..count).map(|_| policy(Mode::Enforce, limits.clone()));
        state.gateways.splice(replaced, new);
    }

    pub(super) fn add(&self, crowd: Crowd) {
        let index = self.state().begun.len();
        self.state().begun.push(0);
        let seats = Arc::new(Semaphore::new(SEATS));
        for number in 0..crowd.workers {
            tokio::spawn(self.clone().work(crowd, index, number, Arc::clone(&seats)));
        }
    }

    pub(super) async fn run(&self, seconds: u64) -> Outcome {
        let end = clock::now() + Duration::from_secs(seconds);
        while clock::now() < end {
            sleep(TICK).await;
            let state = &mut *self.state();
            for process in &mut state.processes {
                process.idle_for_a_tick();
                state.outcome.peak = state.outcome.peak.max(process.resident * 100 / state.limit);
            }
            for gateway in state.gateways.clone() {
                self.tick(state, &gateway);
            }
        }
        std::mem::take(&mut self.state().outcome)
    }

    fn tick(&self, state: &mut State, gateway: &Arc<Overload>) {
        let now = clock::now();
        let serving = (0..state.processes.len()).filter(|index| !state.processes[*index].is_gone);
        let serving = Vec::from_iter(serving.map(|index| index.to_string().into()));
        gateway.memory.lock().tick(&serving, now);
        for endpoint in gateway.start_memory_readings(None, now) {
            state.outcome.scrapes += 1;
            if gateway
                .start_version_lookups(now)
                .contains(&WORKFLOWS.into())
            {
                gateway.record_served_versions(WORKFLOWS, 1 + state.further_versions);
            }
            let process = &state.processes[endpoint.parse::<usize>().unwrap()];
            let (time, reading) = if process.is_gone {
                (Duration::from_secs(20), Err(io::Error::other("timeout")))
            } else {
                (state.scrape_time, Ok(process.reading(state.hides_rings)))
            };
            let gateway = Arc::clone(gateway);
            tokio::spawn(async move {
                sleep(time).await;
                gateway.record_memory(&endpoint, reading, clock::now());
            });
        }
    }

    fn note(&self, index: usize, change: impl FnOnce(&mut Seen)) {
        change(self.state().outcome.crowds.entry(index).or_default());
    }

    async fn work(self, crowd: Crowd, index: usize, number: u32, seats: Arc<Semaphore>) {
        sleep(crowd.period * number / crowd.workers).await;
        let client = format!("{index}-{}", number % crowd.accounts);
        let (resource, group) = crowd.resource.split_once('.').unwrap();
        let uri = format!("/apis/{group}/v1/namespaces/a/{resource}/b");
        let info = request(crowd.method.parse().unwrap(), &uri);
        while self.state().begun[index] < crowd.writes {
            let next = clock::now() + crowd.period;
            self.state().begun[index] += 1;
            let (seat, charge) = loop {
                let seat = seats.acquire().await;
                let gateways = self.state().gateways.clone();
                let gateway = gateways.iter().cycle().nth(number as usize);
                let charge = gateway.and_then(|it| charge_of(it, &client, &info, crowd.bytes));
                let mut charge = match charge {
                    Some(charge) if charge.is_over_allowance() => charge,
                    admitted => break (seat, admitted),
                };
                drop(seat);
                self.note(index, |seen| seen.delayed += 1);
                if charge.wait().await.is_ok() {
                    break (seats.acquire().await, Some(charge));
                }
                self.note(index, |seen| seen.rejected += 1);
                sleep(Duration::from_secs(5)).await;
            };
            sleep(Duration::from_millis(
                crowd.bytes * SEATS as u64 * 1000 / crowd.speed,
            ))
            .await;
            self.store(crowd, index);
            charge
                .into_iter()
                .for_each(|charge| charge.record(crowd.bytes, clock::now()));
            drop(seat);
            sleep_until(next.into()).await;
        }
    }

    fn store(&self, crowd: Crowd, index: usize) {
        self.note(index, |seen| seen.stored += 1);
        self.note(index, |seen| seen.last_write = Some(clock::now()));
        let state = &mut *self.state();
        let copies = 1 + state.further_versions * u64::from(crowd.resource == WORKFLOWS);
        let timeout = state.request_timeout.unwrap_or_default();
        let window = DEFAULT_WINDOW.max(timeout + Duration::from_secs(15));
        for process in &mut state.processes {
            process.store(crowd, copies, window);
        }
    }
}
