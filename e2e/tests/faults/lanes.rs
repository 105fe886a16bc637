//! Clients on different threads of the gateway, and the upstream connections that they use.

use sluice_e2e::process::eventually;

use crate::rig::{Front, LIMIT, QUICK};

async fn opened(front: &Front) -> u64 {
    let answer = front.gateway.admin.once("GET", "/admin/v1/endpoints", "");
    let endpoints = answer.await.unwrap().json();
    let opened = endpoints["items"][0]["connectionsOpened"].as_u64();
    opened.unwrap_or_else(|| panic!("{endpoints}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn each_lane_comes_to_one_upstream_connection_of_its_own() {
    const CLIENTS: u64 = 4;
    let lanes = CLIENTS.min(std::thread::available_parallelism().unwrap().get() as u64);
    let front = Front::ready(1).await;
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        clients.push(front.site.user().http2().await.unwrap());
    }
    let round = || async {
        for client in &clients {
            assert_eq!(client.send("GET", QUICK, "").await.unwrap().status, 200);
        }
        opened(&front).await
    };
    eventually("a connection a lane", LIMIT, || async {
        let opened = round().await;
        (opened >= lanes).then_some(()).ok_or(opened.to_string())
    })
    .await;
    for _ in 0..20 {
        assert_eq!(round().await, lanes);
    }
}
