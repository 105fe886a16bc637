//! A relist storm: many informers reconnect at the same time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http_body_util::{BodyExt as _, Full};
use serde_json::{Value, json};
use sluice_e2e::client::Client;
use sluice_e2e::lines::Lines;
use sluice_e2e::process::eventually;
use sluice_e2e::site::Site;
use tokio::sync::Barrier;
use tokio::task::JoinSet;

use crate::rig::{TIMEOUT, assert_memory, smoke_or_full};

pub(crate) const OBJECTS: &str = "/api/v1/namespaces/default/configmaps";

/// The payload size of each object.
const OBJECT_BYTES: usize = 5_000;

/// The facts that an informer keeps from a list. All the full bodies would not fit in memory.
struct ListSummary {
    version: String,
    has_last: bool,
}

/// Only this many bytes at the start and the end of a list are searched.
const END_BYTES: usize = 16 * 1024;

/// Retries the list until it succeeds.
async fn list(client: &Client, last: &str) -> ListSummary {
    loop {
        if let Some(listed) = try_list(client, last).await {
            return listed;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn try_list(client: &Client, last: &str) -> Option<ListSummary> {
    let request = client
        .request("GET", OBJECTS)
        .body(Full::default())
        .unwrap();
    let response = client.http2().await.ok()?.open(request).await.ok()?;
    let status = response.status().as_u16();
    if status != 200 {
        assert!([429, 503].contains(&status), "{status}");
        return None;
    }
    let mut begins = Vec::new();
    let mut ends = Vec::new();
    let mut body = response.into_body();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.ok()?.into_data() else {
            continue;
        };
        let remaining = END_BYTES.saturating_sub(begins.len()).min(data.len());
        begins.extend_from_slice(&data[..remaining]);
        ends.extend_from_slice(&data);
        ends.drain(..ends.len().saturating_sub(END_BYTES));
    }
    let text = String::from_utf8_lossy(&[begins, ends].concat()).into_owned();
    let (_, list) = text.split_once("\"metadata\":{\"resourceVersion\":\"")?;
    Some(ListSummary {
        version: list.split('"').next()?.to_owned(),
        has_last: text.contains(&format!("\"name\":\"{last}\"")),
    })
}

/// Lists and watches until it has seen `last`, with a relist after every interruption. Returns the
/// number of lists.
async fn run_informer(client: Client, synced: Arc<Barrier>, last: &'static str) -> usize {
    let mut lists = 0;
    let mut synced = Some(synced);
    loop {
        let ListSummary { version, has_last } = list(&client, last).await;
        lists += 1;
        if has_last {
            return lists;
        }
        let path = format!("{OBJECTS}?watch=1&resourceVersion={version}");
        let Ok(mut watch) = Lines::open(&client, &path).await else {
            continue;
        };
        if let Some(synced) = synced.take() {
            synced.wait().await;
        }
        // Worst case: relist after any end of the watch, instead of resuming it.
        while let Ok(Some(line)) = watch.next().await {
            let event: Value = serde_json::from_str(&line).unwrap();
            if event["object"]["metadata"]["name"] == last {
                return lists;
            }
            if event["type"] == "ERROR" {
                break;
            }
        }
    }
}

/// Creates the ConfigMaps (10 MB in the full run), and returns their number.
pub(crate) async fn fill(client: &Client) -> usize {
    let user = client.http2().await.unwrap();
    let objects = smoke_or_full(100, 2_000);
    for number in 0..objects {
        let object = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": format!("o{number}")},
            "data": {"text": "x".repeat(OBJECT_BYTES)},
        });
        let created = user
            .send("POST", OBJECTS, object.to_string())
            .await
            .unwrap();
        assert_eq!(created.status, 201);
    }
    objects
}

/// The gateway is killed, and every informer lists again. All of them sync, and memory stays
/// bounded.
#[tokio::test(flavor = "multi_thread")]
async fn relist_storm_completes_in_bounded_memory() {
    let site = Site::create();
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    let objects = fill(&site.superuser_client()).await;
    let informers = smoke_or_full(100, 5_000);
    let synced = Arc::new(Barrier::new(informers + 1));
    let mut all = JoinSet::new();
    for _ in 0..informers {
        all.spawn(run_informer(
            site.superuser_client(),
            Arc::clone(&synced),
            "last",
        ));
    }
    // The initial lists are only setup, but transfer 50 GB in the full run.
    let filled = TIMEOUT * u32::try_from(smoke_or_full(1, 5)).unwrap();
    tokio::time::timeout(filled, synced.wait()).await.unwrap();
    gateway.kill();
    gateway.start();
    gateway.ready().await;
    let started = Instant::now();
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "last"}});
    let object = object.to_string();
    // Retry, because the gateway sheds some handshakes when thousands of clients connect at once.
    eventually("the last object to be created", TIMEOUT, || async {
        let created = site
            .superuser_client()
            .once("POST", OBJECTS, object.clone())
            .await;
        let status = created.map_err(|error| error.to_string())?.status;
        let exists = [201, 409].contains(&status.as_u16());
        exists.then_some(()).ok_or(status.to_string())
    })
    .await;
    let lists: usize = all.join_all().await.into_iter().sum();
    let took = started.elapsed();
    let peak = gateway.process().unwrap().usage().resident_max >> 20;
    println!(
        "{informers} informers of {objects} objects: {lists} lists, synced after {took:?}, peak {peak} MiB"
    );
    assert!(lists > informers, "the informers listed again");
    assert_memory("peak MiB", peak, smoke_or_full(256, 1024) as u64);
}
