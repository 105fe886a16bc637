//! Watches that return to a gateway which has just started.

use super::state::ReviewFault;
use super::*;
use crate::feed::BURST_SIZE;

/// Returns the clients' revision. Since then `a` is unchanged, and the others have had every kind
/// of event.
fn cluster_with_missed_events() -> (ApiServer, u64) {
    let apiserver = ApiServer::new(1);
    for (name, color) in [("a", "red"), ("b", "red"), ("c", "blue"), ("d", "red")] {
        apiserver.write(name, Some(color));
    }
    let seen = apiserver.revision();
    for (name, color) in [
        ("b", Some("blue")),
        ("c", Some("red")),
        ("d", None),
        ("e", Some("red")),
        ("e", None),
    ] {
        apiserver.write(name, color);
    }
    apiserver.write_other();
    (apiserver, seen)
}

fn expected(apiserver: &ApiServer, selector: &str, seen: u64) -> Vec<String> {
    let state = apiserver.state.borrow();
    let info = watch_request(selector, seen);
    state.events(&info, seen).map(|(_, line)| line).collect()
}

async fn resume_many(gateway: &Gateway, selector: &str, seen: u64) -> Vec<Reply> {
    let watches = join_all((0..100).map(|node| gateway.watch(node, selector, seen))).await;
    watches.into_iter().map(Option::unwrap).collect()
}

fn forwarded(watches: &[Reply]) -> usize {
    watches.iter().filter(|watch| watch.result != "hit").count()
}

async fn read_all(watches: &mut [Reply]) -> Vec<Vec<String>> {
    join_all(watches.iter_mut().map(|watch| watch.read_for(3 * SECOND))).await
}

