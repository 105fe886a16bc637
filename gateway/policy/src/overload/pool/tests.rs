//! Seeded runs of random requests, with a check of all accounts after each step.

use std::collections::BTreeMap;
use std::hash::BuildHasher as _;

use foldhash::quality::FixedState;
use http::Method;
use sluice_core::cost::CostModel;
use sluice_core::priority::Lane;
use sluice_core::runtime::clock;

use super::room::Candidate;
use super::*;
use crate::overload::TICK;
use crate::overload::sizes::{Finding, ObjectQuery, Payload};
use crate::test_request;

const URLS: [&str; 3] = ["a", "b", "c"];
const STEPS: usize = 1000;

/// Each `#` stands for one of a few numbers.
const REQUESTS: [(&str, &str); 10] = [
    ("GET", "/apis/example.com/v1/kind#s"),
    ("GET", "/apis/example.com/v1/kind#s"),
    ("GET", "/apis/example.com/v1/kind0s"),
    ("GET", "/api/v1/pods?labelSelector=app-#"),
    ("GET", "/api/v1/pods?watch=1&resourceVersion=1"),
    ("GET", "/apis/example.com/v1/kind#s/object-#"),
    ("PATCH", "/apis/example.com/v1/kind#s/object"),
    ("POST", "/apis/example.com/v1/kind#s"),
    (
        "POST",
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
    ),
    ("PUT", "/apis/coordination.k8s.io/v1/namespaces/a/leases/#"),
];

struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 += 1;
        FixedState::default().hash_one(self.0) % end
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[usize::try_from(self.below(all.len() as u64)).unwrap()]
    }
}

struct Model {
    random: Random,
    pool: Pool,
    costs: Arc<CostModel>,
    usable: Vec<Arc<str>>,
    now: Instant,
}

impl Model {
    fn new(seed: u64) -> Self {
        let now = clock::now();
        Model {
            random: Random(seed << 32),
            pool: Pool::new(Duration::from_secs(10), now),
            costs: Arc::default(),
            usable: Vec::new(),
            now,
        }
    }

    fn step(&mut self) {
        match self.random.below(100) {
            0..44 => self.arrive(),
            44..60 => self.respond(),
            60..66 => self.with_any(|pool, id, now| pool.finish(id, None, now)),
            66..70 => self.with_any(|pool, id, now| _ = pool.claim(id, now)),
            70..76 => self.with_any(|pool, id, _| pool.follow(id, Arc::default())),
            76..99 => self.tick(),
            _ => {
                let urls = URLS.into_iter().filter(|_| self.random.below(2) == 0);
                self.usable = urls.map(Arc::from).collect();
                self.tick();
            }
        }
    }

    /// A burst of equal requests.
    fn arrive(&mut self) {
        let random = &mut self.random;
        let (method, uri) = random.pick(&REQUESTS);
        let uri = uri.replace('#', &random.below(3).to_string());
        let info = test_request(method.parse::<Method>().unwrap(), &uri);
        let payload = Payload {
            body_bytes: (method != "GET").then(|| random.pick(&[100, 200_000])),
            is_partial: false,
        };
        let lane = match random.below(8) {
            _ if method == "PUT" => Lane::Critical,
            0 => Lane::System,
            _ => Lane::Workload,
        };
        let hasher = FixedState::default();
        let client = random.below(3);
        let bound_to = (method == "POST").then(|| random.pick(&URLS));
        for _ in 0..random.pick(&[1, 1, 1, 1, 1, 1, 2, 10]) {
            let list = self.costs.estimate_work("prod", &info, self.now);
            let query = ObjectQuery::of(&info, payload, lane == Lane::Critical, &hasher);
            let estimate = match (list.map(Box::new), query) {
                (Some(list), _) => Estimate::List { list },
                (None, Some(query)) => Estimate::Object { query },
                (None, None) => Estimate::OneSeat,
            };
            let arrival = Arrival {
                user: &Arc::default(),
                client,
                lane,
                fallback_lane: Lane::Workload,
                estimate,
                resource: hasher.hash_one(info.resource()),
                bound_to,
                is_exempt: random.below(40) == 0,
                is_observed: random.below(20) == 0,
                watches_one_object: false,
            };
            let source = random.below(2);
            let ranks = || Ranks { client, source };
            self.pool.join(arrival, ranks, self.now);
        }
    }

    fn pick(&mut self, accepts: fn(&Request) -> bool) -> Option<u64> {
        let requests = self.pool.requests.iter();
        let accepted = requests.filter(|(_, request)| accepts(request));
        let mut ids = Vec::from_iter(accepted.map(|(id, _)| *id));
        ids.sort_unstable();
        (!ids.is_empty()).then(|| self.random.pick(&ids))
    }

    fn with_any(&mut self, action: fn(&mut Pool, u64, Instant)) {
        if let Some(id) = self.pick(|_| true) {
            action(&mut self.pool, id, self.now);
        }
    }

    /// A response comes from any endpoint, and shows a size.
    fn respond(&mut self) {
        let Some(id) = self.pick(|request| matches!(request.state, State::Running { .. })) else {
            return;
        };
        self.pool.place(id, self.random.pick(&URLS), false);
        match &self.pool.requests[&id].estimate {
            Estimate::List { list } => {
                let bytes = self.random.pick(&[1000, 2_000_000, 60_000_000]);
                list.record(bytes, self.now);
            }
            Estimate::Object { query } => {
                let finding = Finding::Seats(self.random.pick(&[1, 1, 25]));
                self.pool.sizes.record(query, finding);
            }
            Estimate::OneSeat => {}
        }
        self.pool.finish(id, Some(self.random.below(50)), self.now);
    }

