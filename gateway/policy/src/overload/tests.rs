//! The pool under a simulated clock, and the permit with real response bodies.

mod bound;
mod capacity;
mod first_watches;
mod leases;
mod objects;
mod observing;
mod reasons;
mod reserve;
mod slow_readers;
mod trials;

use std::net::Ipv4Addr;

use bytes::Bytes;
use http::{Method, Response};
use sluice_core::body::Body;
use sluice_core::cost::BYTES_PER_UNIT;

use super::body::Progress;
use super::limit::{LIMIT_INITIAL, LIMIT_MIN};
use super::*;
use crate::test_request as request;
use tokio::sync::oneshot;

const MAX_WAIT: Duration = Duration::from_secs(10);
const SECOND: Duration = Duration::from_secs(1);
const PROMPT: Duration = Duration::from_millis(1);
const LARGE: u64 = 265;

fn user(name: &str, groups: &[&str]) -> Arc<UserInfo> {
    Arc::new(UserInfo {
        name: name.to_owned(),
        groups: groups.iter().map(|it| (*it).to_owned()).collect(),
        ..UserInfo::default()
    })
}

/// A pool with a clock that is moved by hand.
struct Simulation {
    pool: Pool,
    costs: Arc<CostModel>,
    now: Instant,
    urls: Vec<Arc<str>>,
    /// How long the probes of endpoint `a` take; `None` if they fail. Those of others are prompt.
    latency: Option<Duration>,
    /// The resource of the lists that are sent.
    resource: u64,
    /// The endpoint that the requests are bound to.
    bound_to: Option<&'static str>,
    waiting: Vec<(u64, oneshot::Receiver<()>)>,
    /// Of every request that has had to wait.
    reasons: HashMap<u64, LastReason>,
}

impl Simulation {
    fn new(urls: &[&str]) -> Self {
        let now = clock::now();
        let mut simulation = Simulation {
            pool: Pool::new(MAX_WAIT, now),
            costs: Arc::default(),
            now,
            urls: urls.iter().map(|it| Arc::from(*it)).collect(),
            latency: Some(PROMPT),
            resource: 0,
            bound_to: None,
            waiting: Vec::new(),
            reasons: HashMap::default(),
        };
        simulation.pass(TICK);
        simulation
    }

    fn pass(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / TICK.as_millis() {
            self.now += TICK;
            self.pool.tick(&self.urls, self.now);
            let due: Vec<_> = self.pool.start_probes(self.now).collect();
            for url in due {
                if let Some(took) = if &*url == "a" {
                    self.latency
                } else {
                    Some(PROMPT)
                } {
                    self.pool
                        .endpoints
                        .record_probe(&url, took, self.now + took);
                }
            }
        }
    }

    /// A list of `resource`. Those with the same `label` have the same size.
    fn selected(&self, label: u64) -> ListCost {
        let resource = self.resource;
        let uri = format!("/apis/example.com/v1/kind{resource}s?labelSelector=label-{label}");
        let info = request(Method::GET, &uri);
        self.costs.estimate("prod", &info, self.now).unwrap()
    }

    /// Sends a request of one seat, or else a list that has just been seen to have this cost.
    fn send(&mut self, client: u64, source: u64, lane: Lane, cost: u64) -> (u64, bool) {
        if cost == 1 {
            return self.join(client, source, lane, Estimate::OneSeat);
        }
        let list = Box::new(self.selected(cost));
        list.record((cost - 1) * BYTES_PER_UNIT, self.now);
        self.join(client, source, lane, Estimate::List { list })
    }

    /// The request's id, and whether it started at once. A client's number is also its rank.
    fn join(&mut self, client: u64, source: u64, lane: Lane, estimate: Estimate) -> (u64, bool) {
        let arrival = Arrival {
            user: &user("client", &[]),
            client,
            lane,
            fallback_lane: Lane::Workload,
            estimate,
            bound_to: self.bound_to,
            resource: self.resource,
            is_exempt: false,
            is_observed: false,
            watches_one_object: false,
        };
        match self
            .pool
            .join(arrival, || Ranks { client, source }, self.now)
        {
            (id, Joined::Running) => (id, true),
            (id, Joined::Waiting(woken, reason)) => {
                self.reasons.insert(id, reason);
                self.waiting.push((id, woken));
                (id, false)
            }
            (_, Joined::WouldWait(_)) => unreachable!("the request is not observed"),
        }
    }

