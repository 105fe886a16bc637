//! Slow clients: how much memory each costs, and how they affect other clients.
//!
//! Each test starts its own gateway, because reuse of memory freed earlier would hide the cost.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use sluice_e2e::client::Client;
use sluice_e2e::process::eventually;
use sluice_e2e::threshold::at_most;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinHandle;

use crate::neighbour;
use crate::rig::{
    Front, LARGE, LARGE_BYTES, QUICK, TIMEOUT, WATCH, assert_memory, benchmark, smoke_or_full,
};

/// Long enough for the gateway to release temporary allocations.
const RELEASE_DELAY: Duration = Duration::from_secs(7);

/// Starts a gateway, connects many clients with `connect`, and checks that each costs at most
/// `kib_max`. With a `pause`, memory is measured that long after the gateway goes idle. Clients
/// that keep sending never let it go idle, and pass `None`.
async fn measure_clients<T>(
    kib_max: u64,
    pause: Option<Duration>,
    connect: impl AsyncFn(&Client) -> T,
) -> (Front, Vec<T>) {
    let mut front = Front::for_memory_test().await;
    let user = front.site.superuser_client();
    // They take 1 GiB at most, or the gateway would shed the last ones.
    let counted = smoke_or_full(300, 2_000).min(usize::try_from((1 << 20) / kib_max).unwrap());
    let mut clients = Vec::new();
    let mut resident = Vec::new();
    // The first batch is a warm-up: it pages in code and fills the TLS session cache.
    for count in [smoke_or_full(100, 500), counted] {
        for _ in 0..count {
            clients.push(connect(&user).await);
        }
        if let Some(pause) = pause {
            wait_until_idle(&mut front).await;
            tokio::time::sleep(pause).await;
        }
        resident.push(front.resident());
    }
    let each = resident[1].saturating_sub(resident[0]) / counted as u64;
    assert_memory("bytes per client", each, kib_max << 10);
    (front, clients)
}

/// A stalled client-go keeps reading its socket, but stops extending the stream's flow control
/// window. Each such client costs the upstream stream's 128 KiB window, plus unsent data.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the allocator to release memory: make faults"]
async fn unread_http2_responses_cost_bounded_memory() {
    const WINDOW: u32 = 512 * 1024;
    let (front, mut unread) = measure_clients(320, Some(RELEASE_DELAY), async |user| {
        let (mut sender, driver) = h2::client::Builder::new()
            .initial_window_size(WINDOW)
            .initial_connection_window_size(1 << 30)
            .handshake::<_, bytes::Bytes>(user.connect_tls("h2").await.unwrap())
            .await
            .unwrap();
        tokio::spawn(driver);
        let request = user.request("GET", LARGE).body(()).unwrap();
        let (response, _) = sender.send_request(request, true).unwrap();
        let mut body = response.await.unwrap().into_body();
        // Use up the window before the next client starts, so that no data in transit is measured.
        let mut received = 0;
        while received < WINDOW as usize {
            received += body.data().await.unwrap().unwrap().len();
        }
        body
    })
    .await;
    let mut body = unread.pop().unwrap();
    let mut received = WINDOW as usize;
    body.flow_control().release_capacity(received).unwrap();
    while let Some(data) = body.data().await {
        let bytes = data.unwrap().len();
        body.flow_control().release_capacity(bytes).unwrap();
        received += bytes;
    }
    assert_eq!(
        received, LARGE_BYTES,
        "a stalled client can still read the whole body"
    );
    neighbour::assert_unaffected(&front).await;
}

