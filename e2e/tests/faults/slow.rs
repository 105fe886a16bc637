//! Clients that are slower than there is patience for: what each costs, and what a neighbour notices.
//!
//! Each crowd meets a process of its own, since memory that another has left would hide its own.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use sluice_e2e::client::Client;
use sluice_e2e::threshold::at_most;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinHandle;

use crate::neighbour;
use crate::rig::{Front, LARGE, LARGE_BYTES, LIMIT, QUICK, WATCH, benchmark, full};

/// In this time the gateway has given back what it needed only for a moment.
const GIVEN_BACK: Duration = Duration::from_secs(7);

/// A gateway with a crowd of which each costs `kib_max` at most. The gate's is too small for a figure
/// as exact: it has half as much again. Those who dribble never come to rest, and have no `pause`.
async fn crowd<T>(
    kib_max: u64,
    pause: Option<Duration>,
    join: impl AsyncFn(&Client) -> T,
) -> (Front, Vec<T>) {
    let mut front = Front::weighed().await;
    let (user, counted) = (front.site.user(), full(300, 2_000));
    let (mut members, mut resident) = (Vec::new(), Vec::new());
    // The first are not counted: they bring in code, and fill the cache of TLS sessions.
    for count in [full(100, 500), counted] {
        for _ in 0..count {
            members.push(join(&user).await);
        }
        if let Some(pause) = pause {
            at_rest(&mut front).await;
            tokio::time::sleep(pause).await;
        }
        resident.push(front.resident());
    }
    let each = resident[1].saturating_sub(resident[0]) / counted as u64;
    at_most("bytes per client", each, kib_max << 10);
    (front, members)
}

/// As client-go stops, whose connection is read whatever its callers do: by a window that stays shut.
/// Each holds its upstream stream's window of 128 KiB, and what waits to be sent.
#[tokio::test(flavor = "multi_thread")]
async fn fault_11_unread_answers() {
    const WINDOW: u32 = 512 * 1024;
    let (front, mut unread) = crowd(320, Some(GIVEN_BACK), async |user| {
        let (mut sender, driver) = h2::client::Builder::new()
            .initial_window_size(WINDOW)
            .initial_connection_window_size(1 << 30)
            .handshake::<_, bytes::Bytes>(user.connect_tls("h2").await.unwrap())
            .await
            .unwrap();
        tokio::spawn(driver);
        let request = user.request("GET", LARGE).body(()).unwrap();
        let (answer, _) = sender.send_request(request, true).unwrap();
        let mut content = answer.await.unwrap().into_body();
        // Each has stopped before the next comes: what is counted is held, and not on its way.
        let mut came = 0;
        while came < WINDOW as usize {
            came += content.data().await.unwrap().unwrap().len();
        }
        content
    })
    .await;
    let (mut content, mut came) = (unread.pop().unwrap(), WINDOW as usize);
    content.flow_control().release_capacity(came).unwrap();
    while let Some(data) = content.data().await {
        let bytes = data.unwrap().len();
        content.flow_control().release_capacity(bytes).unwrap();
        came += bytes;
    }
    assert_eq!(came, LARGE_BYTES, "late is not never");
    neighbour::notices_nothing(&front).await;
}

