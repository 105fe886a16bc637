//! Measures how abusive clients affect a well-behaved one.
//!
//! Requests alternate between the loaded gateway and an idle one, so that noise on the machine
//! affects both equally.

use std::time::Instant;

use crate::rig::{Front, QUICK, is_full, smoke_or_full};

/// Every read succeeds; in `make faults`, the 99th percentile is also within 1.2x.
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
    let mut of = |side: usize| *sides[side].1.select_nth_unstable(reads * 99 / 100).1;
    let (beside, without) = (of(0), of(1));
    let ratio = beside.div_duration_f64(without);
    println!("a neighbour's p99: {beside:?} against {without:?}, {ratio:.2}x");
    if is_full() {
        assert!(ratio <= 1.2);
    }
}
