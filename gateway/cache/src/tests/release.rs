//! Watches whose feed a reload or a lack of memory takes away.

use sluice_core::mode::Mode;
use sluice_core::runtime::memory::{Level, Memory};
use tokio::task::JoinHandle;

use super::*;

/// When a watch ended, and its lines.
type Ended = JoinHandle<(Instant, Vec<String>)>;

async fn open_watches(gateway: &Gateway, count: usize) -> Vec<Ended> {
    let mut watches = Vec::new();
    for _ in 0..count {
        let seen = gateway.apiserver.revision();
        let mut watch = gateway.watch(0, ALL, seen).await.unwrap();
        assert_eq!(watch.result, "hit");
        watches.push(tokio::spawn(async move {
            let lines = watch.read_for(600 * SECOND).await;
            (Instant::now(), lines)
        }));
    }
    sleep(5 * SECOND).await;
    watches
}

fn count_ended(watches: &[Ended]) -> usize {
    watches.iter().filter(|watch| watch.is_finished()).count()
}

#[tokio::test(start_paused = true)]
async fn watches_leave_in_batches_and_get_their_events_until_then() {
    type Reload = fn(&mut Settings);
    let reloads: [(Reload, &[&str]); 4] = [
        (|settings| settings.mode = Mode::Observe, &["ready"]),
        (|settings| settings.resources.clear(), &[]),
        (|settings| settings.memory_limit = 16, &["tooLarge"]),
        // Without a policy, the limit falls to its default.
        (
            |settings| {
                settings.resources = Vec::new();
                settings.memory_limit = 16;
            },
            &[],
        ),
    ];
    for (reload, states) in reloads {
        let (gateway, apiserver) = Gateway::start(1).await;
        let watches = open_watches(&gateway, 1500).await;
        gateway.configure(reload);
        sleep(SECOND * 195 / 100).await;
        assert_eq!(count_ended(&watches), 1000);
        assert_eq!(gateway.cache.status()[0].reason, "draining");
        let written = Instant::now();
        apiserver.write("b", Some("red"));
        sleep(4 * SECOND).await;
        assert_eq!(count_ended(&watches), 1500);
        for watch in watches {
            let (ended, lines) = watch.await.unwrap();
            assert_eq!(lines[0].contains("ADDED"), ended > written);
            assert!(lines.last().unwrap().contains("BOOKMARK"), "{lines:?}");
        }
        let feeds = gateway.cache.status();
        assert!(feeds.iter().map(|feed| &feed.state).eq(states), "{feeds:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_apiserver_gets_fewer_watches_and_the_next_reload_keeps_the_rest() {
    let (gateway, apiserver) = Gateway::start(1).await;
    let watches = open_watches(&gateway, 300).await;
    apiserver.change(|state| state.review_cpu = SECOND);
    gateway.configure(|settings| settings.mode = Mode::Observe);
    sleep(8 * SECOND).await;
    gateway.configure(|settings| settings.mode = Mode::Enforce);
    sleep(30 * SECOND).await;
    assert_eq!(count_ended(&watches), 100);
}

#[tokio::test(start_paused = true)]
async fn a_feed_that_turns_out_wrong_ends_its_remaining_watches_at_once() {
    let (gateway, apiserver) = Gateway::start(1).await;
    let watches = open_watches(&gateway, 1000).await;
    apiserver.change(|state| state.review_cpu = 4 * SECOND);
    gateway.configure(|settings| settings.resources.clear());
    // As after a restore, which the next periodic proof finds.
    apiserver.change(|state| state.revision = 1);
    sleep(25 * SECOND).await;
    assert_eq!(count_ended(&watches), 1000);
    let ends = join_all(watches).await.into_iter().flatten();
    let expired = ends.filter(|(_, lines)| lines.concat().contains("410"));
    assert!(expired.count() >= 900);
}

/// A cache with 1,500 watches, and no room for another object.
async fn full_cache() -> (Gateway, Vec<Ended>) {
    let apiserver = ApiServer::new(1);
    for n in 0..100 {
        apiserver.write(&format!("old-{n}"), Some("red"));
    }
    let gateway = Gateway::warm(&apiserver).await;
    gateway.leave_room(100);
    let watches = open_watches(&gateway, 1500).await;
    (gateway, watches)
}

#[tokio::test(start_paused = true)]
async fn a_feed_that_outgrows_the_limit_releases_its_watches_in_batches() {
    let (gateway, watches) = full_cache().await;
    gateway.apiserver.write("b", Some("red"));
    sleep(SECOND * 195 / 100).await;
    assert_eq!(count_ended(&watches), 1000);
    assert_eq!(gateway.result("ann", ANY_VERSION).await, "too_large");
    sleep(3 * SECOND).await;
    assert_eq!(count_ended(&watches), 1500);
    assert_eq!(gateway.feeds(), ["configmaps tooLarge policy"]);
    for watch in watches {
        assert!(watch.await.unwrap().1[0].contains("ADDED"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_process_that_runs_short_of_memory_frees_the_feed_at_once() {
    let (gateway, watches) = full_cache().await;
    let memory = Memory::of(100);
    gateway.cache.use_memory(&memory);
    gateway.apiserver.write("b", Some("red"));
    sleep(SECOND * 15 / 100).await;
    assert_eq!(count_ended(&watches), 100);
    memory.record_sample(80, Level::Tight);
    sleep(SECOND * 3 / 2).await;
    assert_eq!(count_ended(&watches), 1500);
}

#[tokio::test(start_paused = true)]
async fn a_higher_limit_keeps_the_remaining_watches() {
    let (gateway, watches) = full_cache().await;
    gateway.apiserver.write("b", Some("red"));
    sleep(SECOND / 20).await;
    gateway.leave_room(100);
    sleep(10 * SECOND).await;
    assert_eq!(count_ended(&watches), 50);
    assert_eq!(gateway.result("ann", ANY_VERSION).await, "hit");
}

#[tokio::test(start_paused = true)]
async fn a_new_feed_waits_for_the_watches_of_the_one_that_it_evicts() {
    let (gateway, watches) = full_cache().await;
    // The ConfigMaps are then automatic, and rank below the Secrets.
    gateway.configure(|settings| {
        settings.resources = vec![CachedResource::new("secrets")];
        settings.is_automatic = true;
    });
    gateway.cache.start_feeds(&[feed_name("secrets")]);
    sleep(SECOND * 195 / 100).await;
    assert_eq!(count_ended(&watches), 1000);
    assert_eq!(
        gateway.feeds(),
        ["configmaps ready draining", "secrets loading policy"]
    );
    sleep(5 * SECOND).await;
    assert_eq!(gateway.feeds(), ["secrets ready policy"]);
}

#[tokio::test(start_paused = true)]
async fn an_assigned_limit_loads_a_feed_that_did_not_fit_and_outlasts_a_reload() {
    let (gateway, _apiserver) = Gateway::start(1).await;
    let state = || gateway.cache.status().remove(0).state;
    gateway.configure(|settings| settings.memory_limit = 16);
    sleep(3 * SECOND).await;
    assert_eq!(state(), "tooLarge");
    assert!(gateway.cache.wanted_bytes() > 0);

    gateway.cache.assign_memory_limit(Some(1 << 30));
    gateway.configure(|settings| settings.memory_limit = 32);
    sleep(5 * SECOND).await;
    assert_eq!(state(), "ready");

    gateway.cache.assign_memory_limit(None);
    sleep(3 * SECOND).await;
    assert_eq!(state(), "tooLarge");
}
