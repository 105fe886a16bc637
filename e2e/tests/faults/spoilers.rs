//! What a user without any right can send that a real kube-apiserver takes ill. Directly that costs
//! the sender's connection; behind a gateway it must not cost everybody's, nor the apiserver its place.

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
enum Spoiler {
    /// Go ends a connection on which a head goes on after a name that is no token.
    Names,
    /// And one on which trailers come for a stream that it has answered and forgotten.
    Trailers,
    /// It answers 504.
    Timeouts,
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_spoils_an_apiserver_for_the_others() {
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
    let nobody = stack.client(Some(&stack.pki.authority.issue("nobody", &[], &[])));
    let mut spoilt = Vec::new();
    for spoiler in [Spoiler::Names, Spoiler::Trailers, Spoiler::Timeouts] {
        let name = format!("{spoiler:?}").to_lowercase();
        let path =
            format!("{NAMESPACES}?watch=1&resourceVersion=0&fieldSelector=metadata.name%3D{name}");
        // Enough to be on each lane's connection.
        let mut watches = Vec::new();
        for _ in 0..8 {
            watches.push(Lines::open(&stack.admin(), &path).await.unwrap());
        }
        let before = failures(&stack).await;
        match spoiler {
            Spoiler::Names => names(&nobody).await,
            Spoiler::Trailers => trailers(&nobody).await,
            Spoiler::Timeouts => timeouts(&nobody).await,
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
        let blamed = failures(&stack).await - before;
        if ended > 0 || blamed > 0 {
            spoilt.push(format!(
                "{spoiler:?}: {ended} watches ended, {blamed} failures"
            ));
        }
    }
    assert!(spoilt.is_empty(), "{spoilt:?}");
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
    let shown = stack
        .gateway
        .admin
        .once("GET", "/admin/v1/endpoints", "")
        .await
        .unwrap()
        .json();
    shown["items"][0]["failed"]
        .as_u64()
        .unwrap_or_else(|| panic!("{shown}"))
}

async fn names(client: &Client) {
    for name in (0..=u8::MAX).filter_map(|byte| HeaderName::from_lowercase(&[b'a', byte]).ok()) {
        let request = client.request("GET", "/version").header(name, "1");
        let request = request
            .header("x-pad", "x".repeat(30_000))
            .body(Full::default());
        // Answered or reset, as the name deserves.
        let _ = client
            .http2()
            .await
            .unwrap()
            .exchange(request.unwrap())
            .await;
    }
}

/// At all moments around the 403.
async fn trailers(client: &Client) {
    let stream = client.connect_tls("h2").await.unwrap();
    let (sender, driver) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(driver);
    for round in 0..400 {
        let request = client.request("POST", NAMESPACES).body(()).unwrap();
        let mut sender = sender.clone().ready().await.unwrap();
        let (answer, mut content) = sender.send_request(request, false).unwrap();
        // Either may find the stream answered.
        let _ = content.send_data(Bytes::from_static(b"{"), false);
        let until = Instant::now() + Duration::from_micros(round * 5);
        while Instant::now() < until {
            tokio::task::yield_now().await; // a timer is too coarse
        }
        let _ = content.send_trailers(HeaderMap::from_iter([(http::header::ETAG, 1.into())]));
        let _ = answer.await;
    }
}

async fn timeouts(client: &Client) {
    let connection = client.http2().await.unwrap();
    for _ in 0..50 {
        let _ = connection
            .send("GET", &format!("{NAMESPACES}?timeout=1ns"), "")
            .await;
    }
}
