//! A single gateway that a supervisor restarts and upgrades. The tests simulate the supervisor;
//! `make test-node` uses a real systemd.

use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use sluice_e2e::lines::Lines;
use sluice_e2e::process::eventually;
use sluice_e2e::sluice::Gateway;

use crate::handover::wait_for_log;
use crate::upstream::{Fixture, QUICK, SLOW, WATCH};

const LIMIT: Duration = Duration::from_secs(60);

/// The fake apiserver keeps any request with `watch=1` open.
const FOLLOWED_LOG: &str = "/api/v1/namespaces/n/pods/p/log?follow=true&watch=1";

/// Starts a gateway, and returns it with its `NOTIFY_SOCKET`. `drainTimeout` is ten hours, so a
/// test times out if streams are closed gradually instead of at once.
async fn supervised() -> (Fixture, Gateway, UnixDatagram) {
    let fixture = Fixture::of("").await;
    let site = &fixture.site;
    let config = site
        .proxy_config()
        .replace("drainTimeout: 2s", "drainTimeout: 10h");
    site.write(
        "sluice.yaml",
        &format!("{config}upgradeSocket: upgrade.sock\nsingleGateway: true\n"),
    );
    let path = site.path("notify.sock");
    let supervisor = UnixDatagram::bind(&path).unwrap();
    let mut gateway = site.gateway();
    gateway.start_after(&format!("export NOTIFY_SOCKET='{}'", path.display()));
    gateway.ready().await;
    (fixture, gateway, supervisor)
}

async fn open_stream(fixture: &Fixture, path: &str) -> Lines {
    let mut lines = Lines::open(&fixture.site.superuser_client(), path)
        .await
        .unwrap();
    assert_eq!(lines.event().await.1, "a");
    lines
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_gateway_closes_its_streams_at_once_and_finishes_its_requests() {
    let (fixture, mut gateway, _supervisor) = supervised().await;
    let mut watch = open_stream(&fixture, WATCH).await;
    let mut log = open_stream(&fixture, FOLLOWED_LOG).await;
    let user = fixture.site.superuser_client();
    let slow = tokio::spawn(async move { user.once("GET", SLOW, "").await });
    eventually("the slow request", LIMIT, || async {
        let has_arrived = fixture.upstream.seen().iter().any(|it| it.uri == SLOW);
        has_arrived.then_some(()).ok_or(String::new())
    })
    .await;

    let signalled = Instant::now();
    gateway.process().unwrap().signal(Signal::TERM);
    let end = tokio::time::timeout(LIMIT, watch.next()).await.unwrap();
    assert_eq!(end.unwrap(), None, "a watch ends between two events");
    let end = tokio::time::timeout(LIMIT, log.next()).await.unwrap();
    assert!(!matches!(end, Ok(Some(_))), "{end:?}");
    fixture.slow.add_permits(1);
    assert_eq!(slow.await.unwrap().unwrap().status, 200);
    assert_eq!(gateway.process().unwrap().wait_exit(LIMIT).code(), Some(0));
    println!("exited {:?} after the signal", signalled.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unsupervised_process_does_not_take_over() {
    let (fixture, mut gateway, _supervisor) = supervised().await;
    let mut by_hand = gateway.successor();
    assert_eq!(by_hand.wait_exit(LIMIT).code(), Some(1));
    let error = by_hand.log_tail(5);
    assert!(error.contains("systemctl kill -s USR2"), "{error}");
    let response = fixture
        .site
        .superuser_client()
        .once("GET", QUICK, "")
        .await
        .unwrap();
    assert_eq!(response.status, 200);
    assert!(!gateway.process().unwrap().has_ended());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_process_exits_when_the_new_one_crashes() {
    let (fixture, mut gateway, supervisor) = supervised().await;
    let mut watch = open_stream(&fixture, WATCH).await;
    let old = gateway.process().unwrap();
    old.signal(Signal::USR2);
    supervisor.set_read_timeout(Some(LIMIT)).unwrap();
    let pid = tokio::task::block_in_place(|| {
        loop {
            let mut message = [0; 64];
            let length = supervisor.recv(&mut message).unwrap();
            let message = str::from_utf8(&message[..length]).unwrap();
            if let Some(pid) = message.strip_prefix("MAINPID=") {
                break Pid::from_raw(pid.parse().unwrap()).unwrap();
            }
        }
    });
    wait_for_log(old, "draining").await;
    kill_process(pid, Signal::KILL).unwrap();
    let end = tokio::time::timeout(LIMIT, watch.next()).await.unwrap();
    assert_eq!(end.unwrap(), None);
    assert_eq!(old.wait_exit(LIMIT).code(), Some(0));
}