    fn list(&mut self, client: u64) -> u64 {
        self.send(client, 0, Lane::Workload, LARGE).0
    }

    /// The requests that have started, and those that were shed, since the last call.
    fn woken(&mut self) -> (Vec<u64>, Vec<u64>) {
        let is_woken = |waiter: &mut (u64, oneshot::Receiver<()>)| {
            waiter.1.try_recv() == Err(oneshot::error::TryRecvError::Closed)
        };
        let woken: Vec<_> = self
            .waiting
            .extract_if(.., is_woken)
            .map(|it| it.0)
            .collect();
        woken
            .into_iter()
            .partition(|id| self.pool.claim(*id, self.now))
    }

    fn finish(&mut self, id: u64) -> Vec<u64> {
        self.pool.finish(id, None, self.now);
        self.woken().0
    }

    /// The seats in use at the first endpoint.
    fn in_use(&self) -> u64 {
        self.pool.endpoints.usable().next().unwrap().in_use()
    }

    fn limits(&self) -> Vec<u64> {
        self.pool
            .endpoints
            .usable()
            .map(|it| it.limit.seats())
            .collect()
    }
}

#[test]
fn a_flood_of_lists_delays_neither_higher_lanes_nor_small_requests() {
    let mut sim = Simulation::new(&["a"]);
    let started = (0..300)
        .filter(|_| sim.send(1, 0, Lane::Workload, LARGE).1)
        .count();
    assert_eq!(started, 2);
    assert!(sim.send(2, 0, Lane::Critical, 1).1);
    assert!(sim.send(3, 0, Lane::System, LARGE).1);
    assert!(sim.send(4, 0, Lane::Workload, 1).1);
    assert!(
        sim.send(1, 0, Lane::Workload, 1).1,
        "the flooder's own gets"
    );
}

#[test]
fn a_flood_of_leases_loses_its_priority() {
    let mut sim = Simulation::new(&["a"]);
    let started = (0..1000)
        .filter(|_| sim.send(1, 0, Lane::Critical, 1).1)
        .count();
    assert_eq!(started as u64, LIMIT_INITIAL);
    assert!(sim.send(2, 0, Lane::Critical, 1).1);
}

#[test]
fn clients_get_equal_cost_however_many_requests_they_send() {
    let mut sim = Simulation::new(&["a"]);
    let flood: Vec<_> = (0..300).map(|_| sim.list(1)).collect();
    let modest: Vec<_> = (0..100)
        .map(|_| sim.send(2, 0, Lane::Workload, LARGE / 2).0)
        .collect();
    let mut running = flood.first().copied();
    let mut order = Vec::new();
    for _ in 0..30 {
        running = sim.finish(running.unwrap()).pop();
        order.extend(running);
    }
    let of_modest = order.iter().filter(|id| modest.contains(id)).count();
    assert!((19..=21).contains(&of_modest), "{of_modest} of 30");
}

#[test]
fn the_same_sources_of_one_account_are_served_first_and_the_last_are_shed() {
    let mut sim = Simulation::new(&["a"]);
    let running = sim.list(1);
    sim.list(1);
    let ids: Vec<_> = (1..=1500)
        .rev()
        .map(|source| sim.send(1, source, Lane::Workload, LARGE).0)
        .collect();
    let (first_page, _) = sim.send(1, 0, Lane::Workload, LARGE);
    assert_eq!(sim.woken().1, ids.get(..1).unwrap());
    let (second_page, _) = sim.send(1, 0, Lane::Workload, LARGE);
    assert_eq!(sim.finish(running), [first_page]);
    assert_eq!(sim.finish(first_page), [second_page]);
}

#[test]
fn a_herd_of_accounts_is_thinned_by_rank_only_once_the_queue_stands() {
    let mut sim = Simulation::new(&["a"]);
    let running = sim.list(0);
    sim.list(0);
    let herd: Vec<_> = (1..=100).map(|client| sim.list(client)).collect();
    assert_eq!(sim.woken(), (vec![], vec![]));
    sim.now += MAX_WAIT / 2;
    assert_eq!(sim.finish(running).len(), 1);
    let late = sim.list(101);
    let (_, shed) = sim.woken();
    assert_eq!(shed, [herd.get(9..).unwrap(), &[late]].concat());
}

