//! More at once than there is room for: informers that come back together.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http_body_util::{BodyExt as _, Full};
use serde_json::{Value, json};
use sluice_e2e::client::Client;
use sluice_e2e::lines::Lines;
use sluice_e2e::process::eventually;
use sluice_e2e::site::Site;
use sluice_e2e::threshold::at_most;
use tokio::sync::Barrier;
use tokio::task::JoinSet;

use crate::rig::{LIMIT, full};

pub(crate) const OBJECTS: &str = "/api/v1/namespaces/default/configmaps";

/// Bytes of an object of the storm.
const OBJECT_BYTES: usize = 5_000;

/// What an informer takes from a list as it comes by: all of them together have no room for all of it.
struct Listed {
    version: String,
    has_last: bool,
}

/// Bytes of each end of a list that are looked at: its version, and the first of its objects.
const END_BYTES: usize = 16 * 1024;

/// Lists until it is answered.
async fn list(client: &Client, last: &str) -> Listed {
    loop {
        if let Some(listed) = try_list(client, last).await {
            return listed;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn try_list(client: &Client, last: &str) -> Option<Listed> {
    let request = client
        .request("GET", OBJECTS)
        .body(Full::default())
        .unwrap();
    let answer = client.http2().await.ok()?.open(request).await.ok()?;
    let status = answer.status().as_u16();
    if status != 200 {
        assert!([429, 503].contains(&status), "{status}");
        return None;
    }
    let (mut begins, mut ends) = (Vec::new(), Vec::new());
    let mut body = answer.into_body();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.ok()?.into_data() else {
            continue;
        };
        let room = END_BYTES.saturating_sub(begins.len()).min(data.len());
        begins.extend_from_slice(&data[..room]);
        ends.extend_from_slice(&data);
        ends.drain(..ends.len().saturating_sub(END_BYTES));
    }
    let text = String::from_utf8_lossy(&[begins, ends].concat()).into_owned();
    let (_, list) = text.split_once("\"metadata\":{\"resourceVersion\":\"")?;
    Some(Listed {
        version: list.split('"').next()?.to_owned(),
        has_last: text.contains(&format!("\"name\":\"{last}\"")),
    })
}

/// An informer: lists, watches on, and after a break lists again, until it has seen `last`.
async fn inform(client: Client, synced: Arc<Barrier>, last: &'static str) -> usize {
    let mut lists = 0;
    let mut synced = Some(synced);
    loop {
        let Listed { version, has_last } = list(&client, last).await;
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
        // The end, a break or an error event: as the worst of clients, it begins anew.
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

/// Makes the resource, 10 MB at full size; how many objects that is.
pub(crate) async fn fill(client: &Client) -> usize {
    let user = client.http2().await.unwrap();
    let objects = full(100, 2_000);
    for number in 0..objects {
        let object = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": format!("o{number}")},
            "data": {"text": "x".repeat(OBJECT_BYTES)},
        });
        let made = user
            .send("POST", OBJECTS, object.to_string())
            .await
            .unwrap();
        assert_eq!(made.status, 201);
    }
    objects
}

/// The gateway dies under informers that all list again: each of them is in step soon after, and the
/// memory stays within its bound.
#[tokio::test(flavor = "multi_thread")]
async fn fault_19_relist_storm() {
    let site = Site::make();
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    let objects = fill(&site.user()).await;
    let informers = full(100, 5_000);
    let synced = Arc::new(Barrier::new(informers + 1));
    let mut all = JoinSet::new();
    for _ in 0..informers {
        all.spawn(inform(site.user(), Arc::clone(&synced), "last"));
    }
    // At full length 50 GB, which is no part of the fault.
    let filled = LIMIT * u32::try_from(full(1, 5)).unwrap();
    tokio::time::timeout(filled, synced.wait()).await.unwrap();
    gateway.kill();
    gateway.start();
    gateway.ready().await;
    let began = Instant::now();
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "last"}});
    let object = object.to_string();
    // Of thousands who come at once some are sent away before they have shown who they are.
    eventually("a place among them", LIMIT, || async {
        let made = site.user().once("POST", OBJECTS, object.clone()).await;
        let status = made.map_err(|error| error.to_string())?.status;
        let is_there = [201, 409].contains(&status.as_u16());
        is_there.then_some(()).ok_or(status.to_string())
    })
    .await;
    let lists: usize = all.join_all().await.into_iter().sum();
    let took = began.elapsed();
    let most = gateway.process().unwrap().usage().resident_max >> 20;
    println!(
        "{informers} informers of {objects} objects: {lists} lists, all in sync {took:?} after the start, {most} MiB at most"
    );
    assert!(lists > informers, "they did come back");
    at_most("peak MiB", most, 1024);
}
