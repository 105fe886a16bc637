//! Requests that any user can send to make a real kube-apiserver close the connection or return
//! 504. Behind the gateway, they must not close shared connections or get the apiserver ejected.

use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderMap, HeaderName};
use http_body_util::Full;
use sluice_e2e::client::Client;
use sluice_e2e::etcd::Etcd;
use sluice_e2e::lines::Lines;
use sluice_e2e::parts::Parts;
use sluice_e2e::stack::{Stack, StackOptions, Store};

const NAMESPACES: &str = "/api/v1/namespaces";

#[derive(Clone, Copy, Debug)]
enum BadRequest {
    /// Go closes the connection if more header frames follow an invalid header name.
    Names,
    /// Go closes the connection if trailers arrive for a stream that it has already completed.
    Trailers,
    /// A tiny `timeout` parameter makes the apiserver return 504.
    Timeouts,
}

#[tokio::test(flavor = "multi_thread")]
async fn one_users_bad_requests_do_not_affect_other_users() {
    let parts = Parts::require(&["kube-apiserver", "etcd"]);
    let home = tempfile::tempdir().unwrap();
    let etcd = Etcd::start(&parts, home.path()).await;
    let options = StackOptions {
        store: Store::Etcd(etcd.url.clone()),
        apiservers: 1,
        ..StackOptions::default()
    };
    let mut stack = Stack::new(&parts, home.path(), &options);
    stack.start().await;
    let unprivileged = stack.client(Some(&stack.pki.authority.issue("nobody", &[], &[])));
    let mut problems = Vec::new();
    for kind in [
        BadRequest::Names,
        BadRequest::Trailers,
        BadRequest::Timeouts,
    ] {
        let name = format!("{kind:?}").to_lowercase();
        let path =
            format!("{NAMESPACES}?watch=1&resourceVersion=0&fieldSelector=metadata.name%3D{name}");
        // Enough watches to use every lane's upstream connection.
        let mut watches = Vec::new();
        for _ in 0..8 {
            watches.push(Lines::open(&stack.admin(), &path).await.unwrap());
        }
        let before = failures(&stack).await;
        match kind {
            BadRequest::Names => send_invalid_header_names(&unprivileged).await,
            BadRequest::Trailers => send_late_trailers(&unprivileged).await,
            BadRequest::Timeouts => send_tiny_timeouts(&unprivileged).await,
        }
        let object = format!(r#"{{"metadata":{{"name":"{name}"}}}}"#);
        assert_eq!(
            stack
                .admin()
                .once("POST", NAMESPACES, object)
                .await
                .unwrap()
                .status,
            201
        );
        let mut ended = 0;
        for watch in &mut watches {
            ended += usize::from(watch.next().await.unwrap().is_none());
        }
        let new_failures = failures(&stack).await - before;
        if ended > 0 || new_failures > 0 {
            problems.push(format!(
                "{kind:?}: {ended} watches ended, {new_failures} failures"
            ));
        }
    }
    assert!(problems.is_empty(), "{problems:?}");
    // The apiserver accepts X.509 version 1 client certificates, so the gateway must too.
    let old = stack.pki.authority.issue_version_one("old", |_| ());
    let direct = Client::new(
        stack.apiservers[0].port,
        &stack.pki.authority.ca,
        Some(&old),
    );
    for client in [direct, stack.client(Some(&old))] {
        assert_eq!(
            client.once("GET", NAMESPACES, "").await.unwrap().status,
            200
        );
    }
}

async fn failures(stack: &Stack) -> u64 {
    let endpoints = stack
        .gateway
        .admin
        .once("GET", "/admin/v1/endpoints", "")
        .await
        .unwrap()
        .json();
    endpoints["items"][0]["failed"]
        .as_u64()
        .unwrap_or_else(|| panic!("{endpoints}"))
}

async fn send_invalid_header_names(client: &Client) {
    for name in (0..=u8::MAX).filter_map(|byte| HeaderName::from_lowercase(&[b'a', byte]).ok()) {
        let request = client.request("GET", "/version").header(name, "1");
        let request = request
            .header("x-pad", "x".repeat(30_000))
            .body(Full::default());
        // The gateway responds or resets the stream, depending on the name.
        let _ = client
            .http2()
            .await
            .unwrap()
            .exchange(request.unwrap())
            .await;
    }
}

/// Sends trailers at varying delays, to race with the 403.
async fn send_late_trailers(client: &Client) {
    let connect = async || {
        let stream = client.connect_tls("h2").await.unwrap();
        let (sender, driver) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(driver);
        sender.ready().await.unwrap()
    };
    let mut sender = connect().await;
    for round in 0..400 {
        let request = || client.request("POST", NAMESPACES).body(()).unwrap();
        let ready = std::future::poll_fn(|cx| sender.poll_ready(cx)).await;
        let sent = ready.and_then(|()| sender.send_request(request(), false));
        let (response, mut body) = if let Ok(sent) = sent {
            sent
        } else {
            // Like an apiserver, the gateway may close this client's own connection for trailers
            // on a stream that it has forgotten.
            sender = connect().await;
            sender.send_request(request(), false).unwrap()
        };
        // Both sends fail if the response has already arrived.
        let _ = body.send_data(Bytes::from_static(b"{"), false);
        let until = Instant::now() + Duration::from_micros(round * 5);
        while Instant::now() < until {
            tokio::task::yield_now().await; // a timer is too coarse
        }
        let _ = body.send_trailers(HeaderMap::from_iter([(http::header::ETAG, 1.into())]));
        let _ = response.await;
    }
}

async fn send_tiny_timeouts(client: &Client) {
    let connection = client.http2().await.unwrap();
    for _ in 0..50 {
        let _ = connection
            .send("GET", &format!("{NAMESPACES}?timeout=1ns"), "")
            .await;
    }
}
