//! Upstreams that flap, return errors, or stop responding.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sluice_e2e::client::Client;
use sluice_e2e::lines::Lines;
use sluice_e2e::load::Load;
use sluice_e2e::process::eventually;
use sluice_e2e::tcp_proxy::TcpProxy;
use tokio::task::JoinHandle;

use crate::rig::{CONFIGMAPS, Front, QUICK, TIMEOUT, WATCH, benchmark, smoke_or_full};

/// Background writes, each to a unique path and never retried, counted by response status.
struct Writes {
    stop: Arc<AtomicBool>,
    statuses: Arc<Mutex<BTreeMap<u16, usize>>>,
    task: JoinHandle<()>,
}

impl Writes {
    fn start(client: &Client) -> Writes {
        let stop = Arc::<AtomicBool>::default();
        let statuses = Arc::<Mutex<BTreeMap<u16, usize>>>::default();
        let client = client.clone();
        let stopped = Arc::clone(&stop);
        let counted = Arc::clone(&statuses);
        let task = tokio::spawn(async move {
            let connection = client.http2().await.unwrap();
            for number in 0.. {
                if stopped.load(Ordering::Relaxed) {
                    return;
                }
                let path = format!("{CONFIGMAPS}/w{number}");
                let response = connection.send("POST", &path, "{}").await.unwrap();
                *counted.lock().entry(response.status.as_u16()).or_default() += 1;
            }
        });
        Writes {
            stop,
            statuses,
            task,
        }
    }

    async fn end(self) -> BTreeMap<u16, usize> {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap();
        self.statuses.lock().clone()
    }
}

