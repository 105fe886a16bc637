//! Measures how abusive clients affect a well-behaved one.
//!
//! Requests alternate between the loaded gateway and an idle one, so that noise on the machine
//! affects both equally.

use std::time::Instant;

use sluice_e2e::threshold::at_most;

use crate::rig::{Front, QUICK, smoke_or_full};

/// Every read succeeds, and the 5th percentile is within 3x: a busy machine delays many reads, but
/// not the fastest. In `make faults`, the 99th percentile is also within 1.2x.
pub(crate) async fn assert_unaffected(loaded: &Front) {
    let idle = Front::ready(1).await;
    let mut sides = Vec::new();
    for front in [loaded, &idle] {
        sides.push((
            front.site.superuser_client().http2().await.unwrap(),
            Vec::new(),
        ));
    }
    let reads = smoke_or_full(200, 5_000);
    for _ in 0..reads {
        for (connection, times) in &mut sides {
            let started = Instant::now();
            assert_eq!(connection.send("GET", QUICK, "").await.unwrap().status, 200);
            times.push(started.elapsed());
        }
    }
    let mut ratio = |percentile: usize| {
        let rank = reads * percentile / 100;
        let [beside, without] = [0, 1].map(|side| *sides[side].1.select_nth_unstable(rank).1);
        println!("a neighbour's p{percentile}: {beside:?} against {without:?}");
        beside.div_duration_f64(without)
    };
    let fastest = ratio(5);
    assert!(fastest <= 3.0, "a neighbour is {fastest:.1}x slower");
    at_most("ratio of a neighbour's p99", ratio(99), 1.2);
}
