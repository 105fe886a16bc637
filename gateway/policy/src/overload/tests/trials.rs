//! Lists whose size is unknown, or was measured long ago.

use super::*;

const PODS: &str = "/api/v1/pods";

fn start() -> (Overload, Instant) {
    (overload(Settings::new("default", MAX_WAIT)), clock::now())
}

fn complete(entry: Entry, bytes: u64, now: Instant) {
    entry.permit.list.as_ref().unwrap().record(bytes, now);
    entry.permit.finish(1, None, now);
}

fn storm(overload: &Overload, now: Instant) -> Vec<Entry> {
    let uris = (0..300).map(|n| format!("{PODS}?labelSelector=a{n}"));
    uris.map(|uri| enter(overload, &uri, now)).collect()
}

#[test]
fn lists_of_200_resources_start_at_once_after_a_restart_and_an_hour_later() {
    let (overload, start) = start();
    for now in [start, start + 3600 * SECOND] {
        let uris = (0..200).map(|n| format!("/apis/example.com/v1/kind{n}s?limit=500"));
        let lists: Vec<_> = uris.map(|uri| enter(&overload, &uri, now)).collect();
        overload.tick(|_| vec!["a".into()], now);
        assert!(!lists.iter().any(Entry::is_queued));
        assert_eq!(in_use(&overload), 200);
        for list in lists {
            complete(list, 2000, now);
        }
    }
}

#[test]
fn a_storm_gains_nothing_from_its_trial() {
    let (overload, now) = start();
    let lists = storm(&overload, now);
    assert_eq!(lists.iter().filter(|list| !list.is_queued()).count(), 2);
    overload.tick(|_| vec!["a".into()], now);
    assert_eq!(in_use(&overload), 2 * SEATS_MAX);
    drop(lists);
    let _lone = enter(&overload, PODS, now);
    assert_eq!(in_use(&overload), 1);
}

#[test]
fn a_list_that_was_large_stays_large() {
    let (overload, now) = start();
    complete(enter(&overload, PODS, now), 50 << 20, now);
    for uri in [
        PODS,
        "/api/v1/pods?limit=500",
        "/api/v1/pods?labelSelector=a",
    ] {
        let _list = enter(&overload, uri, now + 3600 * SECOND);
        assert_eq!(in_use(&overload), SEATS_MAX, "{uri}");
    }
}

#[test]
fn only_a_list_that_was_small_before_passes_a_standing_queue() {
    let (overload, start) = start();
    let own_pod = "/api/v1/namespaces/db/pods?labelSelector=db";
    complete(enter(&overload, own_pod, start), 5000, start);
    let now = start + 3600 * SECOND;
    complete(enter(&overload, PODS, now), 50 << 20, now);
    let lists: Vec<_> = (0..50).map(|_| enter(&overload, PODS, now)).collect();
    let timed_out = lists.last().unwrap().permit.id.unwrap();
    let later = now + MAX_WAIT;
    overload.main.lock().claim(timed_out, later);
    assert!(!enter(&overload, own_pod, later).is_queued());
    assert!(enter(&overload, "/api/v1/secrets", later).is_queued());
}
