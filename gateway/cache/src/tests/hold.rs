//! Nodes' watches of their volumes, after a restart in which feeds load slowly.

use super::reads::STREAMING;
use super::volumes::{NODE, POD};
use super::*;
use crate::feed::BURST_SIZE;

async fn restart(pages: usize, page_seconds: u32) -> Gateway {
    let apiserver = ApiServer::new(1);
    apiserver.replace_pod(Some(POD));
    apiserver.write("a", Some("red"));
    apiserver.write_other();
    apiserver.change(|state| {
        state.slow_pod_pages = (pages, page_seconds * SECOND);
        state.review_cpu = SECOND / 50;
    });
    let gateway = Gateway::cold(&apiserver);
    gateway.start_node_volumes();
    sleep(SECOND).await;
    gateway
}

/// The result of a resumed watch in a burst, and its seconds.
async fn resume(gateway: &Gateway, user: &str, parameters: &str) -> (&'static str, u64) {
    let began = Instant::now();
    let seen = gateway.apiserver.revision();
    let query = format!("watch=1&resourceVersion={seen}&{NAMED_A}&{parameters}");
    for n in 0..BURST_SIZE {
        let node = format!("system:node:early-{n}");
        assert_eq!(gateway.result(&node, &query).await, "hit");
    }
    let result = gateway.result(user, &query).await;
    (result, began.elapsed().as_secs())
}

#[tokio::test(start_paused = true)]
async fn few_watches_reach_the_apiserver_while_the_pods_take_90_seconds() {
    let gateway = restart(9, 10).await;
    let apiserver = &gateway.apiserver;
    let seen = gateway.apiserver.revision() - 1;
    let resume = async |n: usize| {
        let selector = format!("{NAMED_A}&labelSelector=%21absent{n}");
        gateway.watch(0, &selector, seen).await.unwrap()
    };
    let (mut watches, ()) = tokio::join!(join_all((0..1000).map(resume)), async {
        sleep(75 * SECOND).await;
        apiserver.set(|endpoint| endpoint.history_from = seen + 1);
    });
    let forwarded = watches.iter().filter(|it| it.result != "hit").count();
    let reviewed = apiserver.reviewed.lock().len();
    assert!(forwarded + reviewed < 100, "{forwarded} and {reviewed}");
    apiserver.write("a", Some("blue"));
    for watch in watches.iter_mut().filter(|it| it.result == "hit") {
        let lines = watch.read_for(SECOND / 100).await;
        assert!(lines.concat().contains("MODIFIED"), "{lines:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn other_reads_do_not_wait_for_the_pods() {
    let gateway = restart(9, 10).await;
    assert_eq!(resume(&gateway, "ann", "").await, ("hit", 0));
    let first = format!("watch=1&{ANY_VERSION}&{NAMED_A}");
    let began = Instant::now();
    assert_eq!(gateway.result(NODE, &first).await, "hit");
    let restarted = format!("{STREAMING}&resourceVersion=2&{NAMED_A}");
    assert_eq!(gateway.result("system:node:1", &restarted).await, "hit");
    assert_eq!(began.elapsed().as_secs(), 0);
}

#[tokio::test(start_paused = true)]
async fn the_hold_ends_after_three_minutes_or_when_the_pages_stop() {
    for (page_seconds, held_seconds) in [(10, 179), (1000, 59)] {
        let gateway = restart(100, page_seconds).await;
        assert_eq!(resume(&gateway, NODE, "").await, ("rejected", held_seconds));
        sleep(SECOND).await;
        assert_eq!(resume(&gateway, NODE, "").await, ("hit", 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_with_a_short_timeout_gets_429_instead_of_being_forwarded() {
    let gateway = restart(9, 10).await;
    let result = resume(&gateway, NODE, "timeoutSeconds=60").await;
    assert_eq!(result, ("rejected", 15));
}

#[tokio::test(start_paused = true)]
async fn watches_are_held_while_their_own_feed_makes_progress() {
    for (pages, page_seconds, expected) in [
        (9, 10, ("hit", 90)),
        (100, 10, ("rejected", 180)),
        (1, 1000, ("rejected", 60)),
    ] {
        let apiserver = ApiServer::new(1);
        apiserver.replace_pod(Some(POD));
        let seen = apiserver.write("a", Some("red"));
        apiserver.change(|state| state.slow_map_pages = (pages, page_seconds * SECOND));
        let gateway = Gateway::cold(&apiserver);
        let began = Instant::now();
        gateway.start_node_volumes();
        sleep(SECOND).await;
        let query = format!("watch=1&resourceVersion={seen}&{NAMED_A}");
        for _ in 0..BURST_SIZE {
            assert_eq!(gateway.result(NODE, &query).await, "cold");
        }
        let timed = async |user| {
            (
                gateway.result(user, &query).await,
                began.elapsed().as_secs(),
            )
        };
        assert_eq!(
            join_all([NODE, "ann"].map(timed)).await,
            [expected, ("cold", 11)]
        );
    }
}
