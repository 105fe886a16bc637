//! Lists that must not wait, watches that must not end, and what observe mode counts.

use super::reads::STREAMING;
use super::state::Write;
use super::*;

pub(super) async fn read_queued(gateway: &Gateway, query: &str, wait: Duration) -> Outcome {
    gateway.read("ann", query, Queued(wait)).await
}

#[tokio::test(start_paused = true)]
async fn the_cache_has_no_queue_of_its_own() {
    let gateway = Gateway::cold(&ApiServer::new(1));
    let began = Instant::now();
    for query in [ANY_VERSION, "pretty=true"] {
        let lists = join_all((0..64).map(|_| read_queued(&gateway, query, Duration::ZERO))).await;
        assert!(lists.iter().all(|list| matches!(list, Outcome::Forward(_))));
    }
    assert!(began.elapsed() < SECOND / 100);
}

#[tokio::test(start_paused = true)]
async fn a_queued_list_is_served_once_its_feed_has_loaded() {
    for delay in [Duration::ZERO, SECOND] {
        let apiserver = ApiServer::new(1);
        apiserver.write("a", Some("red"));
        apiserver.change(|state| state.delay = delay);
        let gateway = Gateway::cold(&apiserver);
        let began = Instant::now();
        let lists =
            [ANY_VERSION, "", "limit=500"].map(|query| read_queued(&gateway, query, 10 * SECOND));
        let first_response = async {
            sleep(SECOND).await;
            gateway.cache.start_feeds(&[feed_name("configmaps")]);
        };
        let (lists, ()) = tokio::join!(join_all(lists), first_response);
        assert!(lists.iter().all(|list| list.name() == "hit"));
        assert!(began.elapsed() < 10 * SECOND);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_review_does_not_hold_a_list_beyond_its_turn() {
    let (gateway, apiserver) = Gateway::start(1).await;
    apiserver.change(|state| state.delay = 30 * SECOND);
    let began = Instant::now();
    let list = read_queued(&gateway, ANY_VERSION, SECOND).await;
    assert!(matches!(list, Outcome::Forward(_)) && began.elapsed() < 2 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn lists_with_free_seats_wait_only_if_they_are_large_together() {
    for (callers, forward_below, waits) in [
        (1, 1 << 20, false),
        (1, 1000, true),
        (16, 1 << 20, false),
        (16, 1000, true),
    ] {
        let (gateway, apiserver) = Gateway::start(1).await;
        gateway.configure(|settings| settings.forward_below = forward_below);
        sleep(10 * SECOND).await;
        apiserver.write_other();
        let users: Vec<_> = (0..16).map(|n| format!("user-{}", n % callers)).collect();
        let began = Instant::now();
        let lists = join_all(users.iter().map(|user| gateway.send(user, request("")))).await;
        assert_eq!(
            lists.iter().flatten().any(|list| list.result == "hit"),
            waits
        );
        assert!(waits || began.elapsed() < SECOND / 10);
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_of_8_mib_waits_50_ms_for_a_busy_resources_proof() {
    for (mebibytes, is_busy, next_event_after, expected, waited) in [
        (9, true, 30, "hit", 30),
        (9, true, 500, "small", 50),
        (9, false, 30, "small", 0),
        (7, true, 30, "small", 0),
    ] {
        let apiserver = ApiServer::new(1);
        apiserver.change(|state| state.annotation_bytes = 1 << 20);
        for number in 0..mebibytes {
            apiserver.write(&format!("large-{number}"), Some("red"));
        }
        let gateway = Gateway::warm(&apiserver).await;
        sleep(10 * SECOND).await;
        if is_busy {
            apiserver.write("large-1", Some("red"));
            sleep(SECOND / 10).await;
        }
        apiserver.write_other();
        let began = Instant::now();
        let listing = async {
            let result = gateway.result("ann", ALL).await;
            (result, began.elapsed().as_millis())
        };
        let writing = async {
            sleep(Duration::from_millis(next_event_after)).await;
            apiserver.write("large-0", Some("red"));
        };
        assert_eq!(tokio::join!(listing, writing).0, (expected, waited));
    }
}

#[tokio::test(start_paused = true)]
async fn a_small_list_gets_its_seats_or_the_proof_whichever_comes_first() {
    // A proof takes the second of a bookmark, and starts as soon as the list is queued.
    for (turn, expected, tenths) in [(0, "small", 0), (3, "small", 3), (50, "hit", 10)] {
        let (gateway, apiserver) = Gateway::start(1).await;
        sleep(10 * SECOND).await;
        apiserver.write_other();
        apiserver.reviewed.lock().clear();
        let began = Instant::now();
        let tasks: Vec<_> = (0..600).map(|n| format!("task-{n}")).collect();
        let poll = |task| gateway.read(task, RED, Queued(turn * SECOND / 10));
        let polls = join_all(tasks.iter().map(String::as_str).map(poll)).await;
        assert!(polls.iter().all(|poll| poll.name() == expected), "{turn}");
        assert_eq!(began.elapsed().as_millis() / 100, tenths);
        assert_eq!(apiserver.reviewed.lock().is_empty(), turn == 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_small_list_that_is_shed_waits_for_the_proof() {
    let (gateway, apiserver) = Gateway::start(1).await;
    sleep(10 * SECOND).await;
    apiserver.write_other();
    assert_eq!(gateway.read("ann", RED, Shed).await.name(), "hit");
}

#[tokio::test(start_paused = true)]
async fn observe_mode_counts_the_open_watches_that_it_would_have_taken_over() {
    let apiserver = ApiServer::new(1);
    let gateway = Gateway::cold(&apiserver);
    let mut open = Vec::new();
    gateway.configure(|settings| settings.mode = sluice_core::mode::Mode::Observe);
    for (query, result, takeovers) in [
        (STREAMING, "cold", 1),
        (&*format!("{STREAMING}&{NAMED_A}"), "narrow", 2),
        (&*format!("watch=1&{NAMED_A}"), "narrow", 2),
        ("watch=1&resourceVersion=1", "would_hit", 2),
    ] {
        let context = gateway.context("ann");
        let info = request(query);
        let observation = gateway.cache.observe(&context, &info, &HeaderMap::new());
        let mut response = apiserver.handle(info.clone(), Bytes::new()).await.unwrap();
        assert_eq!(observation.finish(&info, &mut response), result);
        open.push(response);
        sleep(10 * SECOND).await;
        assert_eq!(gateway.cache.observed_takeovers(), takeovers, "{query}");
    }
    drop(open);
    assert_eq!(gateway.cache.observed_takeovers(), 0);
}

#[tokio::test(start_paused = true)]
async fn verification_ends_watches_only_for_other_keys_or_versions() {
    let other_bytes: fn(&mut Write) = |write| write.colors[1] = Some("blue");
    for (change, rebuilds) in [
        (other_bytes, false),
        (|write| write.revision -= 1, true),
        (|write| write.name.push('2'), true),
        (|write| write.colors[1] = None, true),
    ] {
        let (gateway, apiserver) = Gateway::start(1).await;
        gateway.configure(|settings| settings.verify_every = 5 * SECOND);
        let mut watch = gateway.watch(0, ALL, apiserver.revision()).await.unwrap();
        apiserver.change(|state| change(&mut state.writes[0]));
        let lines = watch.read_for(20 * SECOND).await;
        assert_eq!(lines.concat().contains("410"), rebuilds, "{lines:?}");
        assert_eq!(gateway.cache.status()[0].relists, u64::from(rebuilds));

        let info = request(ANY_VERSION);
        let listed = apiserver.state.borrow().items(&info, u64::MAX).to_string();
        let mut list = gateway.send("ann", info).await.unwrap();
        assert!(list.result == "hit" && list.next().await.unwrap().contains(&listed));
    }
}

#[tokio::test(start_paused = true)]
async fn custom_resources_whose_lists_hang_delay_no_other_feed() {
    let gateway = Gateway::cold(&ApiServer::new(1));
    let is_loaded =
        |group, version: &str| gateway.cache.view(group, version, "configmaps").is_some();
    assert!((0..20).all(|n| !is_loaded("hung.example.com", &format!("v{n}"))));
    sleep(SECOND).await;
    assert!(!is_loaded("example.com", "v1"));
    sleep(SECOND / 10).await;
    assert!(is_loaded("example.com", "v1") && !is_loaded("hung.example.com", "v1"));
    let warm_up = timeout_at(Instant::now() + 4 * SECOND, gateway.cache.loaded());
    assert!(warm_up.await.is_ok());
}
