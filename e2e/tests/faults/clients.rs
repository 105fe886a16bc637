//! Clients in numbers: more than there is room for.

use std::time::{Duration, Instant};

use sluice_e2e::client::{Answer, Client};
use sluice_e2e::process::eventually;
use sluice_e2e::threshold::at_most;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::rig::{Front, LIMIT, QUICK, benchmark, full, is_full};

/// Descriptors of the process, and clients that want one each.
const DESCRIPTORS: usize = 256;
const CLIENTS: usize = 300;

/// Who is in is served, nothing spins, and who waited comes in when there is room again.
#[tokio::test(flavor = "multi_thread")]
async fn fault_09_fd_exhaustion() {
    let mut front = Front::of(1).await;
    front
        .gateway
        .start_after(&format!("ulimit -n {DESCRIPTORS}"));
    front.gateway.ready().await;
    let inside = front.site.user().http2().await.unwrap();
    assert_eq!(inside.send("GET", QUICK, "").await.unwrap().status, 200);
    // Without a handshake, for which they have ten seconds: the rest of the time is short.
    let began = Instant::now();
    let mut crowd = Vec::new();
    for _ in 0..CLIENTS {
        crowd.push(
            TcpStream::connect(("127.0.0.1", front.site.ports[0]))
                .await
                .unwrap(),
        );
    }
    let log = front.gateway.process().unwrap().log.clone();
    eventually("the descriptors to run out", LIMIT, || async {
        let text = std::fs::read_to_string(&log).unwrap();
        let is_out = text.contains("cannot accept");
        is_out.then_some(()).ok_or_else(|| "not yet".to_owned())
    })
    .await;
    let outside = front.site.user();
    let waiting = tokio::spawn(async move {
        let answer = outside.once("GET", QUICK, "").await;
        (answer.map(|answer| answer.status.as_u16()), Instant::now())
    });
    for _ in 0..200 {
        assert_eq!(inside.send("GET", QUICK, "").await.unwrap().status, 200);
    }
    let process = front.gateway.process().unwrap();
    let (before, at) = (process.usage().cpu, Instant::now());
    tokio::time::sleep(Duration::from_secs(2)).await;
    let busy = process.usage().cpu - before;
    let share = busy.as_secs_f64() / at.elapsed().as_secs_f64();
    at_most("share of a core, idle without descriptors", share, 0.2);
    if began.elapsed() < Duration::from_secs(9) {
        assert!(!waiting.is_finished(), "there was room after all");
    }
    let released = Instant::now();
    drop(crowd);
    let (status, at) = waiting.await.unwrap();
    assert_eq!(status.unwrap(), 200);
    let took = at.saturating_duration_since(released);
    benchmark("accepting again", took, 1_000);
}

/// Handshakes that do not end, that are junk, and that lead to nothing: who is in is served, newcomers
/// come in, and memory stays.
#[tokio::test(flavor = "multi_thread")]
async fn fault_13_handshake_flood() {
    let mut front = Front::ready(1).await;
    let user = front.site.user();
    let inside = user.http2().await.unwrap();
    assert_eq!(inside.send("GET", QUICK, "").await.unwrap().status, 200);
    let before = front.resident();
    let (a_second, seconds) = (full(200, 5_000), full(5, 20));
    let began = Instant::now();
    let flood = tokio::spawn(flood(user.clone(), front.site.ports[0], a_second, seconds));
    // By the clock, so that a pause counts for all that was due in it.
    let mut ticks = tokio::time::interval(Duration::from_millis(20));
    let (mut reads, mut newcomers) = (JoinSet::new(), JoinSet::new());
    while !flood.is_finished() {
        let (due, inside, user) = (ticks.tick().await, inside.clone(), user.clone());
        let is_good = move |answer: Result<Answer, _>| {
            let is_in_time = !is_full() || due.elapsed() < Duration::from_secs(1);
            is_in_time && answer.is_ok_and(|answer| answer.status == 200)
        };
        reads.spawn(async move { is_good(inside.send("GET", QUICK, "").await) });
        if reads.len() % 5 == 0 {
            newcomers.spawn(async move { is_good(user.once("GET", QUICK, "").await) });
        }
    }
    let all = a_second * seconds;
    benchmark(
        &format!("{all} connections"),
        began.elapsed(),
        seconds * 1_050,
    );
    for (who, asked) in [("reads", reads), ("newcomers", newcomers)] {
        let asked = asked.join_all().await;
        let good = asked.iter().filter(|is_good| **is_good).count();
        println!("{good} of {} {who} were served in time", asked.len());
        assert!(good * 10 >= asked.len() * 9);
    }
    let grown = (front.gateway.process().unwrap().usage().resident_max - before) >> 20;
    at_most("peak growth in MiB", grown, 64);
    let shed = "sluice_connections_given_up_total{reason=\"handshake_shed\"}";
    assert!(
        front.metric(shed).await >= full(0, all / 4) as f64,
        "the gate's flood finds places"
    );
    drop(flood);
    eventually("those given up to be counted", LIMIT, || async {
        let mut given_up = 0.0;
        for reason in ["handshake_failed", "handshake_shed"] {
            let series = format!("sluice_connections_given_up_total{{reason=\"{reason}\"}}");
            given_up += front.metric(&series).await;
        }
        (given_up >= all as f64 * 0.8)
            .then_some(())
            .ok_or(given_up.to_string())
    })
    .await;
}

/// Of ten connections five stop within their hello and stay until they are closed, four say junk, and
/// one shakes hands and leaves. Ends with those that are still open.
async fn flood(user: Client, port: u16, a_second: usize, seconds: usize) -> JoinSet<()> {
    let mut ticks = tokio::time::interval(Duration::from_secs(1).div_f64(a_second as f64));
    let mut open = JoinSet::new();
    for number in 0..a_second * seconds {
        ticks.tick().await;
        while open.try_join_next().is_some() {}
        let user = user.clone();
        open.spawn(async move {
            let said: &[u8] = match number % 10 {
                0 => return drop(user.connect_tls("h2").await),
                1..5 => &[b'x'; 1024],
                _ => &[22, 3, 1, 2, 0, 1],
            };
            // An error says that the gateway has closed it, as it may.
            if let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)).await {
                let _ = stream.write_all(said).await;
                let _ = stream.read_u8().await;
            }
        });
    }
    open
}