    fn tick(&mut self) {
        self.now += TICK;
        self.pool.tick(&self.usable, self.now);
        for url in Vec::from_iter(self.pool.start_probes(self.now)) {
            let took = Duration::from_millis(if &*url == "a" { 60 } else { 1 });
            self.pool.endpoints.record_probe(&url, took, self.now);
        }
    }
}

/// Recomputes the accounts from the requests.
fn check_accounts(pool: &Pool) {
    // Running and waiting requests, and the seats of each.
    let mut flows = BTreeMap::<u64, [u64; 4]>::new();
    // Running, waiting, and waiting in the lane's own queue.
    let mut lanes = ByLane::<[usize; 3]>::default();
    // Trials, and requests at the gate.
    let mut gates = BTreeMap::<u64, [usize; 2]>::new();
    let mut holdings = Vec::new();
    let mut leases = LeaseRequests::default();
    for request in pool.requests.values() {
        let flow = flows.entry(request.key.id()).or_default();
        let lane = lanes.get_mut(request.key.lane);
        if let State::Running { endpoint, .. } = request.state {
            flow[0] += 1;
            flow[2] += request.seats;
            lane[0] += 1;
            holdings.push((endpoint, request.holding()));
        } else {
            flow[1] += 1;
            flow[3] += request.seats;
            lane[1] += 1;
            if request.class() == Class::Unsized {
                gates.entry(request.gate).or_default()[1] += 1;
            } else {
                lane[2] += 1;
            }
        }
        if request.is_trial {
            gates.entry(request.gate).or_default()[0] += 1;
        }
        if let Some(lease) = request.lease {
            leases.add(lease);
        }
    }
    let kept_flows = pool.flows.iter().map(|(id, flow)| {
        let [running, waiting] = [flow.running, flow.waiting].map(|count| count as u64);
        let counts = [running, waiting, flow.running_seats, flow.waiting_seats];
        (*id, counts)
    });
    assert_eq!(BTreeMap::from_iter(kept_flows), flows);
    for lane in Lane::ALL {
        let counts = pool.counts.get(lane);
        let running = usize::try_from(counts.running).unwrap();
        let kept = [running, counts.waiting, pool.queues.get(lane).len()];
        assert_eq!(kept, *lanes.get(lane), "{lane:?}");
    }
    let used_gates = pool.gates.iter().filter(|(_, gate)| !gate.is_unused());
    let kept_gates = used_gates.map(|(key, gate)| (*key, [gate.trials, gate.queue.len()]));
    assert_eq!(BTreeMap::from_iter(kept_gates), gates);
    assert_eq!(pool.leases, leases);
    pool.endpoints.assert_held(&holdings);
}

/// Every request that has had to wait still does, or has been counted by how its wait ended.
fn check_waits(pool: &Pool) {
    let total = |count: fn(&Counts) -> u64| -> u64 {
        let lanes = Lane::ALL.into_iter();
        lanes.map(|lane| count(pool.counts.get(lane))).sum()
    };
    let requests = pool.requests.values();
    let waiting = requests.filter(|request| matches!(request.state, State::Waiting { .. }));
    let enforced = waiting.filter(|request| request.observed().is_none());
    let mut accounted = enforced.count() as u64;
    let mut rejected = 0;
    for counts in pool.waits.values() {
        accounted += counts.admitted + counts.rejected + counts.cancelled;
        rejected += counts.rejected;
    }
    assert_eq!(accounted, total(|counts| counts.queued));
    assert_eq!(rejected, total(|counts| counts.rejected));
}

/// The next request of each flow has a reason to wait, and no gate with a queue has room.
fn check_nothing_could_start(pool: &Pool) {
    let endpoints = pool.endpoints.usable().count();
    let lanes = Lane::ALL.map(|lane| pool.queues.get(lane));
    let gates = pool.gates.values().map(|gate| &gate.queue);
    for queue in gates.chain(lanes) {
        for turn in queue.sections().flat_map(|section| queue.turns(section)) {
            let request = &pool.requests[&turn.position.id];
            let room = pool.room_for(Candidate::waiting(request));
            assert!(room.is_err(), "{room:?} for {request:?}");
            if request.class() == Class::Unsized {
                let gate = &pool.gates[&request.gate];
                let is_list = request.estimate.is_list();
                assert!(!gate.has_room(is_list, endpoints), "{gate:?}");
            }
        }
    }
}

#[test]
fn the_accounts_agree_and_nothing_waits_that_could_start() {
    let mut reasons = HashSet::default();
    for seed in 0..8 {
        println!("seed {seed}");
        let mut model = Model::new(seed);
        for _ in 0..STEPS {
            model.step();
            check_accounts(&model.pool);
            check_waits(&model.pool);
            check_nothing_could_start(&model.pool);
        }
        reasons.extend(model.pool.waits.keys().copied());
        while !model.pool.requests.is_empty() {
            model.with_any(|pool, id, now| pool.finish(id, None, now));
        }
        model.tick();
        // Without requests, this shows that every count is zero.
        check_accounts(&model.pool);
        check_waits(&model.pool);
        assert!(model.pool.gates.is_empty());
    }
    // The runs must be crowded enough to prove something.
    assert!(reasons.len() >= 6, "only {reasons:?}");
}