#[test]
fn a_client_that_stops_reading_gives_up_its_seats() {
    let mut sim = Simulation::new(&["a"]);
    let stalled = [sim.list(1), sim.list(1)];
    let others = [sim.list(2), sim.list(2)];
    for id in stalled {
        sim.pool.follow(id, Arc::new(Progress::default()));
    }
    sim.pass(8 * TICK);
    assert_eq!(sim.woken().0, others);
}

#[test]
fn shed_clients_leave_nothing_behind_and_the_queue_is_bounded() {
    let mut sim = Simulation::new(&["a"]);
    for client in 0..12_000 {
        sim.list(client);
    }
    assert_eq!(sim.pool.flows.len(), 10_002);
}

fn overload(settings: Settings) -> Overload {
    let overload = Overload::new("prod", settings, Arc::default(), clock::now());
    overload.tick(|_| vec!["a".into()], clock::now());
    overload
}

/// Makes each list of all objects of `resource` take the most seats.
fn set_large(overload: &Overload, group: &str, resource: &str) {
    let costs = &overload.costs;
    costs.set_size("prod", group, resource, 10_000_000, clock::now());
}

fn enter(overload: &Overload, uri: &str, now: Instant) -> Entry {
    let agent = user("agent", &[]);
    let caller = Caller::new(&agent, Ipv4Addr::LOCALHOST.into());
    overload.enter(&request(Method::GET, uri), caller, now)
}

fn has_started(entry: &mut Entry) -> bool {
    match &mut entry.joined {
        Joined::Waiting(woken, _) => woken.try_recv() == Err(oneshot::error::TryRecvError::Closed),
        _ => true,
    }
}

fn in_use(overload: &Overload) -> u64 {
    overload.status(clock::now()).endpoints.remove(0).in_use
}

#[tokio::test(start_paused = true)]
async fn a_request_that_waits_too_long_gets_a_jittered_429() {
    let overload = overload(Settings::new("default", MAX_WAIT));
    let mut entries: Vec<_> = (0..100)
        .map(|_| enter(&overload, "/api/v1/pods", clock::now()))
        .collect();
    let mut waits = Vec::new();
    for entry in entries.split_off(2) {
        let refusal = overload.wait(entry).await.unwrap_err();
        assert_eq!(refusal.code, 429);
        waits.push(refusal.retry_after.unwrap());
    }
    let busy = waits.get(..60).unwrap();
    let last = waits.last().unwrap();
    assert!(
        busy.iter().all(|it| (15..=30).contains(it)) && *last <= 2,
        "{waits:?}"
    );
    assert!(busy.iter().any(|it| Some(it) != busy.first()));
    drop(entries);
    assert_eq!(in_use(&overload), 0);
}

#[tokio::test]
async fn a_list_holds_its_seats_until_it_is_sent_and_teaches_its_size() {
    let bookmark = r#"{"type":"BOOKMARK","object":{"k8s.io/initial-events-end":"true"}}"#;
    let streaming = "/api/v1/pods?watch=1&sendInitialEvents=true&allowWatchBookmarks=true";
    for uri in ["/api/v1/pods", streaming] {
        let overload = overload(Settings::new("default", MAX_WAIT));
        let permit = overload
            .wait(enter(&overload, uri, clock::now()))
            .await
            .unwrap();
        let body = Body::from(Bytes::from(format!(
            "{}\n{bookmark}\n",
            "x".repeat(500_000)
        )));
        let response = Response::builder().header("content-type", "application/json");
        let info = request(Method::GET, uri);
        let (response, price) =
            permit.respond(&info, Some("a"), response.body(body).unwrap(), clock::now());
        assert_eq!(in_use(&overload), 1);
        let sent = response
            .into_body()
            .collect_up_to(1 << 20)
            .await
            .unwrap()
            .len();
        assert_eq!((in_use(&overload), price.units(sent as u64)), (0, 6));
        let _again = enter(&overload, uri, clock::now());
        assert_eq!(in_use(&overload), 6);
    }
}

