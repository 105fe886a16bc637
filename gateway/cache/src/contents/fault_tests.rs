//! Transactions with several events, and responses that their clients do not read.

use serde_json::Value;

use super::tests::{ALL_REVISIONS, Rig};
use super::*;

const ALL: (&str, &str, &str) = ("", "", "");

/// With the objects `p0` to `pN` at revisions 2 and up.
fn filled(limit: u64, objects: u64) -> Rig {
    let rig = Rig::new(limit, 0);
    rewrite(&rig, objects);
    rig
}

fn rewrite(rig: &Rig, objects: u64) {
    for n in 0..objects {
        rig.write("a", &format!("p{n}"), 0, 0, false);
    }
}

fn delete(rig: &Rig, revision: u64, n: u64) -> Result<(), Malformed> {
    rig.write_at(revision, ("a", &format!("p{n}")), (0, 0), true)
}

fn watch(rig: &Rig, start: WatchStart) -> Arc<Watcher> {
    rig.contents.watch(rig.selector(ALL), start).unwrap().0
}

/// The names in a watcher's next frame.
fn names(rig: &Rig, watcher: &Watcher, revisions: RevisionRange, bytes_max: usize) -> Vec<String> {
    let frame = rig.contents.next_events(watcher, revisions, bytes_max);
    let frame = frame.ok().unwrap();
    let events = serde_json::Deserializer::from_slice(&frame).into_iter::<Value>();
    let name = |event: Value| {
        event["object"]["metadata"]["name"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    events.map(|it| name(it.unwrap())).collect()
}

#[test]
fn a_watch_stays_open_until_its_transaction_is_complete() {
    let rig = filled(1 << 30, 4);
    let watcher = watch(&rig, WatchStart::Now);
    let later = rig.now + TRANSACTION_PAUSE;
    delete(&rig, 9, 0).unwrap();
    assert_eq!(names(&rig, &watcher, ALL_REVISIONS, 1), ["p0"]);
    assert_eq!(rig.contents.hold_until(&watcher, rig.now), Some(later));
    delete(&rig, 9, 1).unwrap();
    delete(&rig, 9, 2).unwrap();
    delete(&rig, 10, 3).unwrap();
    let through_9 = RevisionRange {
        after: 0,
        through: 9,
    };
    assert_eq!(names(&rig, &watcher, through_9, 1), ["p1"]);
    assert!(watcher.is_inside_transaction());
    assert_eq!(rig.contents.hold_until(&watcher, later), Some(later));
    assert_eq!(names(&rig, &watcher, through_9, 1 << 20), ["p2"]);
    assert_eq!(rig.contents.hold_until(&watcher, rig.now), None);
}

#[test]
fn a_watch_that_was_taken_over_gets_nothing_twice_wherever_the_feed_is() {
    let events = [(9, 0), (10, 1), (10, 2), (11, 3), (11, 4)];
    for applied in 0..=events.len() {
        let rig = filled(1 << 30, 5);
        let (before, after) = events.split_at(applied);
        for (revision, n) in before {
            delete(&rig, *revision, *n).unwrap();
        }
        let watcher = watch(&rig, WatchStart::Above(10));
        for (revision, n) in after {
            delete(&rig, *revision, *n).unwrap();
        }
        let found = names(&rig, &watcher, ALL_REVISIONS, 1 << 20);
        assert_eq!(found, ["p3", "p4"], "after {applied} events");
    }
}

#[test]
fn a_list_inside_a_transaction_is_completed_by_its_watch() {
    for is_listed in [false, true] {
        let rig = filled(1 << 30, 3);
        let all = rig.selector(ALL);
        delete(&rig, 9, 0).unwrap();
        if is_listed {
            assert_eq!(rig.contents.snapshot(&all, "", None).unwrap().revision, 9);
        }
        delete(&rig, 9, 1).unwrap();
        delete(&rig, 9, 2).unwrap();
        let watcher = watch(&rig, WatchStart::After(9));
        let expected: &[&str] = if is_listed { &["p1", "p2"] } else { &[] };
        let after_9 = RevisionRange {
            after: 9,
            through: u64::MAX,
        };
        assert_eq!(names(&rig, &watcher, after_9, 1 << 20), expected);
        assert!(
            rig.contents
                .snapshot(&all, "", Some(9))
                .unwrap()
                .objects
                .is_empty()
        );
    }
}

#[test]
fn a_feed_resumes_before_a_transaction_that_may_be_incomplete() {
    let rig = filled(1 << 30, 3);
    let watcher = watch(&rig, WatchStart::Now);
    delete(&rig, 9, 0).unwrap();
    assert_eq!(rig.contents.resume_revision(), 8);
    delete(&rig, 9, 0).unwrap();
    delete(&rig, 9, 1).unwrap();
    assert_eq!(names(&rig, &watcher, ALL_REVISIONS, 1 << 20), ["p0", "p1"]);
    assert!(rig.contents.may_lack_events(&watcher));
    rig.contents.advance(12);
    assert!(!rig.contents.may_lack_events(&watcher));
    assert_eq!(rig.contents.resume_revision(), 12);
    assert!(delete(&rig, 9, 1).is_ok());
    assert!(delete(&rig, 9, 2).is_err() && delete(&rig, 12, 2).is_err());
}

#[test]
fn a_watcher_that_is_overtaken_inside_a_transaction_knows_it() {
    let rig = filled(1 << 20, 600);
    let watcher = watch(&rig, WatchStart::Now);
    delete(&rig, 999, 0).unwrap();
    names(&rig, &watcher, ALL_REVISIONS, 1);
    (1..600).for_each(|n| delete(&rig, 999, n).unwrap());
    assert!(
        rig.contents
            .next_events(&watcher, ALL_REVISIONS, 1)
            .is_err()
    );
    assert!(watcher.is_inside_transaction());
}

fn stall(rig: &Rig, responses: &Responses, deadline: Option<Instant>) -> Arc<Unsent> {
    let all = rig.selector(ALL);
    let snapshot = rig.contents.snapshot(&all, "", None).unwrap();
    let position = snapshot.position;
    let items = snapshot.select(&rig.contents.codec, all, None).items;
    responses.add(&rig.contents, position, items, deadline, false)
}

fn is_open(unsent: &Arc<Unsent>) -> bool {
    unsent.with(|_| ()).is_some()
}

#[test]
fn the_oldest_stalled_responses_lose_their_objects_when_memory_is_short() {
    // The larger list holds a tree instead of a vector.
    for objects in [300, 5000] {
        let rig = filled(objects * 3000, objects);
        let budget = &rig.contents.budget;
        let mut stalled = Vec::new();
        let responses = Responses::new(budget);
        for _ in 0..6 {
            stalled.push(stall(&rig, &responses, None));
            rewrite(&rig, objects);
            responses.sweep(rig.now);
            assert!(budget.has_free(0));
        }
        let open: Vec<bool> = stalled.iter().map(is_open).collect();
        assert!(open.is_sorted() && !open[1] && open[5], "{open:?}");
        drop(stalled);
        responses.sweep(rig.now);
        let sizes = rig.contents.sizes();
        assert!(budget.has_free(budget.usable() - sizes.held_bytes - sizes.ring_bytes - 1));
    }
}

#[test]
fn a_stalled_response_of_retired_contents_stays_charged() {
    let rig = filled(1 << 20, 300);
    let budget = &rig.contents.budget;
    let held = rig.contents.sizes().raw_bytes;
    let responses = Responses::new(budget);
    let stalled = stall(&rig, &responses, None);
    rig.contents.retire(rig.now);
    rig.contents.clear_ring();
    assert!(!budget.has_free(budget.usable() - held));
    budget.set_limit(held);
    responses.sweep(rig.now);
    assert!(!is_open(&stalled) && budget.has_free(budget.usable() - 1));
}

#[test]
fn a_stalled_response_loses_its_objects_after_its_timeout() {
    let rig = filled(1 << 30, 3);
    let responses = Responses::new(&rig.contents.budget);
    let stalled = [Some(rig.now), None].map(|it| stall(&rig, &responses, it));
    responses.sweep(rig.now + Duration::from_secs(4));
    assert_eq!(stalled.each_ref().map(is_open), [true, true]);
    responses.sweep(rig.now + Duration::from_secs(6));
    assert_eq!(stalled.each_ref().map(is_open), [false, true]);
}
