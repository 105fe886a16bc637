//! Connection floods: file descriptor exhaustion and incomplete TLS handshakes.

use std::time::{Duration, Instant};

use sluice_e2e::client::{Client, FullResponse};
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::threshold::at_most;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::rig::{Front, LARGE, QUICK, TIMEOUT, WATCH, benchmark, is_full, smoke_or_full};

/// The gateway's file descriptor limit, which the number of clients exceeds.
const DESCRIPTORS: usize = 256;
const CLIENTS: usize = 300;

const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/a";

/// Established connections keep working, the accept loop does not spin, and a waiting client is
/// accepted once descriptors are free.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_survives_running_out_of_descriptors() {
    let mut front = Front::of(1).await;
    front
        .gateway
        .start_after(&format!("ulimit -n {DESCRIPTORS}"));
    front.gateway.ready().await;
    let limit = connection_limit(front.gateway.process().unwrap()).await;
    let user = front.site.superuser_client();
    let mut watching = Vec::new();
    // No timeout closes a connection that has a watch.
    for _ in 0..limit {
        let connection = user.http2().await.unwrap();
        let request = user.request("GET", WATCH).body(Default::default());
        let watch = connection.open(request.unwrap()).await.unwrap();
        assert_eq!(watch.status(), 200);
        watching.push((connection, watch));
    }
    let mut queued = Vec::new();
    for _ in limit..CLIENTS {
        queued.push(TcpStream::connect(user.address()).await.unwrap());
    }
    status_names(&front, "client connections, so new ones wait").await;
    let (established, _) = &watching[0];
    let waiting = tokio::spawn(async move {
        let response = user.once("GET", QUICK, "").await;
        (
            response.map(|response| response.status.as_u16()),
            Instant::now(),
        )
    });
    for _ in 0..200 {
        assert_eq!(
            established.send("GET", QUICK, "").await.unwrap().status,
            200
        );
    }
    // The first list needs a new upstream connection, and the metrics a new admin connection.
    let listed = established.send("GET", LARGE, "").await.unwrap();
    assert_eq!(listed.status, 200);
    assert!(front.metric("process_open_fds").await < DESCRIPTORS as f64);
    let process = front.gateway.process().unwrap();
    let log = std::fs::read_to_string(&process.log).unwrap();
    assert!(!log.contains("cannot accept"), "{log}");
    assert_idle(process).await;
    let accepted = front.metric("sluice_connections_total").await;
    assert_eq!(accepted, limit as f64, "accepted beyond the limit");
    assert!(!waiting.is_finished(), "the new client did not wait");
    let released = Instant::now();
    drop((queued, watching));
    let (status, at) = tokio::time::timeout(TIMEOUT, waiting)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(status.unwrap(), 200);
    let took = at.saturating_duration_since(released);
    benchmark("accepting again", took, 1_000);
}

/// The limit of client connections, which depends on the number of cores.
async fn connection_limit(gateway: &Process) -> usize {
    eventually("the limit in the log", TIMEOUT, || async {
        let log = std::fs::read_to_string(&gateway.log).unwrap();
        let limit = log
            .split(' ')
            .find_map(|word| word.strip_prefix("clients=")?.parse().ok());
        limit.ok_or(log)
    })
    .await
}

/// A thread that spins is always runnable, however little CPU a busy machine gives it.
async fn assert_idle(process: &Process) {
    let is_asleep = || {
        let threads = std::fs::read_dir(format!("/proc/{}/task", process.id())).unwrap();
        threads
            .filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("status")).ok())
            .all(|status| status.contains("State:\tS"))
    };
    eventually("all threads to sleep", TIMEOUT, || async {
        // One pass could miss a task that moves between threads.
        let is_idle = (0..20).all(|_| is_asleep());
        is_idle.then_some(()).ok_or("one runs".to_owned())
    })
    .await;
    if is_full() {
        let before = process.usage().cpu;
        let at = Instant::now();
        tokio::time::sleep(Duration::from_secs(2)).await;
        let share = (process.usage().cpu - before).div_duration_f64(at.elapsed());
        at_most("share of a core, idle without descriptors", share, 0.2);
    }
}