#[test]
fn a_client_is_excessive_only_after_a_lasting_overload() {
    let mut settings = Settings::new("default", MAX_WAIT);
    let second = Duration::from_secs(1);
    settings.client_breakers = Some(ClientBreakers {
        factor: 10,
        after: 3 * second,
        open_for: second,
        ramp_over: second,
    });
    let overload = overload(settings);
    set_large(&overload, "", "pods");
    let start = clock::now();
    let entries: Vec<_> = (0..50)
        .map(|_| enter(&overload, "/api/v1/pods", start))
        .collect();
    assert!(overload.excessive_clients(start).is_empty());
    let timed_out = entries.last().unwrap().permit.id.unwrap();
    overload.main.lock().claim(timed_out, start + MAX_WAIT);
    let found = |after| overload.excessive_clients(start + MAX_WAIT + after * second);
    assert!(found(0).is_empty() && found(2).is_empty());
    assert_eq!(found(3), [(user("agent", &[]), 24)]);
}

#[test]
fn an_impersonator_is_the_client_whatever_name_it_uses() {
    let overload = overload(Settings::new("default", MAX_WAIT));
    let real = user("proxy", &[]);
    let names = [user("a", &[]), user("b", &[])];
    let _entries = names.each_ref().map(|name| {
        let mut caller = Caller::new(name, Ipv4Addr::LOCALHOST.into());
        caller.impersonator = Some(&real);
        overload.enter(&request(Method::GET, "/api"), caller, clock::now())
    });
    let clients = overload.status(clock::now()).clients;
    let clients: Vec<_> = clients.iter().map(|it| (&*it.client, it.seats)).collect();
    assert_eq!(clients, [("proxy", 2)]);
}

#[test]
fn lanes_follow_the_request_and_the_real_caller() {
    let added = Settings::new("default", MAX_WAIT).with_system(&[], &["sre".to_owned()]);
    let overload = overload(added.unwrap());
    let account = |name: &str| user(&format!("system:serviceaccount:kube-system:{name}"), &[]);
    let node = user("system:node:a", &["system:nodes"]);
    let plain = user("plain", &[]);
    let lease = "/apis/coordination.k8s.io/v1/namespaces/a/leases/b";
    for (who, method, uri, lane) in [
        (
            &node,
            Method::PATCH,
            "/api/v1/nodes/a/status",
            Lane::Critical,
        ),
        (&plain, Method::PUT, lease, Lane::Critical),
        (&plain, Method::GET, "/readyz/etcd", Lane::Critical),
        (
            &plain,
            Method::PATCH,
            "/api/v1/nodes/a/status",
            Lane::Workload,
        ),
        (&node, Method::GET, "/api/v1/pods", Lane::Workload),
        (
            &account("job-controller"),
            Method::GET,
            "/api/v1/pods",
            Lane::System,
        ),
        (
            &account("generic-garbage-collector"),
            Method::GET,
            "/api",
            Lane::System,
        ),
        (
            &account("cilium"),
            Method::GET,
            "/api/v1/pods",
            Lane::Workload,
        ),
        (
            &user("a", &["kubeadm:cluster-admins"]),
            Method::GET,
            "/api",
            Lane::System,
        ),
        (&user("b", &["sre"]), Method::GET, "/api", Lane::System),
    ] {
        assert_eq!(
            overload.lane(&request(method, uri), who, None),
            lane,
            "{} {uri}",
            who.name
        );
    }
    let heartbeat = request(Method::PUT, lease);
    assert_eq!(
        overload.lane(&heartbeat, &node, Some(&plain)),
        Lane::Workload
    );
}

#[test]
fn the_controller_manager_lists_leases_and_nodes_ahead_of_its_other_informers() {
    let overload = overload(Settings::new("default", MAX_WAIT));
    set_large(&overload, "", "pods");
    set_large(&overload, "", "nodes");
    set_large(&overload, "coordination.k8s.io", "leases");
    let manager = user("system:kube-controller-manager", &[]);
    let leases = "/apis/coordination.k8s.io/v1/leases";
    let nodes = "/api/v1/nodes";
    let pods = "/api/v1/pods";
    let entries = [pods, pods, pods, leases, nodes, nodes, nodes, nodes].map(|uri| {
        let caller = Caller::new(&manager, Ipv4Addr::LOCALHOST.into());
        overload.enter(&request(Method::GET, uri), caller, clock::now())
    });
    // The last one shows that a loop of such lists is still bounded.
    assert_eq!(
        entries.each_ref().map(Entry::is_queued),
        [false, false, true, false, false, false, false, true]
    );
}