/// HTTP/1.1 has no flow control window, so the gateway holds the data it has already received until
/// the connection closes. The rest stays at the apiserver, not in kernel buffers.
#[tokio::test(flavor = "multi_thread")]
async fn unread_http1_responses_cost_bounded_memory() {
    let (front, mut unread) = measure_clients(704, Some(Duration::ZERO), async |user| {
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
    // Closed connections would cost nothing. Require only 95 %, as the table can miss rows.
    let open = waiting.len();
    assert!(open * 20 >= unread.len() * 19, "only {open} are open");
    let largest = waiting.into_iter().max().unwrap();
    println!("at most {} KiB unsent in the kernel", largest >> 10);
    assert!((1..=256 << 10).contains(&largest), "{largest} bytes");
    let mut taken = vec![0; LARGE_BYTES];
    unread.pop().unwrap().read_exact(&mut taken).await.unwrap();
    neighbour::assert_unaffected(&front).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_headers_cost_little_and_time_out() {
    let prefix = format!("GET {QUICK} HTTP/1.1\r\nhost: localhost\r\nx-filler: ");
    let (front, writers) =
        measure_clients(64, None, async |user| send_slowly(user, &prefix).await).await;
    let gone = writers.iter().filter(|it| it.is_finished()).count();
    at_most("clients that left before they were counted", gone, 0);
    neighbour::assert_unaffected(&front).await;
    let mut longest = Duration::ZERO;
    for writer in writers {
        let lasted = tokio::time::timeout(TIMEOUT, writer)
            .await
            .unwrap()
            .unwrap();
        longest = longest.max(lasted);
    }
    benchmark("the longest incomplete request", longest, 10_500);
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_http1_bodies_cost_bounded_memory() {
    let prefix =
        format!("POST {QUICK} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 4096\r\n\r\n");
    let (front, writers) =
        measure_clients(64, None, async |user| send_slowly(user, &prefix).await).await;
    assert!(
        !writers.last().unwrap().is_finished(),
        "the request is still open"
    );
    neighbour::assert_unaffected(&front).await;
}

/// An HTTP/2 request is forwarded while its body is still arriving.
#[tokio::test(flavor = "multi_thread")]
async fn slow_http2_bodies_cost_bounded_memory() {
    let (front, writers) = measure_clients(96, None, async |user| {
        let stream = user.connect_tls("h2").await.unwrap();
        let (mut sender, driver) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(driver);
        let request = user.request("POST", QUICK).header("content-length", 4096);
        let (mut response, mut body) = sender
            .send_request(request.body(()).unwrap(), false)
            .unwrap();
        let writing = tokio::spawn(async move {
            while body.send_data("x".into(), false).is_ok()
                && tokio::time::timeout(Duration::from_secs(1), &mut response)
                    .await
                    .is_err()
            {}
        });
        writing.abort_handle()
    })
    .await;
    assert!(
        !writers.last().unwrap().is_finished(),
        "the request is still open"
    );
    neighbour::assert_unaffected(&front).await;
}

/// A chunked body may be an interactive stream to a pod, so it is forwarded as it arrives.
#[tokio::test(flavor = "multi_thread")]
async fn slow_chunked_bodies_cost_bounded_memory() {
    let prefix = format!(
        "POST {QUICK} HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\nfff\r\n"
    );
    let (_front, writers) =
        measure_clients(96, None, async |user| send_slowly(user, &prefix).await).await;
    assert!(
        !writers.last().unwrap().is_finished(),
        "the request is still open"
    );
}

/// Includes the cost of the connection, which carries about as many watches as a kubelet's.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the allocator to release memory: make faults"]
async fn an_idle_watch_holds_little_memory() {
    const WATCHES: u64 = 10;
    let (front, all) = measure_clients(24 * WATCHES, Some(RELEASE_DELAY), async |user| {
        let connection = user.http2().await.unwrap();
        let mut watches = Vec::new();
        for _ in 0..WATCHES {
            // A fast machine opens more watches between two samples than the gateway reserves for.
            let watch = eventually("a watch to be admitted", TIMEOUT, || async {
                let request = user.request("GET", WATCH).body(Default::default());
                let watch = connection.open(request.unwrap()).await.unwrap();
                match watch.status().as_u16() {
                    429 => Err("it was shed".to_owned()),
                    _ => Ok(watch),
                }
            });
            watches.push(watch.await);
        }
        watches
    })
    .await;
    assert_eq!(
        front.upstreams[0].state.open(),
        all.iter().flatten().count()
    );
}

/// An unread 401 retains neither the request's long URL nor the long certificate error.
#[tokio::test(flavor = "multi_thread")]
async fn unread_401_responses_cost_bounded_memory() {
    let mut front = Front::for_memory_test().await;
    let purpose = rcgen::ExtendedKeyUsagePurpose::Other([vec![1, 2], vec![127; 11_000]].concat());
    let leaf = front.site.own.issue_with("stranger", &[], &[], |params| {
        params.extended_key_usages = vec![purpose]
    });
    let unauthenticated = front.site.client(Some(&leaf));
    let before = front.resident();
    let path = format!("{QUICK}?a={}", "a".repeat(40_000));
    let mut unread = Vec::new();
    for _ in 0..5 {
        let (sender, driver) = h2::client::Builder::new()
            .initial_window_size(0)
            .handshake::<_, bytes::Bytes>(unauthenticated.connect_tls("h2").await.unwrap())
            .await
            .unwrap();
        tokio::spawn(driver);
        for _ in 0..200 {
            let request = unauthenticated.request("GET", &path).body(()).unwrap();
            let mut sender = sender.clone().ready().await.unwrap();
            unread.push(sender.send_request(request, true).unwrap().0.await.unwrap());
        }
    }
    assert!(unread.iter().all(|response| response.status() == 401));
    let grown = front.resident().saturating_sub(before) >> 20;
    assert_memory("growth in MiB", grown, 25);
}

/// Each fragment arrives in a separate read, and all of them are buffered for a retry.
#[tokio::test(flavor = "multi_thread")]
async fn body_in_tiny_fragments_costs_bounded_memory() {
    const BYTES: usize = 20_000;
    let mut front = Front::for_memory_test().await;
    let user = front.site.superuser_client();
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
    assert_memory("peak growth in MiB", grown, 12);
}

/// Sends `prefix`, then one byte per second. The task returns how long the connection lasted.
async fn send_slowly(user: &Client, prefix: &str) -> JoinHandle<Duration> {
    let mut stream = user.connect_tls("http/1.1").await.unwrap();
    let started = Instant::now();
    stream.write_all(prefix.as_bytes()).await.unwrap();
    tokio::spawn(async move {
        // Stop when the gateway responds or closes the connection.
        while tokio::time::timeout(Duration::from_secs(1), stream.read_u8())
            .await
            .is_err()
            && stream.write_all(b"x").await.is_ok()
        {}
        started.elapsed()
    })
}

/// The kernel's send queue length for each connection accepted on `port`, by peer port.
/// `/proc/net/tcp` is not a snapshot: rows can repeat while other sockets open and close.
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

/// Waits until the gateway's CPU time stops increasing.
async fn wait_until_idle(front: &mut Front) {
    let mut before = Duration::MAX;
    for _ in 0..600 {
        let cpu = front.gateway.process().unwrap().usage().cpu;
        if cpu.saturating_sub(before) <= Duration::from_millis(10) && before != Duration::MAX {
            return;
        }
        before = cpu;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("the gateway never went idle");
}