/// Three upstreams go down in rotation. No read fails, and no write is applied twice.
#[tokio::test(flavor = "multi_thread")]
async fn flapping_endpoints_fail_no_read_and_repeat_no_write() {
    let mut front = Front::ready(3).await;
    let reads = Load::start(&front.site.superuser_client(), QUICK);
    let writes = Writes::start(&front.site.superuser_client());
    reads.more(50).await;
    front.upstreams[0].stop().await;
    benchmark("ejection", wait_for_ejection(&front).await, 500);
    front.upstreams[0].start().await;
    for round in 0..smoke_or_full(24, 1_500) {
        let upstream = &mut front.upstreams[round % 3];
        upstream.stop().await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        upstream.start().await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    reads.more(50).await;
    let read = reads.end("reads while endpoints flap").await;
    let statuses = writes.end().await;
    println!("{read} reads, writes by status: {statuses:?}");
    let written = statuses.get(&201).copied().unwrap_or_default();
    assert!(written > 0 && statuses.keys().all(|code| [201, 503, 504].contains(code)));
    assert_eq!(front.max_writes_per_path(), 1, "no write twice");
}

/// One upstream flaps under reads and writes.
#[tokio::test(flavor = "multi_thread")]
async fn flapping_endpoint_does_not_eject_healthy_ones() {
    let mut front = Front::ready(3).await;
    front.wait_until_in_rotation(1).await;
    front.wait_until_in_rotation(2).await;
    let reads = Load::start(&front.site.superuser_client(), QUICK);
    let writes = Writes::start(&front.site.superuser_client());
    for round in 0..smoke_or_full(10, 150) {
        match round % 2 {
            0 => front.upstreams[0].stop().await,
            _ => front.upstreams[0].start().await,
        }
        let started = Instant::now();
        while started.elapsed() < Duration::from_millis(200) {
            assert!(
                front.is_in_rotation(1).await && front.is_in_rotation(2).await,
                "round {round}"
            );
        }
    }
    reads.end("reads beside an endpoint that flaps").await;
    writes.end().await;
}

/// Waits until the first upstream is out of rotation, and returns how long that took.
async fn wait_for_ejection(front: &Front) -> Duration {
    let started = Instant::now();
    eventually("an endpoint to be ejected", TIMEOUT, || async {
        (!front.is_in_rotation(0).await)
            .then_some(())
            .ok_or(String::new())
    })
    .await;
    started.elapsed()
}

/// Under reads and writes, an endpoint that returns 503 is ejected quickly and then tried at most
/// once per second.
#[tokio::test(flavor = "multi_thread")]
async fn only_the_failing_endpoint_is_ejected() {
    let front = Front::ready(3).await;
    let reads = Load::start(&front.site.superuser_client(), QUICK);
    let writes = Writes::start(&front.site.superuser_client());
    reads.more(200).await;
    let state = &front.upstreams[0].state;
    state.failing.store(503, Ordering::Relaxed);
    benchmark("ejection", wait_for_ejection(&front).await, 1_000);
    reads.more(50).await;
    let requests = || state.reads.load(Ordering::Relaxed) + state.writes.lock().len();
    let before = requests();
    let started = Instant::now();
    while started.elapsed().as_secs() < smoke_or_full(7, 40) as u64 {
        reads.more(50).await;
        assert!(
            !front.is_in_rotation(0).await
                && front.is_in_rotation(1).await
                && front.is_in_rotation(2).await
        );
    }
    let tried = (requests() - before) as u64;
    println!("tried {tried} times in {:?}", started.elapsed());
    assert!((1..=started.elapsed().as_secs()).contains(&tried));
    reads.end("reads beside an endpoint that fails").await;
    writes.end().await;
    assert_eq!(front.max_writes_per_path(), 1, "no write twice");
    assert!(
        front
            .metric(r#"sluice_retries_total{cluster="main",outcome="sent"}"#)
            .await
            >= 5.0
    );
}

/// If one of three upstreams returns 5xx, it is ejected and clients see almost no errors. If all
/// do, retries stay within 20 % of requests, and service resumes soon after they recover.
#[tokio::test(flavor = "multi_thread")]
async fn upstream_5xx_storm_stays_within_the_retry_budget() {
    let front = Front::ready(3).await;
    let total = smoke_or_full(600, 100_000);
    for status in [503, 500] {
        let before = front.reads();
        let failing = &front.upstreams[0].state.failing;
        failing.store(status, Ordering::Relaxed);
        let client = front.site.superuser_client().http2().await.unwrap();
        let mut bad = 0;
        for _ in 0..total {
            let response = client.send("GET", QUICK, "").await.unwrap().status;
            assert!([200, status].contains(&response.as_u16()), "{response}");
            bad += usize::from(response != 200);
        }
        let extra = front.reads() - before;
        println!("{status}: {extra} requests upstream for {total}, {bad} bad");
        assert!(extra <= total * 6 / 5 + 8, "{extra} for {total}");
        // Both statuses are retried on another endpoint, and the ejected one gets only occasional
        // trial requests.
        assert!(bad <= total / 1_000, "{status}: {bad} of {total}");
        failing.store(0, Ordering::Relaxed);
        let name = format!("127.0.0.1:{}", front.upstreams[0].port);
        wait_until_used_again(&front, &name).await;
    }

    for status in [503, 500] {
        all_fail_and_recover(&front, status).await;
    }
}

async fn all_fail_and_recover(front: &Front, status: u16) {
    for upstream in &front.upstreams {
        upstream.state.failing.store(status, Ordering::Relaxed);
    }
    let before = front.reads();
    let mut requests = 0;
    let client = front.site.superuser_client().http2().await.unwrap();
    let written = front.max_writes_per_path();
    for _ in 0..smoke_or_full(300, 20_000) {
        let response = client.send("GET", QUICK, "").await.unwrap();
        assert_eq!(
            response.status, status,
            "the upstream's status is passed through"
        );
        let response = client
            .send("POST", &format!("{CONFIGMAPS}/once"), "{}")
            .await;
        assert!(response.unwrap().status.is_server_error());
        requests += 1;
    }
    let reached = front.reads() - before;
    println!("all return {status}: {reached} reads upstream for {requests}");
    // The retry budget is 20 % of requests, plus an initial allowance.
    assert!(reached <= requests * 6 / 5 + 20, "{reached} for {requests}");
    let writes = front.max_writes_per_path() - written;
    assert!(writes <= requests, "writes are not retried");

    let healed = Instant::now();
    for upstream in &front.upstreams {
        upstream.state.failing.store(0, Ordering::Relaxed);
    }
    eventually("the storm to be over", TIMEOUT, || async {
        for _ in 0..20 {
            let status = client.send("GET", QUICK, "").await.unwrap().status;
            if status != 200 {
                return Err(status.to_string());
            }
        }
        Ok(())
    })
    .await;
    benchmark("recovery", healed.elapsed(), 2_000);
}

/// Waits until the first upstream receives requests again.
async fn wait_until_used_again(front: &Front, port: &str) {
    let reads = &front.upstreams[0].state.reads;
    let before = reads.load(Ordering::Relaxed);
    let client = front.site.superuser_client().http2().await.unwrap();
    eventually(&format!("{port} to be used again"), TIMEOUT, || async {
        let _ = client.send("GET", QUICK, "").await.unwrap();
        let is_used = reads.load(Ordering::Relaxed) > before;
        is_used.then_some(()).ok_or_else(|| "not yet".to_owned())
    })
    .await;
}

/// When an endpoint stops responding without closing its connections, its watches close and resume
/// on another endpoint, and no read fails. With pings, a silent client is detected too.
#[tokio::test(flavor = "multi_thread")]
async fn half_open_connections_are_detected_on_both_sides() {
    let mut proxies = Vec::new();
    let mut front = Front::behind(2, |port| {
        let proxy = TcpProxy::to(port);
        let port = proxy.port();
        proxies.push(proxy);
        port
    })
    .await;
    let cluster = std::fs::read_to_string(front.site.path("rules/main.yaml")).unwrap();
    let pings = "  timeouts: { pingInterval: 1500ms, pingTimeout: 3s }\n";
    front.site.write("rules/main.yaml", &(cluster + pings));
    let listen = "listen:\n  http2: { pingInterval: 1s }\n";
    let config = front.site.proxy_config().replace("listen:\n", listen);
    front.site.write("sluice.yaml", &config);
    front.gateway.start();
    front.gateway.ready().await;
    let mut watches = Vec::new();
    while watches.len() < 4 || front.upstreams[0].state.open() == 0 {
        watches.push(
            Lines::open(&front.site.superuser_client(), WATCH)
                .await
                .unwrap(),
        );
    }
    let open = watches.len();
    for upstream in &front.upstreams {
        upstream.state.event(2);
    }
    for watch in &mut watches {
        assert_eq!(watch.event().await.2, 2);
    }
    let reads = Load::start(&front.site.superuser_client(), QUICK).paced();
    reads.more(20).await;

    let frozen = Instant::now();
    proxies[0].freeze();
    front.upstreams[1].state.event(3);
    let mut moved = 0;
    for watch in &mut watches {
        let line = watch.next().await.unwrap();
        if line.is_none() {
            // Reopen the watch, as a real client would.
            *watch = Lines::open(&front.site.superuser_client(), WATCH)
                .await
                .unwrap();
            moved += 1;
        }
    }
    assert!((1..=open).contains(&moved), "{moved} of {open}");
    benchmark("watches moved", frozen.elapsed(), 5_000);
    reads.more(50).await;
    reads.end("reads with a silent endpoint").await;
    eventually(
        "all watches to be at the other endpoint",
        TIMEOUT,
        || async {
            let count = front.upstreams[1].state.open();
            (count >= open)
                .then_some(())
                .ok_or_else(|| count.to_string())
        },
    )
    .await;
    front.upstreams[1].state.event(4);
    for watch in &mut watches {
        assert_eq!(watch.event().await.2, 4);
    }

    // Now the client side: freeze the connection between a client and the gateway.
    drop(watches);
    let proxy = TcpProxy::to(front.site.ports[0]);
    let client = Client::new(proxy.port(), &front.site.own.ca, Some(&front.site.admin));
    eventually("the watches to be gone", TIMEOUT, || async {
        let left = front.upstreams[1].state.open();
        (left == 0).then_some(()).ok_or_else(|| left.to_string())
    })
    .await;
    let _watch = Lines::open(&client, WATCH).await.unwrap();
    let state = &front.upstreams[1].state;
    assert_eq!(state.open(), 1);
    let frozen = Instant::now();
    proxy.freeze();
    eventually("the client to be noticed", TIMEOUT, || async {
        (state.open() == 0)
            .then_some(())
            .ok_or_else(|| "not yet".to_owned())
    })
    .await;
    benchmark("a silent client noticed", frozen.elapsed(), 15_000);
}