/// 500 nodes start within 20 s, and each streaming list takes the apiserver half a second.
#[test]
fn nodes_that_join_are_neither_shed_nor_kept_waiting() {
    let overload = overload(Settings::new("default", MAX_WAIT));
    let start = clock::now();
    let took = Duration::from_millis(500);
    let lists = |node: u32| {
        [
            format!("/api/v1/pods?fieldSelector=spec.nodeName%3Dnode-{node}&"),
            "/api/v1/services?fieldSelector=spec.clusterIP!%3DNone&".to_owned(),
            "/api/v1/services?labelSelector=!proxy-name&".to_owned(),
            "/apis/storage.k8s.io/v1/csidrivers?".to_owned(),
            "/apis/node.k8s.io/v1/runtimeclasses?".to_owned(),
            "/apis/discovery.k8s.io/v1/endpointslices?labelSelector=!headless&".to_owned(),
            "/apis/networking.k8s.io/v1/servicecidrs?".to_owned(),
        ]
    };
    let mut waiting = Vec::new();
    let mut running = Vec::new();
    for step in 0..600 {
        let now = start + step * Duration::from_millis(40);
        let kubelet = user(&format!("system:node:{step}"), &["system:nodes"]);
        for uri in lists(step).into_iter().filter(|_| step < 500) {
            let info = request(Method::GET, &format!("{uri}watch=1&sendInitialEvents=true"));
            let caller = Caller::new(&kubelet, Ipv4Addr::LOCALHOST.into());
            waiting.push((overload.enter(&info, caller, now), now));
        }
        for (Entry { permit, .. }, since) in waiting.extract_if(.., |it| has_started(&mut it.0)) {
            assert!(
                overload.main.lock().claim(permit.id.unwrap(), now),
                "shed at step {step}"
            );
            assert!(now - since < MAX_WAIT / 2, "waited for {:?}", now - since);
            running.push((permit, now + took));
        }
        for (permit, _) in running.extract_if(.., |it| it.1 <= now) {
            permit.list.as_ref().unwrap().record(2000, now);
            permit.finish(1, None, now);
        }
        overload.tick(|_| vec!["a".into()], now);
        for endpoint in overload.start_probes(now) {
            overload.record_probe(&endpoint, PROMPT, now);
        }
    }
    assert!(waiting.is_empty() && running.is_empty());
    assert_eq!(in_use(&overload), 0);
}

#[test]
fn requests_to_aggregated_apis_take_no_seats() {
    let overload = overload(Settings::new("default", MAX_WAIT));
    overload.set_aggregated([("example.com".to_owned(), "v1".to_owned())]);
    let relayed = [
        "/apis/external.metrics.k8s.io/v1beta1/namespaces/a/queue-length",
        "/apis/metrics.k8s.io/v1beta1",
        "/apis/example.com/v1/reports",
    ];
    let slow = relayed.repeat(100).into_iter();
    let slow: Vec<_> = slow
        .map(|uri| enter(&overload, uri, clock::now()))
        .collect();
    assert!(!slow.iter().any(Entry::is_queued));
    assert_eq!(in_use(&overload), 0);
    let custom_resources = enter(&overload, "/apis/example.com/v2/reports", clock::now());
    assert!(!custom_resources.is_queued());
    assert_eq!(in_use(&overload), 1);
}

#[tokio::test(start_paused = true)]
async fn a_watch_of_one_object_waits_for_a_minute() {
    let all = "/api/v1/namespaces/a/secrets?watch=1";
    let one = format!("{all}&fieldSelector=metadata.name%3Db");
    for (uri, limit) in [(all, MAX_WAIT), (one.as_str(), 60 * SECOND)] {
        for mode in [Mode::Enforce, Mode::Observe] {
            let mut settings = Settings::new("default", MAX_WAIT);
            settings.mode = mode;
            let overload = overload(settings);
            let start = clock::now();
            let mut entries: Vec<_> = (0..500).map(|_| enter(&overload, uri, start)).collect();
            let last = entries.pop().unwrap();
            if let Some(observed) = last.would_queue() {
                for (time, is_shed) in [(limit - SECOND, false), (limit, true)] {
                    overload.tick(|_| vec!["a".into()], start + time);
                    assert_eq!(observed.is_shed(), is_shed);
                }
            } else {
                assert!(overload.wait(last).await.is_err());
                assert_eq!(clock::since(start).as_secs(), limit.as_secs());
            }
        }
    }
}
