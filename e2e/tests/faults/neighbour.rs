//! What an honest client notices of others' doings.
//!
//! It asks in turn a gateway that is beset and one that is left alone: what the machine does meanwhile
//! falls on both alike.

use std::time::Instant;

use crate::rig::{Front, QUICK, full, is_full};

/// Every read succeeds; in `make faults`, the 99th percentile is also within 1.2x.
pub(crate) async fn notices_nothing(beset: &Front) {
    let alone = Front::ready(1).await;
    let mut sides = Vec::new();
    for front in [beset, &alone] {
        sides.push((front.site.user().http2().await.unwrap(), Vec::new()));
    }
    let reads = full(200, 5_000);
    for _ in 0..reads {
        for (connection, times) in &mut sides {
            let began = Instant::now();
            assert_eq!(connection.send("GET", QUICK, "").await.unwrap().status, 200);
            times.push(began.elapsed());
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
