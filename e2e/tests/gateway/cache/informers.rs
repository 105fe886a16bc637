//! client-go informers restart at once, then the apiservers in turn. The apiservers' audit logs
//! show who listed.

use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use sluice_e2e::kubectl::Credential;
use sluice_e2e::parts::Parts;
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::stack::GATEWAY;

use super::cluster::Cluster;
use super::wire::Encoding;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// Informers back off for up to a minute after errors.
const SYNC_LIMIT: Duration = Duration::from_secs(180);

pub(super) async fn restarts(cluster: &mut Cluster, program: &Parts) {
    create(cluster, "first").await;
    // The request that starts the feed is forwarded, which shows that the audit logs can see one.
    let cold = cluster.reader.gateway.with("user-agent", "herd/cold");
    cold.with("accept", Encoding::Protobuf.accept())
        .cached(MAPS)
        .await;
    let forwarded = informer_lists(cluster).len();
    assert!(forwarded > 0, "the audit logs show no forwarded list");

    let mut informers = start(cluster, program, "informers").await;
    informers.kill();
    let informers = start(cluster, program, "restarted").await;
    assert_eq!(informer_lists(cluster)[forwarded..], [] as [String; 0]);

    // Nothing is written in between, so the second restart may leave no apiserver with the feed's version.
    for turn in 0..2 {
        let seen = requests(cluster).len();
        let apiserver = &mut cluster.stack.apiservers[turn];
        match turn {
            0 => tokio::task::block_in_place(|| apiserver.terminate()),
            _ => apiserver.kill(),
        }
        apiserver.start();
        apiserver.ready().await;
        cluster.reconnect().await;
        cluster
            .await_feed("configmaps", Encoding::Protobuf, |feed| {
                feed["state"] == "ready"
            })
            .await;
        assert_relists_follow_410(cluster, &requests(cluster)[seen..]).await;
    }
    create(cluster, "last").await;
    await_line(&informers, "all saw last").await;
    assert_eq!(informer_lists(cluster)[forwarded..], [] as [String; 0]);
    let feed = cluster
        .await_feed("configmaps", Encoding::Protobuf, |_| true)
        .await;
    let lists = requests(cluster)
        .iter()
        .filter(|it| it.is_from_feed() && it.is_full_list())
        .count();
    eprintln!("{lists} lists by the gateway: {feed}");
    assert!(lists <= 3, "more than one relist per restart: {feed}");
}

async fn create(cluster: &Cluster, name: &str) {
    cluster
        .write("POST", MAPS, &json!({"metadata": {"name": name}}))
        .await;
}

pub(super) fn herd_command(cluster: &Cluster, program: &Parts) -> Command {
    let stack = &cluster.stack;
    let reader = stack.pki.authority.issue("reader", &[], &[]);
    let config = stack
        .kubectl(&cluster.parts, "reader", &Credential::Certificate(&reader))
        .config;
    let mut command = Command::new(program.path("herd"));
    command.arg("-kubeconfig").arg(config);
    command
}

/// Starts the informers, and waits until all have synced and seen a later object.
async fn start(cluster: &Cluster, program: &Parts, name: &str) -> Process {
    let stack = &cluster.stack;
    let began = Instant::now();
    let size = sluice_e2e::scale(200, 1_000);
    let mut command = herd_command(cluster, program);
    command.args(["-informers", &format!("-size={size}")]);
    let informers = Process::start(name, &stack.dir, &mut command);
    await_line(&informers, "all saw first").await;
    create(cluster, name).await;
    await_line(&informers, &format!("all saw {name}")).await;
    eprintln!("{size} {name} in step after {:.1?}", began.elapsed());
    informers
}

pub(super) async fn await_line(informers: &Process, line: &str) {
    eventually(line, SYNC_LIMIT, || async {
        let log = std::fs::read_to_string(&informers.log).unwrap();
        log.lines()
            .any(|it| it == line)
            .then_some(())
            .ok_or_else(|| informers.log_tail(10))
    })
    .await;
}

/// A list or watch of ConfigMaps that reached an apiserver.
#[derive(Debug)]
struct Request {
    time: String,
    apiserver: usize,
    user: String,
    agent: String,
    uri: String,
}

impl Request {
    fn parameter(&self, name: &str) -> Option<&str> {
        let mut pairs = self
            .uri
            .split(['?', '&'])
            .filter_map(|it| it.split_once('='));
        pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
    }

    /// A LIST's first page, or a watch that begins with all objects. The barrier's probe is neither.
    fn is_full_list(&self) -> bool {
        let resumes = self.parameter("watch").is_some()
            && self.parameter("sendInitialEvents") != Some("true")
            && !matches!(self.parameter("resourceVersion"), None | Some("" | "0"));
        !resumes
            && self.parameter("fieldSelector").is_none()
            && self.parameter("continue").is_none()
    }

    fn is_from_informer(&self) -> bool {
        self.agent.starts_with("herd/")
    }

    fn is_from_feed(&self) -> bool {
        self.user == GATEWAY && !self.is_from_informer()
    }
}

/// In order of arrival, over both apiservers and all their restarts.
fn requests(cluster: &Cluster) -> Vec<Request> {
    let mut requests = Vec::new();
    for (n, apiserver) in cluster.stack.apiservers.iter().enumerate() {
        let log = std::fs::read_to_string(apiserver.log().with_extension("audit")).unwrap();
        let arrivals = log
            .lines()
            .filter(|line| line.contains("\"RequestReceived\""));
        for event in arrivals.filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            requests.push(Request {
                time: text(&event["requestReceivedTimestamp"]),
                apiserver: n,
                user: text(&event["user"]["username"]),
                agent: text(&event["userAgent"]),
                uri: text(&event["requestURI"]),
            });
        }
    }
    requests.sort_by(|a, b| a.time.cmp(&b.time));
    requests
}

fn informer_lists(cluster: &Cluster) -> Vec<String> {
    let lists = requests(cluster)
        .into_iter()
        .filter(|it| it.is_from_informer() && it.is_full_list());
    lists.map(|it| format!("{} {}", it.time, it.uri)).collect()
}

/// Audit logs do not show ERROR events. So this repeats the watch that came before each of the
/// feed's lists, at the same apiserver, and expects the 410 that the feed must have got.
async fn assert_relists_follow_410(cluster: &Cluster, requests: &[Request]) {
    let mut resumed: Option<&Request> = None;
    for request in requests.iter().filter(|it| it.is_from_feed()) {
        if request.is_full_list() {
            let watch =
                resumed.unwrap_or_else(|| panic!("no attempt to resume before {request:?}"));
            let version = watch.parameter("resourceVersion").unwrap();
            let path =
                format!("/api/v1/configmaps?watch=1&timeoutSeconds=5&resourceVersion={version}");
            let direct = &cluster.stack.apiservers[watch.apiserver].direct;
            let event = direct.once("GET", &path, "").await.unwrap().json();
            assert_eq!(event["object"]["code"], 410, "{request:?} after {watch:?}");
        } else if request.parameter("watch").is_some() {
            resumed = Some(request);
        }
    }
}