/// A socket does not say how much it will take: what was asked of the apiserver for it has to be held,
/// until the kernel gives the connection up. The rest waits there, and not in the kernel's buffers.
#[tokio::test(flavor = "multi_thread")]
async fn fault_11_unread_sockets() {
    let (front, mut unread) = crowd(704, Some(Duration::ZERO), async |user| {
        let mut stream = user.connect_tls("http/1.1").await.unwrap();
        let head = format!("GET {LARGE} HTTP/1.1\r\nhost: localhost\r\n\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        stream
    })
    .await;
    let waiting = unsent(front.site.ports[0]);
    let ports = unread
        .iter()
        .map(|it| it.get_ref().0.local_addr().unwrap().port());
    let waiting: Vec<usize> = ports
        .filter_map(|port| waiting.get(&port).copied())
        .collect();
    // Most, since the table may leave a row out; the gone would have cost nothing.
    let open = waiting.len();
    assert!(open * 20 >= unread.len() * 19, "only {open} are open");
    let most = waiting.into_iter().max().unwrap();
    println!("at most {} KiB unsent in the kernel", most >> 10);
    assert!((1..=256 << 10).contains(&most), "{most} bytes");
    let mut taken = vec![0; LARGE_BYTES];
    unread.pop().unwrap().read_exact(&mut taken).await.unwrap();
    neighbour::notices_nothing(&front).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fault_11_slow_heads() {
    let begun = format!("GET {QUICK} HTTP/1.1\r\nhost: localhost\r\nx-filler: ");
    let (front, writers) = crowd(64, None, async |user| dribble(user, &begun).await).await;
    let gone = writers.iter().filter(|it| it.is_finished()).count();
    at_most("clients that left before they were counted", gone, 0);
    neighbour::notices_nothing(&front).await;
    let mut longest = Duration::ZERO;
    for writer in writers {
        let lasted = tokio::time::timeout(LIMIT, writer).await.unwrap().unwrap();
        longest = longest.max(lasted);
    }
    benchmark("the longest incomplete request", longest, 10_500);
}

#[tokio::test(flavor = "multi_thread")]
async fn fault_11_slow_contents() {
    let begun = format!("POST {QUICK} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 4096\r\n\r\n");
    let (front, writers) = crowd(64, None, async |user| dribble(user, &begun).await).await;
    assert!(!writers.last().unwrap().is_finished(), "it is waited for");
    neighbour::notices_nothing(&front).await;
}

/// Over HTTP/2 a request is served while its content comes.
#[tokio::test(flavor = "multi_thread")]
async fn fault_11_slow_streams() {
    let (front, writers) = crowd(96, None, async |user| {
        let stream = user.connect_tls("h2").await.unwrap();
        let (mut sender, driver) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(driver);
        let request = user.request("POST", QUICK).header("content-length", 4096);
        let (mut answer, mut content) = sender
            .send_request(request.body(()).unwrap(), false)
            .unwrap();
        let writing = tokio::spawn(async move {
            while content.send_data("x".into(), false).is_ok()
                && tokio::time::timeout(Duration::from_secs(1), &mut answer)
                    .await
                    .is_err()
            {}
        });
        writing.abort_handle()
    })
    .await;
    assert!(!writers.last().unwrap().is_finished(), "it is waited for");
    neighbour::notices_nothing(&front).await;
}

/// Chunks may be one side of a dialogue with a pod: their request is served while they come.
#[tokio::test(flavor = "multi_thread")]
async fn fault_11_slow_chunks() {
    let begun = format!(
        "POST {QUICK} HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\nfff\r\n"
    );
    let (_front, writers) = crowd(96, None, async |user| dribble(user, &begun).await).await;
    assert!(!writers.last().unwrap().is_finished(), "it is waited for");
}

/// Connections are counted with their watches, of which each has as many as a kubelet.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_watch_holds_little_memory() {
    const WATCHES: u64 = 10;
    let (front, all) = crowd(24 * WATCHES, Some(GIVEN_BACK), async |user| {
        let (connection, mut watches) = (user.http2().await.unwrap(), Vec::new());
        for _ in 0..WATCHES {
            let request = user.request("GET", WATCH).body(Default::default());
            watches.push(connection.open(request.unwrap()).await.unwrap());
        }
        watches
    })
    .await;
    assert_eq!(front.upstreams[0].told.open(), all.iter().flatten().count());
}

/// Neither a stranger's long head nor the long reason against its certificate waits with a 401.
#[tokio::test(flavor = "multi_thread")]
async fn fault_11_unread_refusals() {
    let mut front = Front::weighed().await;
    let purpose = rcgen::ExtendedKeyUsagePurpose::Other([vec![1, 2], vec![127; 11_000]].concat());
    let leaf = front.site.own.issue_with("stranger", &[], &[], |it| {
        it.extended_key_usages = vec![purpose]
    });
    let (stranger, before) = (front.site.client(Some(&leaf)), front.resident());
    let (path, mut unread) = (format!("{QUICK}?a={}", "a".repeat(40_000)), Vec::new());
    for _ in 0..5 {
        let (sender, driver) = h2::client::Builder::new()
            .initial_window_size(0)
            .handshake::<_, bytes::Bytes>(stranger.connect_tls("h2").await.unwrap())
            .await
            .unwrap();
        tokio::spawn(driver);
        for _ in 0..200 {
            let request = stranger.request("GET", &path).body(()).unwrap();
            let mut sender = sender.clone().ready().await.unwrap();
            unread.push(sender.send_request(request, true).unwrap().0.await.unwrap());
        }
    }
    assert!(unread.iter().all(|answer| answer.status() == 401));
    let grown = front.resident().saturating_sub(before) >> 20;
    at_most("growth in MiB", grown, 25);
}

/// Each crumb comes by a read of its own, and all are kept for another attempt.
#[tokio::test(flavor = "multi_thread")]
async fn fault_11_a_content_in_crumbs_costs_little() {
    const BYTES: usize = 20_000;
    let mut front = Front::weighed().await;
    let user = front.site.user();
    assert_eq!(user.once("POST", QUICK, "{}").await.unwrap().status, 201);
    let mut stream = user.connect_tls("http/1.1").await.unwrap();
    let before = front.resident();
    let head =
        format!("POST {QUICK} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {BYTES}\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    for _ in 0..BYTES / 4 {
        stream.write_all(b"xxxx").await.unwrap();
        tokio::time::sleep(Duration::from_micros(100)).await;
    }
    let mut status = [0; 12];
    stream.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 201");
    let grown = front
        .gateway
        .process()
        .unwrap()
        .usage()
        .resident_max
        .saturating_sub(before)
        >> 20;
    at_most("peak growth in MiB", grown, 12);
}

/// Says `begun` and then a byte a second; ends with how long it was listened to.
async fn dribble(user: &Client, begun: &str) -> JoinHandle<Duration> {
    let mut stream = user.connect_tls("http/1.1").await.unwrap();
    let began = Instant::now();
    stream.write_all(begun.as_bytes()).await.unwrap();
    tokio::spawn(async move {
        // Closed with or without a word; both are an end.
        while tokio::time::timeout(Duration::from_secs(1), stream.read_u8())
            .await
            .is_err()
            && stream.write_all(b"x").await.is_ok()
        {}
        began.elapsed()
    })
}

/// Of connections that were accepted on a port, by the peer's: the bytes that the kernel has and the
/// peer has not. The table is no snapshot: rows come twice while other sockets come and go.
fn unsent(port: u16) -> HashMap<u16, usize> {
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let local = format!(":{port:04X}");
    let rows = table.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        // Address, peer, state and queues; 01 stands for established.
        let is_ours = fields[1].ends_with(&local) && fields[3] == "01";
        let queue = fields[4].split(':').next()?;
        let peer = u16::from_str_radix(fields[2].split_once(':')?.1, 16).unwrap();
        is_ours.then(|| (peer, usize::from_str_radix(queue, 16).unwrap()))
    });
    rows.collect()
}

/// Waits until nothing moves any more.
async fn at_rest(front: &mut Front) {
    let mut before = Duration::MAX;
    for _ in 0..600 {
        let cpu = front.gateway.process().unwrap().usage().cpu;
        if cpu.saturating_sub(before) <= Duration::from_millis(10) && before != Duration::MAX {
            return;
        }
        before = cpu;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("the gateway is still at work");
}