#[tokio::test(start_paused = true)]
async fn many_watches_get_their_missed_events_from_the_cache() {
    for selector in [ALL, RED, NAMED_A] {
        let (apiserver, seen) = cluster_with_missed_events();
        let gateway = Gateway::cold(&apiserver);
        let mut watches = resume_many(&gateway, selector, seen).await;
        // One more starts the feed.
        assert_eq!(forwarded(&watches), BURST_SIZE + 1);
        for lines in read_all(&mut watches).await {
            assert_eq!(lines, expected(&apiserver, selector, seen));
        }
        assert_eq!(apiserver.open_watches(), 1, "{selector}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lone_watch_is_forwarded_at_once_and_taken_back_without_an_event() {
    for selector in [ALL, RED, NAMED_A] {
        let (apiserver, seen) = cluster_with_missed_events();
        let gateway = Gateway::warm(&apiserver).await;
        let began = Instant::now();
        let mut watch = gateway.watch(0, selector, seen).await.unwrap();
        assert_eq!((watch.result, Instant::now()), ("history", began));
        let mut lines = watch.read_for(3 * SECOND).await;
        assert_eq!(apiserver.open_watches(), 1, "{selector}");
        apiserver.write("a", Some("blue"));
        lines.extend(watch.read_for(SECOND).await);
        assert_eq!(lines, expected(&apiserver, selector, seen));
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_gets_its_410_from_the_cache_only_if_the_apiserver_would_send_one() {
    let (apiserver, seen) = cluster_with_missed_events();
    apiserver.change(|state| state.compacted = state.revision);
    let gateway = Gateway::warm(&apiserver).await;
    for lines in read_all(&mut resume_many(&gateway, RED, seen).await).await {
        assert_eq!(lines, expected(&apiserver, RED, seen));
    }
    apiserver.restart();
    let gateway = Gateway::warm(&apiserver).await;
    assert_eq!(
        forwarded(&resume_many(&gateway, RED, seen).await),
        BURST_SIZE
    );
    assert_all_expire(&gateway, RED, seen).await;
    sleep(2 * SECOND).await;
    assert_eq!(gateway.watch(0, RED, seen).await.unwrap().result, "history");
}

#[tokio::test(start_paused = true)]
async fn nothing_waits_for_a_feed_whose_lists_keep_failing() {
    let (apiserver, seen) = cluster_with_missed_events();
    let began = Instant::now();
    apiserver.change(|state| state.fails_lists = true);
    let gateway = Gateway::warm(&apiserver).await;
    assert_eq!(forwarded(&resume_many(&gateway, ALL, seen).await), 100);
    assert_eq!(began.elapsed().as_secs(), 1);
}

async fn assert_all_expire(gateway: &Gateway, selector: &str, seen: u64) {
    for lines in read_all(&mut resume_many(gateway, selector, seen).await).await {
        assert!(
            matches!(&*lines, [only] if only.contains("410")),
            "{selector}: {lines:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_object_that_a_restore_took_back_does_not_count_as_unchanged() {
    let apiserver = ApiServer::new(1);
    let backup = apiserver.write("a", Some("red"));
    let seen = apiserver.write("a", Some("blue"));
    apiserver.restore(backup);
    assert_all_expire(&Gateway::warm(&apiserver).await, NAMED_A, seen).await;
}

#[tokio::test(start_paused = true)]
async fn an_expired_revision_is_replayed_once_and_does_not_hold_up_newer_ones() {
    let (apiserver, seen) = cluster_with_missed_events();
    apiserver.set(|endpoint| endpoint.history_from = seen);
    let gateway = Gateway::warm(&apiserver).await;
    let expired = || assert_all_expire(&gateway, RED, 1);
    let ((), watches) = tokio::join!(expired(), resume_many(&gateway, ALL, seen));
    assert!(forwarded(&watches) <= BURST_SIZE);
    expired().await;
    let requests = apiserver.requests.lock();
    let replays = requests
        .iter()
        .filter(|uri| uri.contains("resourceVersion=1&timeoutSeconds=3"));
    assert_eq!(replays.count(), 1);
}

#[tokio::test(start_paused = true)]
async fn every_resumed_volume_watch_is_reviewed_but_few_at_once() {
    let (apiserver, _) = cluster_with_missed_events();
    let gateway = Gateway::warm(&apiserver).await;
    apiserver.change(|state| state.delay = 2 * SECOND);
    let running = async {
        sleep(SECOND).await;
        apiserver.running_reviews()
    };
    let (watches, running) = tokio::join!(
        resume_many(&gateway, NAMED_A, apiserver.revision()),
        running
    );
    let reviews = gateway.cache.authorization().reviews;
    assert_eq!((forwarded(&watches), running, reviews), (0, 32, 100));
}

#[tokio::test(start_paused = true)]
async fn a_drained_watch_ends_with_a_bookmark() {
    let (apiserver, _) = cluster_with_missed_events();
    let gateway = Gateway::warm(&apiserver).await;
    let mut watch = gateway
        .watch(0, NAMED_A, apiserver.revision())
        .await
        .unwrap();
    let newest = format!("\"{}\"", apiserver.write("b", None));
    gateway.connection.drain.ending.cancel();
    let last = watch.next().await.unwrap();
    assert!(
        last.contains("BOOKMARK") && last.contains(&newest),
        "{last}"
    );
    assert_eq!(watch.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_warm_up_loads_the_saved_feeds_that_the_policy_names() {
    let (apiserver, _) = cluster_with_missed_events();
    apiserver.change(|state| state.delay = 3 * SECOND);
    let cache = Gateway::cold(&apiserver).cache;
    cache.start_feeds(&["configmaps", "secrets"].map(feed_name));
    cache.loaded().await;
    assert!(matches!(&*cache.status(), [only] if only.is_ready()));
    let saved = cache.feeds_to_remember(&[feed_name("secrets")]);
    assert_eq!(saved, [feed_name("configmaps")]);
    sleep(700 * SECOND).await;
    assert!(cache.status().is_empty());
    assert_eq!(cache.feeds_to_remember(&saved), saved);
}

#[tokio::test(start_paused = true)]
async fn a_warm_up_does_not_wait_in_an_outage_and_loads_when_it_ends() {
    let (apiserver, _) = cluster_with_missed_events();
    let began = Instant::now();
    apiserver.set(|endpoint| endpoint.is_down = true);
    let cache = Gateway::warm(&apiserver).await.cache;
    assert_eq!(Instant::now(), began);
    sleep(100 * SECOND).await;
    apiserver.set(|endpoint| endpoint.is_down = false);
    sleep(SECOND).await;
    assert!(cache.status()[0].is_ready());
}

/// Ten nodes resume the watches of thirty ConfigMaps each.
async fn resume_volumes(gateway: &Gateway, seen: u64) -> Vec<Reply> {
    let resume = async |n: usize| {
        let selector = format!("{NAMED_A}{n}");
        gateway.watch(n / 30, &selector, seen).await.unwrap()
    };
    join_all((0..300).map(resume)).await
}

#[tokio::test(start_paused = true)]
async fn a_node_needs_one_review_to_learn_that_a_revision_has_expired() {
    let (apiserver, seen) = cluster_with_missed_events();
    apiserver.restart();
    let gateway = Gateway::warm(&apiserver).await;
    apiserver.change(|state| state.delay = SECOND / 100);
    for (seen, reviews) in [(seen, 10), (seen - 1, 10), (seen + 1, 20)] {
        let mut watches = resume_volumes(&gateway, seen).await;
        assert_eq!(forwarded(&watches), BURST_SIZE);
        for lines in read_all(&mut watches).await {
            assert!(
                matches!(&*lines, [only] if only.contains("410")),
                "{lines:?}"
            );
        }
        assert_eq!(gateway.cache.authorization().reviews, reviews);
        sleep(10 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_410_does_not_authorize_another_node_or_any_event() {
    let (apiserver, seen) = cluster_with_missed_events();
    apiserver.set(|endpoint| endpoint.history_from = seen);
    let gateway = Gateway::warm(&apiserver).await;
    let deny = |user| {
        apiserver.change(|state| _ = state.review_faults.insert(user, ReviewFault::NotAllowed))
    };
    deny("system:node:9");
    let watches = resume_volumes(&gateway, seen - 1).await;
    assert_eq!(forwarded(&watches[240..]), 30);
    deny("system:node:8");
    sleep(10 * SECOND).await;
    let watches = resume_volumes(&gateway, seen).await;
    assert_eq!(forwarded(&watches), BURST_SIZE + 60);
    assert!(watches[240..].iter().all(|watch| watch.result == "access"));
}

#[tokio::test(start_paused = true)]
async fn fewer_reviews_queue_at_a_busy_apiserver_and_they_finish_as_soon() {
    let (gateway, apiserver) = Gateway::start(1).await;
    let cpu = SECOND / 50;
    apiserver.change(|state| state.review_cpu = cpu);
    let heartbeat = async {
        sleep(2 * SECOND).await;
        let sent = Instant::now();
        apiserver.use_core().await;
        sent.elapsed()
    };
    let began = Instant::now();
    let seen = apiserver.revision();
    let (watches, took) = tokio::join!(resume_volumes(&gateway, seen), heartbeat);
    assert!(took <= 10 * cpu, "the heartbeat took {took:?}");
    assert!(forwarded(&watches) == 0 && began.elapsed() <= 320 * cpu);

    // The limit returns when reviews no longer queue.
    sleep(10 * SECOND).await;
    apiserver.change(|state| {
        state.review_cpu = Duration::ZERO;
        state.delay = cpu;
    });
    let began = Instant::now();
    resume_volumes(&gateway, seen).await;
    assert!(began.elapsed() <= 13 * cpu, "{:?}", began.elapsed());
}
