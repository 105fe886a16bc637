//! The clients that check the cluster between the page's sections.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use serde_json::{Value, json};
use sluice_e2e::client::{Client, FullResponse};
use sluice_e2e::process::eventually;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::hosts::{ALL, Hosts};
use crate::manual::LIMIT;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// Retries, because a replica that gets no CPU for one lease can fail a write.
pub(super) async fn create(client: &Client, name: &str) {
    eventually(&format!("the creation of {name}"), LIMIT, || async {
        let object = json!({"metadata": {"name": name}}).to_string();
        exists(&client.once("POST", CONFIG_MAPS, object).await.unwrap())
    })
    .await;
}

fn exists(response: &FullResponse) -> Result<(), String> {
    if matches!(response.status.as_u16(), 201 | 409) {
        return Ok(());
    }
    println!("a write failed: {response:?}");
    Err(response.status.to_string())
}

pub(super) async fn current_version(client: &Client) -> String {
    let list = client.once("GET", CONFIG_MAPS, "").await.unwrap().json();
    list["metadata"]["resourceVersion"]
        .as_str()
        .unwrap()
        .to_owned()
}

/// Creates objects in the background.
pub(super) struct Writer(oneshot::Sender<()>, JoinHandle<Vec<String>>);

impl Writer {
    pub(super) fn start(client: Client) -> Writer {
        let (stop, mut stopped) = oneshot::channel();
        let writing = tokio::spawn(async move {
            let mut names = Vec::new();
            let pause = Duration::from_millis(200);
            while tokio::time::timeout(pause, &mut stopped).await.is_err() {
                let name = format!("written-{:05}", names.len());
                create(&client, &name).await;
                names.push(name);
            }
            names
        });
        Writer(stop, writing)
    }

    /// Returns their names, in order.
    pub(super) async fn stop(self) -> Vec<String> {
        drop(self.0);
        self.1.await.unwrap()
    }
}

fn served_locally(response: FullResponse) -> Result<FullResponse, String> {
    if response.status == 200 && response.headers.contains_key("x-sluice-origin") {
        Ok(response)
    } else {
        Err(format!("{response:?}"))
    }
}

/// Every gateway lists exactly `names` from its cache, and writes a renewal itself.
pub(super) async fn assert_fast_paths(hosts: &Hosts, names: &[String], stage: &str) {
    let check = |host: usize| async move {
        let node = format!("{stage}-{host}");
        let user = format!("system:node:{node}");
        let user = hosts.pki.authority.issue(&user, &["system:nodes"], &[]);
        let admin = hosts.gateway(host, &hosts.pki.admin);
        let kubelet = hosts.gateway(host, &user);
        tokio::join!(list_locally(&admin, names), renew_locally(&kubelet, &node));
    };
    let [first, second, third] = ALL.map(check).map(Box::pin);
    tokio::join!(first, second, third);
}

async fn list_locally(client: &Client, names: &[String]) {
    let list = eventually("a consistent list from the cache", LIMIT, || async {
        // Only a feed that is in use, as by an informer, looks for its place in the store.
        let any_version = format!("{CONFIG_MAPS}?resourceVersion=0");
        client.once("GET", &any_version, "").await.unwrap();
        served_locally(client.once("GET", CONFIG_MAPS, "").await.unwrap())
    });
    let list = list.await.json();
    let items = list["items"].as_array().unwrap().iter();
    let listed: Vec<Value> = items.map(|item| item["metadata"]["name"].clone()).collect();
    assert_eq!(listed, names);
}

async fn renew_locally(kubelet: &Client, node: &str) {
    let spec = json!({"holderIdentity": node, "renewTime": "2026-01-01T00:00:00.000000Z"});
    let lease = json!({"metadata": {"name": node}, "spec": spec}).to_string();
    let connection = kubelet.http2().await.unwrap();
    let send = async |method: &str, path: &str, content_type: &str, body: Bytes| {
        let request = kubelet
            .request(method, path)
            .header("user-agent", "kubelet")
            .header("accept", PROTOBUF)
            .header("content-type", content_type);
        connection
            .exchange(request.body(Full::new(body)).unwrap())
            .await
            .unwrap()
    };
    eventually("the creation of a Lease", LIMIT, || async {
        exists(&send("POST", LEASES, "application/json", lease.clone().into()).await)
    })
    .await;
    let path = format!("{LEASES}/{node}");
    eventually("a local renewal", LIMIT, || async {
        let stored = send("GET", &path, PROTOBUF, Bytes::new()).await;
        if stored.status != 200 {
            return Err(format!("{stored:?}"));
        }
        served_locally(send("PUT", &path, PROTOBUF, renewed(&stored.body)).await)
    })
    .await;
}

/// The Lease ten seconds later. It ends with five bytes of seconds and three empty fields.
fn renewed(lease: &[u8]) -> Bytes {
    let (start, mut rest) = lease.split_at(lease.len() - 11);
    let seconds = prost::encoding::decode_varint(&mut rest).unwrap();
    let mut renewed = start.to_vec();
    prost::encoding::encode_varint(seconds + 10, &mut renewed);
    renewed.extend(rest);
    renewed.into()
}

/// A watch from this version is told to list again.
pub(super) async fn assert_expired(client: &Client, version: &str) {
    let path = format!("{CONFIG_MAPS}?watch=true&timeoutSeconds=60&resourceVersion={version}");
    let response = client.once("GET", &path, "").await.unwrap();
    assert_eq!(response.json()["object"]["code"], 410, "{response:?}");
}
