//! The real binary, killed or paused without warning.

use std::time::Duration;

use sluice_e2e::robust::rng::SeededRng;
use sluice_e2e::robust::run::{Run, RunOptions};
use sluice_e2e::robust::server::ChildServer;

use crate::rounds::rounds;

#[tokio::test(flavor = "multi_thread")]
async fn kills_at_random_points_lose_nothing() {
    rounds("kills", async |seed| {
        let dir = tempfile::tempdir().unwrap();
        let mut rng = SeededRng::new(seed, 10);
        let mut server = ChildServer::sluice(dir.path());
        server.start().await;
        let run = Run::start(RunOptions::new(seed), &server.url);
        for _ in 0..6 {
            tokio::time::sleep(Duration::from_millis(150 + rng.below(500))).await;
            server.kill();
            server.start().await;
            run.moved(&server.url);
            run.probe_floor().await;
        }
        run.advance(20).await;
        let counts = run.finish().await.assert_clean("kills");
        assert!(counts.restarts == 6, "{counts:?}");
    })
    .await;
}

/// A paused process responds late, but never with stale data.
#[tokio::test(flavor = "multi_thread")]
async fn paused_process_breaks_no_guarantee() {
    rounds("halts", async |seed| {
        let dir = tempfile::tempdir().unwrap();
        let mut rng = SeededRng::new(seed, 11);
        let mut server = ChildServer::sluice(dir.path());
        server.start().await;
        let run = Run::start(RunOptions::new(seed), &server.url);
        for _ in 0..3 {
            tokio::time::sleep(Duration::from_millis(200 + rng.below(200))).await;
            server
                .halt(Duration::from_millis(300 + rng.below(900)))
                .await;
            run.moved(&server.url);
        }
        run.advance(20).await;
        run.finish().await.assert_clean("halts");
    })
    .await;
}
