//! Three processes share one rate in simulated time, each reporting five times per second.

#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

use std::num::NonZeroU32;
use std::ops::Range;

use proptest::prelude::*;
use sluice_ratelimit::{Global, GlobalKey, Moment, Quota, Usage};

const KEY: GlobalKey = GlobalKey { rule: 1, fields: 2 };

fn quota(per_second: u32) -> Quota {
    let count = NonZeroU32::new(per_second).unwrap();
    Quota::per_second(count, count).unwrap()
}

fn at(ms: u64) -> Moment {
    Moment::from_nanos(ms * 1_000_000)
}

fn three() -> [Global; 3] {
    [(); 3].map(|()| {
        let one = Global::new(NonZeroU32::new(3).unwrap(), 16);
        one.set_connected_until(Moment::from_nanos(u64::MAX));
        one
    })
}

/// Offers each process a request rate during `time` (in ms), and returns what each admits.
fn offer(all: &[Global; 3], quota: Quota, offered: [u64; 3], time: Range<u64>) -> [u64; 3] {
    let mut admitted = [0; 3];
    for ms in time {
        let each = all.iter().zip(offered).zip(&mut admitted).zip([0, 30, 110]);
        for (((one, offered), admitted), phase) in each {
            for _ in ms * offered / 1_000..(ms + 1) * offered / 1_000 {
                *admitted += u64::from(one.check(KEY, &quota, at(ms), 0).is_ok());
            }
            if ms % 200 == phase {
                for spent in one.take_usage(16) {
                    let others = all.iter().filter(|other| !std::ptr::eq(*other, one));
                    others.for_each(|other| other.deduct_peer_usage(&spent, at(ms)));
                }
            }
        }
    }
    admitted
}

fn sum(admitted: [u64; 3]) -> u64 {
    admitted.iter().sum()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn total_matches_the_rate_for_any_distribution(a in 110..600u64, b in 0..600u64, c in 0..50u64) {
        let admitted = sum(offer(&three(), quota(100), [a, b, c], 0..60_000));
        prop_assert!(admitted.abs_diff(6_100) <= 60, "{admitted}");
    }

    #[test]
    fn traffic_below_the_rate_is_never_rejected(a in 0..=50u64, b in 0..=49u64) {
        let offered = [a, b, 99 - a - b];
        let admitted = offer(&three(), quota(100), offered, 0..20_000);
        prop_assert_eq!(admitted, offered.map(|each| each * 20));
    }
}

#[test]
fn moving_client_keeps_its_rate_and_its_empty_bucket() {
    let all = three();
    assert_eq!(
        offer(&all, quota(100), [1_000, 0, 0], 0..5_001),
        [600, 0, 0]
    );
    let moved = sum(offer(&all, quota(100), [0, 1_000, 0], 5_001..10_001));
    // A bucket that is full until the first report comes loses what it would have gained meanwhile.
    assert!((480..=500).contains(&moved), "{moved}");
}

#[test]
fn no_process_is_starved_by_the_others() {
    let admitted = offer(&three(), quota(100), [300; 3], 0..30_000);
    assert!(admitted.iter().all(|each| *each > 450), "{admitted:?}");
}

#[test]
fn isolated_process_uses_its_share_and_reports_nothing() {
    let all = three();
    all.iter().for_each(|one| one.set_connected_until(at(0)));
    assert_eq!(
        offer(&all, quota(30), [100, 100, 5], 0..10_050),
        [110, 110, 50]
    );
    let [.., last] = &all;
    last.check(KEY, &quota(30), at(10_050), 0).unwrap();
    assert_eq!(last.take_usage(16), []);
}

#[test]
fn a_new_quota_forgives_nothing_that_is_owed() {
    let all = three();
    let seconds = (0..10).zip([100, 101].into_iter().cycle());
    let each =
        seconds.map(|(s, rate)| offer(&all, quota(rate), [5_000; 3], s * 1_000..(s + 1) * 1_000));
    let admitted: u64 = each.map(sum).sum();
    assert!(admitted.abs_diff(1_105) <= 50, "{admitted}");
}

#[test]
fn peer_report_cannot_lock_a_client_out_for_long() {
    let weeks = Quota::per_second(
        NonZeroU32::new(100).unwrap(),
        NonZeroU32::new(200_000_000).unwrap(),
    );
    for (theirs, ms) in [(quota(100), 6_000), (weeks.unwrap(), 60_000)] {
        let [one, ..] = three();
        one.deduct_peer_usage(
            &Usage {
                key: KEY,
                quota: theirs,
                count: u32::MAX,
            },
            at(0),
        );
        assert!(one.check(KEY, &quota(100), at(ms), 0).is_err());
        assert!(one.check(KEY, &quota(100), at(ms + 10), 0).is_ok());
    }
}

#[test]
fn peer_reports_respect_the_key_limit() {
    let [one, ..] = three();
    for rule in 0..100 {
        let key = GlobalKey { rule, ..KEY };
        let quota = quota(100);
        let count = 1;
        one.deduct_peer_usage(&Usage { key, quota, count }, at(0));
    }
    assert_eq!((one.buckets().len(), one.buckets().shared_hits()), (16, 0));
}

#[test]
fn report_keeps_the_heaviest_keys() {
    let [one, ..] = three();
    for fields in [1, 2, 2, 2, 3, 3] {
        one.check(GlobalKey { fields, ..KEY }, &quota(100), at(0), 0)
            .unwrap();
    }
    let key = KEY;
    let quota = quota(100);
    let count = 3;
    assert_eq!(one.take_usage(1), [Usage { key, quota, count }]);
    assert_eq!(one.take_usage(1), []);
}
