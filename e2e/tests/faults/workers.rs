//! The gateway's threads: how many there are, and each worker's own upstream connection.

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

#[tokio::test(flavor = "multi_thread")]
async fn only_the_store_or_the_operator_lifts_the_cap_on_threads() {
    let mut front = Front::of(1).await;
    front.gateway.set_cores(192);
    for (shell, more, main_threads) in [
        ("unset TOKIO_WORKER_THREADS", "", 16),
        ("export TOKIO_WORKER_THREADS=80", "", 80),
        (
            "unset TOKIO_WORKER_THREADS",
            "metastore: { dataDir: data }\n",
            192,
        ),
    ] {
        front
            .site
            .write("sluice.yaml", &(front.site.proxy_config() + more));
        front.gateway.start_after(shell);
        front.gateway.ready().await;
        // The 16 workers, and a varying number for logs, audit and blocking calls.
        let threads = front.gateway.threads("");
        let least = main_threads + 16;
        assert!(
            (least..least + 48).contains(&threads),
            "{shell} {more}: {threads}"
        );
        front.gateway.kill();
    }
}
