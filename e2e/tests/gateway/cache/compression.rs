//! Compressed streaming lists. Real apiservers send them with `SLUICE_K8S_VERSION=1.37.3`.

use std::io::Write as _;
use std::process::Command;

use bytes::Bytes;
use flate2::write::{GzDecoder, GzEncoder};
use http_body_util::{BodyExt as _, Full};
use serde_json::{Value, json};
use sluice_e2e::fake::{Fake, Streamed, answer};
use sluice_e2e::kubectl::Credential;
use sluice_e2e::parts::Parts;
use sluice_e2e::process::Process;
use sluice_e2e::stack::{Stack, StackOptions};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::cluster::{Cluster, LIMIT};
use super::informers::await_line;
use super::wire::Encoding;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const STREAMING: &str =
    "allowWatchBookmarks=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan";

pub(super) async fn equals_direct(cluster: &Cluster) {
    let user = cluster.reader.with("accept-encoding", "gzip");
    let user = &user.with("accept", Encoding::Protobuf.accept());
    let compare = async |query| {
        let query = format!("?watch=1&timeoutSeconds=1&resourceVersion=0&{query}");
        let maps = format!("{MAPS}{query}");
        let roles = format!("/apis/rbac.authorization.k8s.io/v1/roles{query}");
        let (direct, cached, forwarded) = tokio::join!(
            user.direct.get(&maps),
            user.gateway.cached(&maps),
            user.gateway.get(&roles)
        );
        assert!(
            forwarded.status == 200 && !forwarded.is_cached(),
            "{forwarded:?}"
        );
        for name in ["content-encoding", "vary"] {
            assert_eq!(cached.header(name), direct.header(name), "{maps}");
            assert_eq!(forwarded.header(name), direct.header(name), "{roles}");
        }
    };
    futures_util::future::join_all([STREAMING, "allowWatchBookmarks=true", ""].map(compare)).await;
}

fn event(kind: &str, metadata: &Value) -> String {
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
    format!("{}\n", json!({"type": kind, "object": object}))
}

fn added(name: &str) -> String {
    event("ADDED", &json!({"name": name, "resourceVersion": "7"}))
}

/// What an apiserver sends for one flush.
fn member(text: &str) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.flush().unwrap();
    encoder.finish().unwrap().into()
}

/// Serves nothing but streaming lists in gzip, whose bodies the test writes.
async fn compressing_apiserver(stack: &Stack) -> (Fake, UnboundedReceiver<UnboundedSender<Bytes>>) {
    let (opened, watches) = unbounded_channel();
    let leaf = stack.pki.authority.issue("fake", &[], &["kubernetes"]);
    let fake = Fake::start(stack.apiservers[0].port, &leaf, move |request| {
        let is_list = request.uri().to_string().contains("sendInitialEvents=true");
        let mut response = answer(404, "{}");
        if is_list && request.headers().contains_key("accept-encoding") {
            let (sender, events) = unbounded_channel();
            opened.send(sender).unwrap();
            response = answer(200, "").map(|_| Streamed(events).boxed());
            response
                .headers_mut()
                .insert("content-encoding", "gzip".parse().unwrap());
        }
        std::future::ready(response)
    });
    (fake.await, watches)
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_gzip_reaches_a_reflector_at_once_and_ends_between_events() {
    let parts = Parts::require(&["herd", "kube-apiserver", "kubectl"]);
    let dir = tempfile::tempdir().unwrap();
    let options = StackOptions {
        apiservers: 1,
        ..StackOptions::default()
    };
    let mut stack = Stack::new(&parts, dir.path(), &options);
    let (fake, mut watches) = compressing_apiserver(&stack).await;
    let mut next_watch = async || {
        tokio::time::timeout(LIMIT, watches.recv())
            .await
            .unwrap()
            .unwrap()
    };
    stack.gateway.start();
    stack.gateway.ready().await;

    let kubectl = stack.kubectl(&parts, "admin", &Credential::Certificate(&stack.pki.admin));
    let mut command = Command::new(parts.path("herd"));
    command
        .args(["-informers", "-size=1", "-kubeconfig"])
        .arg(kubectl.config);
    let mut informer = Process::start("informer", &stack.dir, &mut command);
    let end = json!({"resourceVersion": "7", "annotations": {"k8s.io/initial-events-end": "true"}});
    let upstream = next_watch().await;
    upstream
        .send(member(&(added("listed") + &event("BOOKMARK", &end))))
        .unwrap();
    await_line(&informer, "all saw listed").await;
    upstream.send(member(&added("watched"))).unwrap();
    await_line(&informer, "all saw watched").await;
    informer.kill();

    let connection = stack.admin().http2().await.unwrap();
    let open = async || {
        let request = stack
            .admin()
            .request("GET", &format!("{MAPS}?watch=1&{STREAMING}"));
        let request = request
            .header("accept-encoding", "gzip")
            .body(Full::default());
        connection.open(request.unwrap()).await.unwrap()
    };
    let corrupt = open().await;
    next_watch().await.send("not gzip".into()).unwrap();
    assert!(corrupt.collect().await.is_err());

    let mut broken = open().await;
    assert_eq!(broken.headers()["content-encoding"], "gzip");
    let upstream = next_watch().await;
    let unfinished = member(&(added("whole") + "{half"));
    upstream
        .send(unfinished.slice(..unfinished.len() - 10))
        .unwrap();
    let mut decoder = GzDecoder::new(Vec::new());
    let first = broken.frame().await.unwrap().unwrap();
    decoder.write_all(first.data_ref().unwrap()).unwrap();
    fake.stop().await;
    decoder
        .write_all(&broken.collect().await.unwrap().to_bytes())
        .unwrap();
    assert_eq!(decoder.finish().unwrap(), added("whole").as_bytes());
}
