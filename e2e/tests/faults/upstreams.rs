//! Upstreams that come and go, fail, or fall silent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sluice_e2e::client::Client;
use sluice_e2e::lines::Lines;
use sluice_e2e::load::Load;
use sluice_e2e::process::eventually;
use tokio::task::JoinHandle;

use crate::rig::{CONFIGMAPS, Front, LIMIT, QUICK, WATCH, benchmark, full};
use crate::valve::Valve;

/// Writes in the background, each under a name of its own and never twice; what was answered.
struct Writes {
    stop: Arc<AtomicBool>,
    answers: Arc<Mutex<BTreeMap<u16, usize>>>,
    working: JoinHandle<()>,
}

impl Writes {
    fn start(client: &Client) -> Writes {
        let stop = Arc::<AtomicBool>::default();
        let answers = Arc::<Mutex<BTreeMap<u16, usize>>>::default();
        let (client, stopped, counted) = (client.clone(), Arc::clone(&stop), Arc::clone(&answers));
        let working = tokio::spawn(async move {
            let connection = client.http2().await.unwrap();
            for number in 0.. {
                if stopped.load(Ordering::Relaxed) {
                    return;
                }
                let path = format!("{CONFIGMAPS}/w{number}");
                let answer = connection.send("POST", &path, "{}").await.unwrap();
                *counted.lock().entry(answer.status.as_u16()).or_default() += 1;
            }
        });
        Writes {
            stop,
            answers,
            working,
        }
    }

    async fn end(self) -> BTreeMap<u16, usize> {
        self.stop.store(true, Ordering::Relaxed);
        self.working.await.unwrap();
        self.answers.lock().clone()
    }
}

