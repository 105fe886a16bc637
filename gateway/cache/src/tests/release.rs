//! Watches whose feed a reload takes away.

use sluice_core::mode::Mode;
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
            |settings| (settings.resources, settings.memory_limit) = (Vec::new(), 16),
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
