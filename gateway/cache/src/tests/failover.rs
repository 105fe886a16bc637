//! Feeds while their apiservers restart, get stuck or are gone.

use super::*;

/// Restarts the second apiserver, which then lacks the revision of the feed at the first.
fn restart_second(apiserver: &ApiServer) {
    apiserver.write_other();
    apiserver.only(1).restart();
}

#[tokio::test(start_paused = true)]
async fn a_quick_rolling_restart_ends_no_watch_of_a_quiet_resource() {
    // At every offset from the cache's timers, with early and late bookmarks.
    let offsets = (0..10).map(|tenths| tenths * SECOND / 10);
    let cases = offsets.flat_map(|offset| [(offset, Duration::ZERO), (offset, SECOND)]);
    let cases = cases.flat_map(|case| [(case, SECOND / 10), (case, SECOND * 5 / 4)]);
    for case @ ((offset, pause), bookmark_delay) in cases {
        let (gateway, apiserver) = Gateway::start(2).await;
        apiserver.change(|state| {
            state.delay = SECOND / 5;
            state.bookmark_delay = bookmark_delay;
        });
        let mut watch = gateway.watch(0, ALL, apiserver.revision()).await.unwrap();
        apiserver.only(1).set(|endpoint| endpoint.is_down = true);
        tokio::time::sleep_until((clock::next_second() + 3 * SECOND + offset).into()).await;
        restart_second(&apiserver);
        sleep(pause).await;
        apiserver.only(0).set(|endpoint| endpoint.is_unready = true);
        sleep(3 * SECOND).await;
        apiserver.only(0).set(|endpoint| endpoint.is_down = true);
        apiserver.write("b", Some("red"));
        let line = watch.next().await.unwrap();
        assert!(line.contains("ADDED"), "{case:?}: {line}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_feed_does_not_stay_at_an_unready_apiserver_that_gives_no_proof() {
    let (gateway, apiserver) = Gateway::start(2).await;
    let mut watch = gateway.watch(0, ALL, apiserver.revision()).await.unwrap();
    restart_second(&apiserver);
    apiserver.only(0).set(|endpoint| {
        endpoint.is_unready = true;
        endpoint.is_stuck = true;
    });
    let lines = watch.read_for(10 * SECOND).await;
    assert!(
        matches!(&*lines, [only] if only.contains("410")),
        "{lines:?}"
    );
    assert_eq!(gateway.cache.status()[0].endpoint.as_deref(), Some("1"));
}

#[tokio::test(start_paused = true)]
async fn a_feed_leaves_an_apiserver_that_is_ready_but_stuck() {
    let (gateway, apiserver) = Gateway::start(2).await;
    let mut watch = gateway.watch(0, ALL, apiserver.revision()).await.unwrap();
    sleep(SECOND).await;
    apiserver.only(0).set(|endpoint| endpoint.is_stuck = true);
    apiserver.write("b", Some("red"));
    apiserver.write("a", None);
    let lines = watch.read_for(30 * SECOND).await;
    assert!(lines[0].contains("ADDED") && lines[1].contains("DELETED"));
    let feed = &gateway.cache.status()[0];
    assert!(feed.is_ready() && feed.relists == 0, "{feed:?}");
    assert_eq!(feed.endpoint.as_deref(), Some("1"));
}

#[tokio::test(start_paused = true)]
async fn a_stuck_feed_gets_a_new_connection_to_the_only_endpoint() {
    let (gateway, apiserver) = Gateway::start(1).await;
    let mut watch = gateway.watch(0, ALL, apiserver.revision()).await.unwrap();
    apiserver.change(|state| {
        state
            .behind_balancer
            .insert(state::Endpoint::default())
            .epoch = 1
    });
    sleep(60 * SECOND).await;
    assert!(!apiserver.state.borrow().has_failed_feed);

    // A probe without an answer only has the connection checked.
    apiserver.change(|state| state.fails_lists = true);
    sleep(30 * SECOND).await;
    apiserver.change(|state| state.fails_lists = false);
    sleep(30 * SECOND).await;
    assert!(apiserver.state.borrow().has_failed_feed);
    assert!(apiserver.state.borrow().behind_balancer.is_some());

    apiserver.set(|endpoint| endpoint.is_stuck = true);
    apiserver.write("b", Some("red"));
    let lines = watch.read_for(40 * SECOND).await;
    assert!(lines.iter().any(|line| line.contains("ADDED")), "{lines:?}");
    assert_eq!(gateway.cache.status()[0].relists, 0);
}

#[tokio::test(start_paused = true)]
async fn reads_are_forwarded_while_the_only_apiserver_is_stuck() {
    let (gateway, apiserver) = Gateway::start(1).await;
    for (is_stuck, expected) in [(true, "lagging"), (false, "hit")] {
        apiserver.set(|endpoint| endpoint.is_stuck = is_stuck);
        apiserver.write_other();
        sleep(30 * SECOND).await;
        assert_eq!(gateway.result("ann", ANY_VERSION).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn with_the_cache_off_a_feed_without_proof_is_unused_and_not_lagging() {
    let (gateway, apiserver) = Gateway::start(1).await;
    let has_view = || gateway.cache.view("", "v1", "configmaps").is_some();
    assert!(has_view());
    gateway.configure(|settings| settings.resources.clear());
    has_view();
    sleep(SECOND).await;
    for (is_stuck, expected) in [(true, "unproven"), (false, "ready")] {
        apiserver.set(|endpoint| endpoint.is_stuck = is_stuck);
        apiserver.write_other();
        sleep(30 * SECOND).await;
        assert_eq!(gateway.cache.status()[0].state, expected);
        assert_eq!(has_view(), !is_stuck);
    }
}

#[tokio::test(start_paused = true)]
async fn a_feed_without_readers_recovers_from_its_lag() {
    let (gateway, apiserver) = Gateway::start(1).await;
    assert_eq!(gateway.result("ann", ANY_VERSION).await, "hit");
    for (is_stuck, expected) in [(true, "lagging"), (false, "ready")] {
        apiserver.set(|endpoint| endpoint.is_stuck = is_stuck);
        apiserver.write_other();
        sleep(90 * SECOND).await;
        assert_eq!(gateway.cache.status()[0].state, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn reads_from_before_an_outage_are_served_until_stale_for_has_passed() {
    let (gateway, apiserver) = Gateway::start(1).await;
    gateway.configure(|settings| settings.stale_for = Some(300 * SECOND));
    assert_eq!(gateway.result("ann", ANY_VERSION).await, "hit");
    sleep(60 * SECOND).await;
    apiserver.set(|endpoint| endpoint.is_down = true);
    sleep(290 * SECOND).await;
    assert_eq!(gateway.result("ann", ANY_VERSION).await, "stale");
    assert_eq!(gateway.result("ann", "").await, "lagging");
    assert_eq!(gateway.result("ben", ANY_VERSION).await, "access");
    assert!(gateway.cache.can_serve_stale());
    sleep(20 * SECOND).await;
    assert_eq!(gateway.result("ann", ANY_VERSION).await, "lagging");
    assert!(!gateway.cache.can_serve_stale());
}
