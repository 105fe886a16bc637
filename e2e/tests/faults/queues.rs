//! Sustained overload under an in-flight limit with a queue.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use sluice_e2e::client::{Client, Http2};
use sluice_e2e::lines::Lines;
use sluice_e2e::threshold::at_least;
use tokio::task::JoinSet;

use crate::rig::{Front, SLOW, SLOW_LATENCY, WATCH, benchmark, smoke_or_full};

/// The in-flight limit and the queue timeout of [`RULES`].
const MAX_IN_FLIGHT: usize = 20;
const WAIT: Duration = Duration::from_secs(1);

const RULES: &str = "apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: { name: limits }\nspec:\n\
                     \x20 cluster: main\n  rules:\n\
                     \x20 - { name: heartbeats, match: { resources: [leases] }, exempt: true }\n\
                     \x20 - name: all\n    inFlight: { max: 20, key: [], queue: { max: 250, wait: 1s } }\n";

/// Exempt lease renewals bypass the queue. Lists wait up to the queue timeout, and then get a 429
/// with a jittered Retry-After. Open watches hold no permit.
#[tokio::test(flavor = "multi_thread")]
async fn leases_are_renewed_while_lists_queue() {
    let mut front = Front::of(1).await;
    front.site.write("rules/limits.yaml", RULES);
    front.gateway.start();
    front.gateway.ready().await;
    let user = front.site.superuser_client();
    let mut watches = Vec::new();
    for _ in 0..MAX_IN_FLIGHT * 2 {
        watches.push(Lines::open(&user, WATCH).await.unwrap());
    }
    let stop = Arc::<AtomicBool>::default();
    let nodes = nodes(&user, smoke_or_full(50, 500), &stop).await;
    let lists = lists(&user, smoke_or_full(300, 2_000), &stop).await;
    tokio::time::sleep(Duration::from_secs(smoke_or_full(4, 60) as u64)).await;
    let waiting = "sluice_rule_waiting_requests{cluster=\"main\",rule=\"limits/all\"}";
    let queued = front.metric(waiting).await;
    stop.store(true, Ordering::Relaxed);

    let mut renewals: Vec<Duration> = nodes.join_all().await.into_iter().flatten().collect();
    renewals.sort_unstable();
    benchmark("the slowest renewal", *renewals.last().unwrap(), 1_000);
    let median = renewals[renewals.len() / 2];

    let results: Vec<ListResult> = lists.join_all().await.into_iter().flatten().collect();
    let served: Vec<Duration> = results
        .iter()
        .filter(|it| it.wait.is_none())
        .map(|it| it.took)
        .collect();
    let refused: Vec<Duration> = results
        .iter()
        .filter(|it| it.wait.is_some())
        .map(|it| it.took)
        .collect();
    let longest = served.iter().max().unwrap();
    let waits: BTreeSet<u32> = results.iter().filter_map(|it| it.wait).collect();
    let peak = front.upstreams[0].state.slow_peak.load(Ordering::SeqCst);
    println!(
        "{} lists served, the slowest after {longest:?}, {peak} at once; {} refused, after at most {:?}, for {waits:?} s; {queued} waited",
        served.len(),
        refused.len(),
        refused.iter().max()
    );
    assert_eq!(peak, MAX_IN_FLIGHT, "the limit is reached but not exceeded");
    let overtaken = served.iter().filter(|took| **took > median * 2).count();
    assert!(overtaken > 0, "renewals queue behind lists: {median:?}");
    at_least("lists overtaken by renewals", overtaken, served.len() / 2);
    let late = longest.saturating_sub(WAIT + SLOW_LATENCY);
    benchmark("the slowest list, beyond its queue timeout", late, 3_000);
    assert!(*longest > SLOW_LATENCY * 2, "some waited: {longest:?}");
    let late = refused.iter().max().unwrap().saturating_sub(WAIT);
    benchmark("the slowest 429, beyond the queue timeout", late, 3_000);
    assert!(!refused.is_empty() && waits.len() > 3, "{waits:?}");
    // A request that was granted a permit counts as waiting until its task wakes up.
    assert!(
        queued > 0.0 && queued <= (250 + MAX_IN_FLIGHT) as f64,
        "{queued}"
    );
    front.upstreams[0].state.event(2);
    for watch in &mut watches {
        assert_eq!(watch.event().await.2, 2);
    }
    assert!(
        front.metric(waiting).await.abs() < 0.5,
        "the queue is empty"
    );
}

/// Simulates nodes that keep renewing their leases. Each task returns its renewal latencies.
async fn nodes(user: &Client, count: usize, stop: &Arc<AtomicBool>) -> JoinSet<Vec<Duration>> {
    let mut all = JoinSet::new();
    for node in 0..count {
        let connection = user.http2().await.unwrap();
        let stop = Arc::clone(stop);
        all.spawn(async move {
            let path =
                format!("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n{node}");
            let mut took = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                let started = Instant::now();
                let response = connection.send("PUT", &path, "{}").await.unwrap();
                assert_eq!(response.status, 201);
                took.push(started.elapsed());
                tokio::time::sleep(Duration::from_millis(250)).await;
            }
            took
        });
    }
    all
}

/// A list's latency, and its Retry-After if it got a 429.
struct ListResult {
    took: Duration,
    wait: Option<u32>,
}

/// Starts clients that list in a loop, and pause briefly after a 429.
async fn lists(user: &Client, count: usize, stop: &Arc<AtomicBool>) -> JoinSet<Vec<ListResult>> {
    let mut connections: Vec<Http2> = Vec::new();
    for _ in 0..count.div_ceil(50) {
        connections.push(user.http2().await.unwrap());
    }
    let mut all = JoinSet::new();
    for number in 0..count {
        let connection = connections[number % connections.len()].clone();
        let stop = Arc::clone(stop);
        all.spawn(async move {
            let mut results = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                let started = Instant::now();
                let response = connection.send("GET", SLOW, "").await.unwrap();
                let took = started.elapsed();
                let wait = match response.status.as_u16() {
                    200 => None,
                    429 => Some(
                        response.headers["retry-after"]
                            .to_str()
                            .unwrap()
                            .parse()
                            .unwrap(),
                    ),
                    other => panic!("{other}"),
                };
                results.push(ListResult { took, wait });
                if wait.is_some() {
                    tokio::time::sleep(Duration::from_millis(300)).await;
                }
            }
            results
        });
    }
    all
}
