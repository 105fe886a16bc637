//! Each worker thread of the gateway has its own upstream connection.

use sluice_e2e::process::eventually;

use crate::rig::{Front, QUICK, TIMEOUT};

async fn opened(front: &Front) -> u64 {
    let response = front.gateway.admin.once("GET", "/admin/v1/endpoints", "");
    let endpoints = response.await.unwrap().json();
    let opened = endpoints["items"][0]["connectionsOpened"].as_u64();
    opened.unwrap_or_else(|| panic!("{endpoints}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn each_worker_opens_one_upstream_connection() {
    const CLIENTS: u64 = 4;
    let workers = CLIENTS.min(std::thread::available_parallelism().unwrap().get() as u64);
    let front = Front::ready(1).await;
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        clients.push(front.site.superuser_client().http2().await.unwrap());
    }
    let round = || async {
        for client in &clients {
            assert_eq!(client.send("GET", QUICK, "").await.unwrap().status, 200);
        }
        opened(&front).await
    };
    eventually("one connection per worker", TIMEOUT, || async {
        let opened = round().await;
        (opened >= workers).then_some(()).ok_or(opened.to_string())
    })
    .await;
    for _ in 0..20 {
        assert_eq!(round().await, workers);
    }
}