/// Watches need upstream connections, which one client must not be able to open without limit.
#[tokio::test(flavor = "multi_thread")]
async fn watches_leave_descriptors_for_others() {
    let mut front = Front::of(1).await;
    let limits = format!("ulimit -Sn 64 && ulimit -Hn {DESCRIPTORS}");
    front.gateway.start_after(&limits);
    front.gateway.ready().await;
    let raised = front.metric("process_max_fds").await;
    assert_eq!(raised.to_string(), DESCRIPTORS.to_string());
    let user = front.site.superuser_client();
    let mut watches = Vec::new();
    let refused = 'filling: loop {
        assert!(watches.len() < 5_000, "no watch was refused");
        let connection = user.http2().await.unwrap();
        let mut opening = JoinSet::new();
        for _ in 0..200 {
            let request = user.request("GET", WATCH).body(Default::default());
            let connection = connection.clone();
            opening.spawn(async move { connection.open(request.unwrap()).await.unwrap() });
        }
        for watch in opening.join_all().await {
            if watch.status() != 200 {
                break 'filling watch;
            }
            watches.push(watch);
        }
    };
    assert_eq!(refused.status(), 429);
    assert!(!refused.headers().contains_key("retry-after"));
    assert_eq!(user.once("GET", LARGE, "").await.unwrap().status, 200);
    assert_eq!(user.once("PUT", LEASE, "{}").await.unwrap().status, 201);
    // More than one connection carries, so they need the descriptors that the watches left.
    let mut reads = JoinSet::new();
    for connection in [user.http2().await.unwrap(), user.http2().await.unwrap()] {
        for _ in 0..150 {
            let connection = connection.clone();
            let path = format!("{QUICK}?slow");
            reads.spawn(async move { connection.send("GET", &path, "").await.unwrap().status });
        }
    }
    assert!(reads.join_all().await.iter().all(|status| *status == 200));
    status_names(&front, "upstream connections for watches").await;
    drop(watches);
    eventually("a watch to be accepted again", TIMEOUT, || async {
        let request = user.request("GET", WATCH).body(Default::default());
        let watch = user.http2().await.unwrap().open(request.unwrap()).await;
        let status = watch.unwrap().status();
        (status == 200).then_some(()).ok_or(status.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_over_http1_leave_client_connections_for_others() {
    let mut front = Front::of(1).await;
    front
        .gateway
        .start_after(&format!("ulimit -n {DESCRIPTORS}"));
    front.gateway.ready().await;
    let user = front.site.superuser_client();
    let mut watches = Vec::new();
    let refused = loop {
        let connecting = tokio::time::timeout(TIMEOUT, user.http1()).await;
        let mut connection = connecting.expect("a connection is left").unwrap();
        let request = http::Request::get(WATCH).header("host", "127.0.0.1");
        let watch = connection.send_request(request.body(Default::default()).unwrap());
        let watch = watch.await.unwrap();
        if watch.status() != 200 {
            break watch;
        }
        watches.push((connection, watch));
    };
    assert_eq!(refused.status(), 429);
    assert_eq!(refused.headers()["connection"], "close");
    assert_eq!(user.once("PUT", LEASE, "{}").await.unwrap().status, 201);
    status_names(&front, "client connections for HTTP/1.1 watches").await;
}

async fn status_names(front: &Front, limit: &str) {
    eventually("the status to name the limit", TIMEOUT, || async {
        let status = front.gateway.admin.once("GET", "/admin/v1/status", "");
        let status = status.await.unwrap().json().to_string();
        status.contains(limit).then_some(()).ok_or(status)
    })
    .await;
}

/// During a flood of stalled, invalid and unused handshakes, existing and new clients are served
/// and memory stays bounded.
#[tokio::test(flavor = "multi_thread")]
async fn handshake_flood_does_not_lock_out_clients() {
    let mut front = Front::ready(1).await;
    let user = front.site.superuser_client();
    let established = user.http2().await.unwrap();
    assert_eq!(
        established.send("GET", QUICK, "").await.unwrap().status,
        200
    );
    let before = front.resident();
    let per_second = smoke_or_full(200, 5_000);
    let seconds = smoke_or_full(5, 20);
    let started = Instant::now();
    let flood = tokio::spawn(flood(
        user.clone(),
        front.site.ports[0],
        per_second,
        seconds,
    ));
    // Send on a fixed schedule, so that a stall counts against every request that was due in it.
    let mut ticks = tokio::time::interval(Duration::from_millis(20));
    let mut reads = JoinSet::new();
    let mut newcomers = JoinSet::new();
    while !flood.is_finished() {
        let due = ticks.tick().await;
        let established = established.clone();
        let user = user.clone();
        let is_good = move |response: Result<FullResponse, _>| {
            let is_in_time = !is_full() || due.elapsed() < Duration::from_secs(1);
            is_in_time && response.is_ok_and(|response| response.status == 200)
        };
        reads.spawn(async move { is_good(established.send("GET", QUICK, "").await) });
        if reads.len() % 5 == 0 {
            newcomers.spawn(async move { is_good(user.once("GET", QUICK, "").await) });
        }
    }
    let all = per_second * seconds;
    benchmark(
        &format!("{all} connections"),
        started.elapsed(),
        seconds * 1_050,
    );
    for (who, requests) in [("reads", reads), ("newcomers", newcomers)] {
        let requests = requests.join_all().await;
        let good = requests.iter().filter(|is_good| **is_good).count();
        println!("{good} of {} {who} were served in time", requests.len());
        assert!(good * 10 >= requests.len() * 9);
    }
    let grown = (front.gateway.process().unwrap().usage().resident_max - before) >> 20;
    at_most("peak growth in MiB", grown, 64);
    let shed = "sluice_connections_given_up_total{reason=\"handshake_shed\"}";
    assert!(
        front.metric(shed).await >= smoke_or_full(0, all / 4) as f64,
        "too few handshakes were shed"
    );
    drop(flood);
    eventually("dropped handshakes to be counted", TIMEOUT, || async {
        let mut dropped = 0.0;
        for reason in ["handshake_failed", "handshake_shed"] {
            let series = format!("sluice_connections_given_up_total{{reason=\"{reason}\"}}");
            dropped += front.metric(&series).await;
        }
        (dropped >= all as f64 * 0.8)
            .then_some(())
            .ok_or(dropped.to_string())
    })
    .await;
}

/// Of every ten connections, five stall in the ClientHello, four send garbage, and one completes
/// the handshake and disconnects. Returns the tasks of those that are still open.
async fn flood(user: Client, port: u16, per_second: usize, seconds: usize) -> JoinSet<()> {
    let mut ticks = tokio::time::interval(Duration::from_secs(1).div_f64(per_second as f64));
    let mut open = JoinSet::new();
    for number in 0..per_second * seconds {
        ticks.tick().await;
        while open.try_join_next().is_some() {}
        let user = user.clone();
        open.spawn(async move {
            let bytes: &[u8] = match number % 10 {
                0 => return drop(user.connect_tls("h2").await),
                1..5 => &[b'x'; 1024],
                _ => &[22, 3, 1, 2, 0, 1],
            };
            // Errors are expected: the gateway may close these connections at any time.
            if let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)).await {
                let _ = stream.write_all(bytes).await;
                let _ = stream.read_u8().await;
            }
        });
    }
    open
}
