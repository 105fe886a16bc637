//! A burst of lists beyond the in-flight limit must not delay node heartbeats.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Instant;

use sluice_e2e::lines::Lines;
use sluice_e2e::load::{Load, LoadRequest};
use tokio::task::JoinSet;

use crate::rig::{Front, SLOW, WATCH, benchmark, smoke_or_full};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

#[tokio::test(flavor = "multi_thread")]
async fn leases_are_renewed_during_a_burst_of_lists() {
    let max_in_flight = smoke_or_full(4, 200);
    let listers = smoke_or_full(200, 2_000);
    let mut front = Front::of(1).await;
    let rules = format!(
        "apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: {{ name: limits }}\n\
         spec:\n  cluster: main\n  rules:\n\
         \x20 - {{ name: leases, match: {{ resources: [leases] }}, exempt: true }}\n\
         \x20 - name: others\n\
         \x20   inFlight: {{ max: {max_in_flight}, key: [], queue: {{ max: {listers}, wait: 500ms }} }}\n"
    );
    front.site.write("rules/limits.yaml", &rules);
    front.gateway.start();
    front.gateway.ready().await;
    let user = front.site.superuser_client();
    let mut watches = Vec::new();
    let mut connections = Vec::new();
    for _ in 0..max_in_flight {
        watches.push(Lines::open(&user, WATCH).await.unwrap());
    }
    for _ in 0..listers {
        let connection = user.http2().await.unwrap();
        // A connection without a request is closed after ten seconds.
        let lease = format!("{LEASES}/node-0");
        connection.send("GET", &lease, "").await.unwrap();
        connections.push(connection);
    }
    let renewals = Load::with_requests(&user, 1, |node| LoadRequest {
        method: "PUT",
        path: format!("{LEASES}/node-{}", node % 5_000),
        body: "{}".to_owned(),
    });
    renewals.more(10).await;
    let started = Instant::now();
    let mut lists = JoinSet::new();
    for connection in connections {
        lists.spawn(async move { connection.send("GET", SLOW, "").await.unwrap() });
    }
    let responses = lists.join_all().await;
    let took = started.elapsed();
    let longest = renewals.longest();
    renewals.end("renewals of leases").await;
    let (served, refused): (Vec<_>, Vec<_>) = responses.iter().partition(|it| it.status == 200);
    let waits: BTreeSet<_> = refused
        .iter()
        .map(|it| &it.headers["retry-after"])
        .collect();
    println!(
        "{} of {listers} lists in {took:?}; Retry-After {waits:?}; slowest renewal {longest:?}",
        served.len()
    );
    assert!(refused.iter().all(|it| it.status == 429));
    assert!(
        served.len() > max_in_flight,
        "some lists were served from the queue"
    );
    assert!(waits.len() > 1, "Retry-After is jittered");
    assert_eq!(
        front.upstreams[0].state.slow_peak.load(Ordering::SeqCst),
        max_in_flight
    );
    benchmark("the slowest lease renewal", longest, 1_000);
}
