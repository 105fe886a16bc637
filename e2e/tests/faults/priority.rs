//! More lists than an apiserver has room for, beside the heartbeats of nodes.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Instant;

use sluice_e2e::lines::Lines;
use sluice_e2e::load::{Ask, Load};
use tokio::task::JoinSet;

use crate::rig::{Front, SLOW, WATCH, benchmark, full};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

#[tokio::test(flavor = "multi_thread")]
async fn a16_leases_pass_while_lists_wait_or_are_sent_away() {
    let (room, listers) = (full(4, 200), full(200, 2_000));
    let mut front = Front::of(1).await;
    let rules = format!(
        "apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: {{ name: limits }}\n\
         spec:\n  cluster: main\n  rules:\n\
         \x20 - {{ name: leases, match: {{ resources: [leases] }}, exempt: true }}\n\
         \x20 - name: others\n\
         \x20   inFlight: {{ max: {room}, key: [], queue: {{ max: {listers}, wait: 500ms }} }}\n"
    );
    front.site.write("rules/limits.yaml", &rules);
    front.gateway.start();
    front.gateway.ready().await;
    let user = front.site.user();
    let (mut watches, mut connections) = (Vec::new(), Vec::new());
    for _ in 0..room {
        watches.push(Lines::open(&user, WATCH).await.unwrap());
    }
    for _ in 0..listers {
        let connection = user.http2().await.unwrap();
        // A connection without a request is closed after ten seconds.
        let lease = format!("{LEASES}/node-0");
        connection.send("GET", &lease, "").await.unwrap();
        connections.push(connection);
    }
    let renewals = Load::asking(&user, 1, |node| Ask {
        method: "PUT",
        path: format!("{LEASES}/node-{}", node % 5_000),
        body: "{}".to_owned(),
    });
    renewals.more(10).await;
    let (began, mut lists) = (Instant::now(), JoinSet::new());
    for connection in connections {
        lists.spawn(async move { connection.send("GET", SLOW, "").await.unwrap() });
    }
    let answers = lists.join_all().await;
    let (took, longest) = (began.elapsed(), renewals.longest());
    renewals.end("renewals of leases").await;
    let (served, refused): (Vec<_>, Vec<_>) = answers.iter().partition(|it| it.status == 200);
    let waits: BTreeSet<_> = refused
        .iter()
        .map(|it| &it.headers["retry-after"])
        .collect();
    println!(
        "{} of {listers} lists in {took:?}, others told {waits:?}; a lease {longest:?} at most",
        served.len()
    );
    assert!(refused.iter().all(|it| it.status == 429));
    assert!(served.len() > room, "some have waited for their turn");
    assert!(waits.len() > 1, "they do not come back in step");
    assert_eq!(
        front.upstreams[0].told.slow_max.load(Ordering::SeqCst),
        room
    );
    benchmark("the slowest lease renewal", longest, 1_000);
}