/// One of three is down at any time, each in its turn: no read fails, and no write is done twice.
#[tokio::test(flavor = "multi_thread")]
async fn fault_10_endpoint_flap() {
    let mut front = Front::ready(3).await;
    let reads = Load::start(&front.site.user(), QUICK);
    let writes = Writes::start(&front.site.user());
    reads.more(50).await;
    front.upstreams[0].stop().await;
    benchmark("left out", until_out(&front).await, 500);
    front.upstreams[0].start().await;
    for round in 0..full(24, 1_500) {
        let upstream = &mut front.upstreams[round % 3];
        upstream.stop().await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        upstream.start().await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    reads.more(50).await;
    let read = reads.end("reads while endpoints flap").await;
    let answers = writes.end().await;
    println!("{read} reads, writes by answer: {answers:?}");
    let written = answers.get(&201).copied().unwrap_or_default();
    assert!(written > 0 && answers.keys().all(|code| [201, 503, 504].contains(code)));
    assert_eq!(front.repeats(), 1, "no write twice");
}

/// One flaps, under reads and writes: the two others are never left out with it.
#[tokio::test(flavor = "multi_thread")]
async fn fault_10_the_sound_do_not_flap_along() {
    let mut front = Front::ready(3).await;
    front.until_in(1).await;
    front.until_in(2).await;
    let reads = Load::start(&front.site.user(), QUICK);
    let writes = Writes::start(&front.site.user());
    for turn in 0..full(10, 150) {
        match turn % 2 {
            0 => front.upstreams[0].stop().await,
            _ => front.upstreams[0].start().await,
        }
        let began = Instant::now();
        while began.elapsed() < Duration::from_millis(200) {
            assert!(front.is_in(1).await && front.is_in(2).await, "turn {turn}");
        }
    }
    reads.end("reads beside an endpoint that flaps").await;
    writes.end().await;
}

/// How long it takes until the first upstream is left out.
async fn until_out(front: &Front) -> Duration {
    let began = Instant::now();
    eventually("an endpoint to be left out", LIMIT, || async {
        (!front.is_in(0).await).then_some(()).ok_or(String::new())
    })
    .await;
    began.elapsed()
}

/// Among writes too it is soon out and seldom tried, and the sound ones stay in.
#[tokio::test(flavor = "multi_thread")]
async fn fault_21_the_breaker_opens_for_one_alone() {
    let front = Front::ready(3).await;
    let (reads, writes) = (
        Load::start(&front.site.user(), QUICK),
        Writes::start(&front.site.user()),
    );
    reads.more(200).await;
    let told = &front.upstreams[0].told;
    told.failing.store(503, Ordering::Relaxed);
    benchmark("left out", until_out(&front).await, 1_000);
    reads.more(50).await;
    let asked = || told.reads.load(Ordering::Relaxed) + told.writes.lock().len();
    let (before, began) = (asked(), Instant::now());
    while began.elapsed().as_secs() < full(7, 40) as u64 {
        reads.more(50).await;
        assert!(!front.is_in(0).await && front.is_in(1).await && front.is_in(2).await);
    }
    let tried = (asked() - before) as u64;
    println!("tried {tried} times in {:?}", began.elapsed());
    assert!((1..=began.elapsed().as_secs()).contains(&tried));
    reads.end("reads beside an endpoint that fails").await;
    writes.end().await;
    assert_eq!(front.repeats(), 1, "no write twice");
    assert!(
        front
            .metric(r#"sluice_retries_total{cluster="main",outcome="sent"}"#)
            .await
            >= 5.0
    );
}

/// One of three answers with errors: it is left out, and clients see few of them or none. All of them
/// do: what is asked again stays below a fifth, and all is well soon after they are.
#[tokio::test(flavor = "multi_thread")]
async fn fault_21_upstream_5xx_storm() {
    let front = Front::ready(3).await;
    let more = full(600, 100_000);
    for status in [503, 500] {
        let before = front.reads();
        let failing = &front.upstreams[0].told.failing;
        failing.store(status, Ordering::Relaxed);
        let client = front.site.user().http2().await.unwrap();
        let mut bad = 0;
        for _ in 0..more {
            let answer = client.send("GET", QUICK, "").await.unwrap().status;
            assert!([200, status].contains(&answer.as_u16()), "{answer}");
            bad += usize::from(answer != 200);
        }
        let extra = front.reads() - before;
        println!("{status}: {extra} requests upstream for {more}, {bad} bad");
        assert!(extra <= more * 6 / 5 + 8, "{extra} for {more}");
        // Either is asked again elsewhere, and who gives them is left out, but for a look now and
        // then.
        assert!(bad <= more / 1_000, "{status}: {bad} of {more}");
        failing.store(0, Ordering::Relaxed);
        let name = format!("127.0.0.1:{}", front.upstreams[0].port);
        is_used_again(&front, &name).await;
    }

    for status in [503, 500] {
        all_fail_and_recover(&front, status).await;
    }
}

async fn all_fail_and_recover(front: &Front, status: u16) {
    for upstream in &front.upstreams {
        upstream.told.failing.store(status, Ordering::Relaxed);
    }
    let (before, mut asked) = (front.reads(), 0);
    let client = front.site.user().http2().await.unwrap();
    let written = front.repeats();
    for _ in 0..full(300, 20_000) {
        let answer = client.send("GET", QUICK, "").await.unwrap();
        assert_eq!(answer.status, status, "and no other story");
        let answer = client
            .send("POST", &format!("{CONFIGMAPS}/once"), "{}")
            .await;
        assert!(answer.unwrap().status.is_server_error());
        asked += 1;
    }
    let reached = front.reads() - before;
    println!("all say {status}: {reached} reads upstream for {asked}");
    // A budget of a fifth, and what it starts with.
    assert!(reached <= asked * 6 / 5 + 20, "{reached} for {asked}");
    let writes = front.repeats() - written;
    assert!(writes <= asked, "a write for each that was asked");

    let healed = Instant::now();
    for upstream in &front.upstreams {
        upstream.told.failing.store(0, Ordering::Relaxed);
    }
    eventually("the storm to be over", LIMIT, || async {
        for _ in 0..20 {
            let status = client.send("GET", QUICK, "").await.unwrap().status;
            if status != 200 {
                return Err(status.to_string());
            }
        }
        Ok(())
    })
    .await;
    benchmark("well again", healed.elapsed(), 2_000);
}

/// Waits until an endpoint is given requests again.
async fn is_used_again(front: &Front, port: &str) {
    let reads = &front.upstreams[0].told.reads;
    let before = reads.load(Ordering::Relaxed);
    let client = front.site.user().http2().await.unwrap();
    eventually(&format!("{port} to be used again"), LIMIT, || async {
        let _ = client.send("GET", QUICK, "").await.unwrap();
        let is_used = reads.load(Ordering::Relaxed) > before;
        is_used.then_some(()).ok_or_else(|| "not yet".to_owned())
    })
    .await;
}

/// An endpoint that is there and says nothing any more: its watches end and go on elsewhere, and no
/// read fails. A client that is gone without a word is noticed as well.
#[tokio::test(flavor = "multi_thread")]
async fn fault_12_half_open() {
    let mut valves = Vec::new();
    let mut front = Front::behind(2, |port| {
        let valve = Valve::to(port);
        let port = valve.port;
        valves.push(valve);
        port
    })
    .await;
    let cluster = std::fs::read_to_string(front.site.path("rules/main.yaml")).unwrap();
    let pings = "  timeouts: { pingInterval: 1500ms, pingTimeout: 3s }\n";
    front.site.write("rules/main.yaml", &(cluster + pings));
    front.gateway.start();
    front.gateway.ready().await;
    let mut watches = Vec::new();
    while watches.len() < 4 || front.upstreams[0].told.open() == 0 {
        watches.push(Lines::open(&front.site.user(), WATCH).await.unwrap());
    }
    let open = watches.len();
    for upstream in &front.upstreams {
        upstream.told.event(2);
    }
    for watch in &mut watches {
        assert_eq!(watch.event().await.2, 2);
    }
    let reads = Load::start(&front.site.user(), QUICK);
    reads.more(20).await;

    let frozen = Instant::now();
    valves[0].freeze();
    front.upstreams[1].told.event(3);
    let mut moved = 0;
    for watch in &mut watches {
        let line = watch.next().await.unwrap();
        if line.is_none() {
            // As a client does that has seen version 2.
            *watch = Lines::open(&front.site.user(), WATCH).await.unwrap();
            moved += 1;
        }
    }
    assert!((1..=open).contains(&moved), "{moved} of {open}");
    benchmark("watches moved", frozen.elapsed(), 5_000);
    reads.more(50).await;
    reads.end("reads with a silent endpoint").await;
    eventually("all watches to be at the other endpoint", LIMIT, || async {
        let there = front.upstreams[1].told.open();
        (there >= open)
            .then_some(())
            .ok_or_else(|| there.to_string())
    })
    .await;
    front.upstreams[1].told.event(4);
    for watch in &mut watches {
        assert_eq!(watch.event().await.2, 4);
    }

    // The other side: a client behind a valve that closes.
    drop(watches);
    let valve = Valve::to(front.site.ports[0]);
    let client = Client::new(valve.port, &front.site.own.ca, Some(&front.site.admin));
    eventually("the watches to be gone", LIMIT, || async {
        let left = front.upstreams[1].told.open();
        (left == 0).then_some(()).ok_or_else(|| left.to_string())
    })
    .await;
    let _watch = Lines::open(&client, WATCH).await.unwrap();
    let told = &front.upstreams[1].told;
    assert_eq!(told.open(), 1);
    let frozen = Instant::now();
    valve.freeze();
    eventually("the client to be noticed", LIMIT, || async {
        (told.open() == 0)
            .then_some(())
            .ok_or_else(|| "not yet".to_owned())
    })
    .await;
    benchmark("a silent client noticed", frozen.elapsed(), 30_000);
}
