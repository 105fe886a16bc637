//! Graceful shutdown. After SIGTERM, readiness fails while requests are still served. Then requests
//! in flight finish, and watches close cleanly, spread over time. A second signal exits
//! immediately.

use std::time::{Duration, Instant};

use http_body_util::Full;
use rustix::process::Signal;
use sluice_e2e::lines::Lines;
use sluice_e2e::process::eventually;
use sluice_e2e::threshold::{at_least, at_most};

use crate::upstream::{Fixture, QUICK, SLOW, WATCH};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Enough for the closing times to spread, and few enough to open quickly.
const WATCHES: usize = 8;

/// Long enough for a few requests on a busy machine.
const DELAY: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_fails_readiness_and_then_drains_gradually() {
    let fixture = Fixture::of("").await;
    let site = &fixture.site;
    let text = site
        .proxy_config()
        .replace("drainTimeout: 2s", "drainTimeout: 4s");
    site.write("sluice.yaml", &format!("{text}shutdownDelay: {DELAY:?}\n"));
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;

    let mut watches = Vec::new();
    for _ in 0..WATCHES {
        let mut lines = Lines::open(&site.superuser_client(), WATCH).await.unwrap();
        assert_eq!(lines.event().await.1, "a");
        watches.push(lines);
    }
    let mut idle = site.superuser_client().http1().await.unwrap();
    let slow = site.superuser_client().http2().await.unwrap();
    let slow = tokio::spawn(async move { slow.send("GET", SLOW, "").await });
    eventually("the slow request to arrive", TIMEOUT, || async {
        let seen = fixture.upstream.seen();
        let has_arrived = seen.iter().any(|seen| seen.uri == SLOW);
        has_arrived
            .then_some(())
            .ok_or_else(|| "not yet".to_owned())
    })
    .await;

    let signalled = Instant::now();
    gateway.process().unwrap().signal(Signal::TERM);
    let admin = gateway.admin.clone();
    eventually("readiness to fail", TIMEOUT, || async {
        let response = admin.once("GET", "/readyz?verbose", "").await;
        let response = response.map_err(|e| e.to_string())?;
        let output = String::from_utf8_lossy(&response.body).into_owned();
        let fails = response.status == 500 && output.contains("[-]shutdown");
        fails.then_some(()).ok_or(output)
    })
    .await;
    // During the shutdown delay, new and existing connections are served.
    assert_eq!(
        site.superuser_client()
            .once("GET", QUICK, "")
            .await
            .unwrap()
            .status,
        200
    );
    let request = site.superuser_client().request("GET", QUICK).uri(QUICK);
    let request = request.header("host", "localhost").body(Full::default());
    let response = idle.send_request(request.unwrap()).await.unwrap();
    assert_eq!(response.status(), 200);

    let mut watching = tokio::task::JoinSet::new();
    for mut lines in watches {
        watching.spawn(async move {
            // A partial line or a reset would be an error here.
            assert_eq!(lines.next().await.unwrap(), None);
            signalled.elapsed()
        });
    }
    let mut ends = vec![watching.join_next().await.unwrap().unwrap()];
    // New connections are refused, not left hanging, so that clients try another replica.
    let late = tokio::time::timeout(TIMEOUT, site.superuser_client().http2()).await;
    assert!(
        late.is_ok_and(|late| late.is_err()),
        "connected while it drains"
    );
    // A request in flight may still finish.
    fixture.slow.add_permits(1);
    assert_eq!(slow.await.unwrap().unwrap().status, 200);
    ends.extend(watching.join_all().await);
    ends.sort();
    let spread = ends[WATCHES - 1] - ends[0];
    println!(
        "watches ended from {:?} to {:?}",
        ends[0],
        ends[WATCHES - 1]
    );
    assert!(ends[0] >= DELAY, "a watch closed during the shutdown delay");
    assert!(
        ends[WATCHES - 1] >= DELAY + Duration::from_secs(1),
        "all watches closed at once"
    );
    at_least(
        "spread of the watches' ends",
        spread,
        Duration::from_secs(1),
    );
    let status = gateway.process().unwrap().wait_exit(TIMEOUT);
    assert_eq!(status.code(), Some(0));
    println!("ended {:?} after the signal", signalled.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn second_signal_exits_without_the_shutdown_delay() {
    let fixture = Fixture::of("shutdownDelay: 10h\n").await;
    for (second, code) in [(Signal::TERM, 143), (Signal::INT, 130)] {
        let mut gateway = fixture.site.gateway();
        gateway.start();
        gateway.ready().await;
        let mut lines = Lines::open(&fixture.site.superuser_client(), WATCH)
            .await
            .unwrap();
        assert_eq!(lines.event().await.1, "a");
        let process = gateway.process().unwrap();
        process.signal(Signal::TERM);
        let admin = gateway.admin.clone();
        eventually("the first signal to be handled", TIMEOUT, || async {
            let response = admin.once("GET", "/readyz", "").await;
            let status = response.map_err(|e| e.to_string())?.status;
            (status == 500).then_some(()).ok_or(status.to_string())
        })
        .await;
        let signalled = Instant::now();
        let process = gateway.process().unwrap();
        process.signal(second);
        let status = process.wait_exit(TIMEOUT);
        let took = signalled.elapsed();
        assert_eq!(status.code(), Some(code));
        at_most("exit after the second signal", took, Duration::from_secs(1));
    }
}
