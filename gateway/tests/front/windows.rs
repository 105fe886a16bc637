//! Upstream HTTP/2 windows: wide for lists and the gateway's own reads, within a budget.

use std::future::poll_fn;

use bytes::Bytes;
use http::Response;
use sluice_gateway::upstream::CallOptions;

use crate::fake::{Fake, Options, script};
use crate::rig::{Rig, text};

const LIST: &str = "/api/v1/pods";

/// Responds with whether it may send more than 128 KiB without waiting for a round trip.
async fn reporting_windows() -> Fake {
    let report = script(|mut exchange| async move {
        let response = exchange.respond.send_response(Response::new(()), false);
        let mut body = response.unwrap();
        if exchange.request.uri().query() == Some("endless") {
            body.send_data(vec![0; 16 << 10].into(), false).unwrap();
            return drop(poll_fn(|cx| body.poll_reset(cx)).await);
        }
        body.reserve_capacity(4 << 20);
        // The connection's window may still have its initial size.
        while body.capacity() < 128 << 10 {
            poll_fn(|cx| body.poll_capacity(cx)).await.unwrap().unwrap();
        }
        let is_wide = body.capacity() > 128 << 10;
        let window = if is_wide { "wide" } else { "narrow" };
        body.send_data(Bytes::from(window), true).unwrap();
    });
    Fake::start(Options::default(), report).await
}

#[tokio::test]
async fn wide_windows_go_to_own_reads_and_a_budget_of_large_responses() {
    let fake = reporting_windows().await;
    let rig = Rig::of([fake.url()]).await;
    let mut client = rig.http2().await;
    let cases = [
        ("/openapi/v2", "wide"),
        ("/api/v1/nodes/n", "narrow"),
        ("/api/v1/nodes?fieldSelector=metadata.name%3Dn", "narrow"),
        ("/api/v1/namespaces/n/pods/p/log", "narrow"),
    ];
    for (path, expected) in cases {
        assert_eq!(text(client.get(path).await).await, expected, "{path}");
    }
    // More than the budget holds, so each must return its permit.
    for _ in 0..70 {
        assert_eq!(text(client.get(LIST).await).await, "wide");
    }
    let mut unfinished = Vec::new();
    for _ in 0..64 {
        unfinished.push(client.get(&format!("{LIST}?endless")).await);
    }
    assert_eq!(text(client.get(LIST).await).await, "narrow");
    let own = rig.cluster.read(LIST, CallOptions::default()).await;
    assert_eq!(own.unwrap().1, "wide");
}
