//! The commands of Getting started and of the incident runbook, in order, on a real apiserver.
//!
//! Only paths, ports and placeholders are replaced. A terminal has no settings but those that the
//! pages make.
#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

mod high_availability;
mod incident;
mod replicas;
mod roll_out;

use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use futures_util::StreamExt as _;
use sluice_e2e::apiserver::{Apiserver, ClusterPki, Storage};
use sluice_e2e::client::Client;
use sluice_e2e::kubectl::{Credential, Kubectl};
use sluice_e2e::parts::Parts;
use sluice_e2e::ports;
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::store::Store;

const LIMIT: Duration = Duration::from_secs(90);
const AGENT: &str = "system:serviceaccount:ops:agent";
const PODS: &str = "/api/v1/pods";

/// The `sh` blocks of a page, and the commands of its `console` blocks.
fn blocks(page: &str) -> Vec<String> {
    let text = fs::read_to_string(
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../docs")
            .join(page),
    );
    let text = text.unwrap();
    let fenced = text.split("```").skip(1).step_by(2);
    let commands = fenced.filter_map(|block| match block.split_once('\n')? {
        ("sh", commands) => Some(commands.to_owned()),
        ("console", session) => Some(session.lines().next()?.strip_prefix("$ ")?.to_owned()),
        _ => None,
    });
    // The demo starts a cluster of its own.
    commands.filter(|it| it.trim() != "make demo").collect()
}

/// Someone who works through the pages.
struct Reader {
    dir: PathBuf,
    blocks: VecDeque<String>,
    replacements: Vec<(&'static str, String)>,
    /// The assignments made so far in the second terminal.
    settings: String,
}

impl Reader {
    fn new(dir: &Path, parts: &Parts, port: u16, pages: &[&str]) -> Self {
        let bin = dir.join("bin");
        fs::create_dir(&bin).unwrap();
        std::os::unix::fs::symlink(sluice_e2e::sluice::binary(), bin.join("sluice")).unwrap();
        std::os::unix::fs::symlink(parts.path("kubectl"), bin.join("kubectl")).unwrap();
        let listen = format!(
            "--listen 127.0.0.1:{port} --admin-listen 127.0.0.1:{}",
            ports::free()
        );
        Reader {
            dir: dir.to_owned(),
            blocks: (pages.iter().copied()).flat_map(blocks).collect(),
            replacements: vec![
                ("/etc/kubernetes", dir.display().to_string()),
                (":8443", format!(":{port}")),
                ("sluice init", format!("sluice init {listen}")),
                ("sluice run", "exec sluice run".to_owned()),
                ("GATEWAY_HOST", "127.0.0.1".to_owned()),
                ("CLUSTER_NAME", "it".to_owned()),
                ("-admission kubernetes", "-admission it".to_owned()),
            ],
            settings: String::new(),
        }
    }

    /// The next block, which must contain `words`.
    fn next(&mut self, words: &str) -> String {
        let block = self.blocks.pop_front().unwrap();
        assert!(block.contains(words), "expected {words} in {block}");
        let replace = |text: String, (old, new): &(&str, String)| text.replace(old, new);
        self.replacements.iter().fold(block, replace)
    }

    fn shell(&self, script: &str) -> Command {
        let mut bash = Command::new("bash");
        let path = format!(
            "{}/bin:{}",
            self.dir.display(),
            std::env::var("PATH").unwrap()
        );
        bash.args([
            "-euo",
            "pipefail",
            "-c",
            &format!("{}{script}", self.settings),
        ]);
        bash.current_dir(&self.dir).env_clear();
        bash.env("PATH", path).env("HOME", &self.dir);
        bash
    }

    fn output(&self, script: &str) -> String {
        let output = tokio::task::block_in_place(|| self.shell(script).output()).unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{script}\n{text}");
        text
    }

    /// Runs the next block, and checks that it prints each of `expected`.
    fn run(&mut self, words: &str, expected: &[&str]) -> String {
        let script = self.next(words);
        let text = self.output(&script);
        for part in expected {
            assert!(
                text.contains(part),
                "{script}\ndid not print {part}:\n{text}"
            );
        }
        let is_setting = |line: &&str| line.starts_with("export ") || line.starts_with("CLIENT=");
        for line in script.lines().filter(is_setting) {
            self.settings += &format!("{line}\n");
        }
        text
    }

    async fn until(&self, script: &str, is_done: impl Fn(&str) -> bool) {
        eventually(script, LIMIT, || async {
            let text = self.output(script);
            is_done(&text).then_some(()).ok_or(text)
        })
        .await;
    }
}

/// Waits for a list to get this status, with `words` in its body.
async fn until_listed(client: &Client, status: u16, words: &str) {
    eventually(&format!("{status} {words}"), LIMIT, || async {
        let response = client
            .once("GET", PODS, "")
            .await
            .map_err(|it| it.to_string())?;
        let body = String::from_utf8_lossy(&response.body).into_owned();
        (response.status == status && body.contains(words))
            .then_some(())
            .ok_or(body)
    })
    .await;
}

/// The files that kubeadm leaves on a control-plane node, and a workload that may list pods.
fn set_up_node(dir: &Path, parts: &Parts, pki: &ClusterPki, port: u16) {
    let admin = Credential::Certificate(&pki.admin);
    let kubectl = Kubectl::new(parts, dir, "admin", port, &pki.authority.ca, &admin);
    fs::copy(&kubectl.config, dir.join("admin.conf")).unwrap();
    fs::create_dir(dir.join("pki")).unwrap();
    fs::copy(&pki.authority.ca, dir.join("pki/ca.crt")).unwrap();
    fs::write(dir.join("pki/ca.key"), pki.authority.key_pem()).unwrap();
    kubectl.ok(&[
        "create",
        "clusterrole",
        "agent",
        "--verb=list",
        "--resource=pods",
    ]);
    kubectl.ok(&[
        "create",
        "clusterrolebinding",
        "agent",
        "--clusterrole=agent",
        "--user",
        AGENT,
    ]);
}

async fn flood(client: Client) {
    let connection = client.http2().await.unwrap();
    let mut pace = tokio::time::interval(Duration::from_millis(25));
    // On a busy machine, one list at a time would be too few to stand out.
    futures_util::stream::poll_fn(|cx| pace.poll_tick(cx).map(Some))
        .for_each_concurrent(8, |_| async {
            connection.send("GET", PODS, "").await.unwrap();
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn getting_started_and_the_runbook_work_in_order() {
    let parts = Parts::require(&["kube-apiserver", "kubectl"]);
    let home = tempfile::tempdir().unwrap();
    let (dir, port) = (home.path(), ports::free());
    let (pki, mut store) = (ClusterPki::new(dir, &[]), Store::new(dir, None));
    store.start(&[]).await;
    let storage = Storage {
        url: store.url(),
        tls: None,
    };
    let mut apiserver = Apiserver::new("apiserver", &parts, dir, &pki, &storage, &[]);
    apiserver.start();
    apiserver.ready().await;
    set_up_node(dir, &parts, &pki, apiserver.port);
    let admin = Client::new(port, &pki.authority.ca, Some(&pki.admin));
    let agent = pki.authority.issue(AGENT, &[], &[]);
    let agent = Client::new(port, &pki.authority.ca, Some(&agent));

    let mut reader = Reader::new(dir, &parts, port, &["getting-started.md", "incident.md"]);
    let first_terminal = reader.next("sluice run");
    let _gateway = Process::start("gateway", dir, &mut reader.shell(&first_terminal));
    until_listed(&admin, 200, "PodList").await;
    reader.run("whoami", &["system:masters", "CLIENT"]);
    reader.run("set-cluster", &[]);
    let headers = reader.output("kubectl get --raw /version -v=6");
    assert!(headers.contains(&format!("127.0.0.1:{port}")), "{headers}");
    reader.run("--live", &["authenticates the gateway as sluice-gateway"]);

    for page in ["watch-cache.md", "guards.md"] {
        let grant = blocks(page)
            .into_iter()
            .find(|it| it.contains("--print-rbac"));
        let applied = reader.output(&grant.unwrap().replace("kubernetes", "it"));
        assert!(applied.contains("unchanged"), "{applied}");
    }

    stop_a_lister(&mut reader, &agent, &admin).await;
    incident::stop_a_watcher_and_a_writer(&mut reader, &pki, port).await;
    reader.run("rules suggest", &[AGENT]);
    reader.output("mv suggested.yaml site/rules && sluice check --config site/sluice.yaml");
    assert_eq!(reader.blocks, [""; 0], "the test does not run these");
}

async fn stop_a_lister(reader: &mut Reader, agent: &Client, admin: &Client) {
    let flood = tokio::spawn(flood(agent.clone()));
    reader.run("SLUICE_KUBECONFIG", &[]);
    let status = reader
        .next("sluice status")
        .replace('\n', " && echo healthy || true");
    reader
        .until(&status, |text| text.ends_with("healthy\n"))
        .await;
    reader
        .until("sluice top", |it| it.contains(&format!("! {AGENT}")))
        .await;
    reader.run("sluice top", &["SENT/S", "list pods"]);
    reader.run("sluice profile", &["Heaviest sources", "127.0.0.1  ", PODS]);

    let tripped = reader.run("breaker trip", &["open"]);
    assert!(!tripped.contains("warning"), "{tripped}");
    until_listed(agent, 429, "ask the platform team").await;
    assert_eq!(admin.once("GET", PODS, "").await.unwrap().status, 200);

    let explain = format!("sluice explain --user {AGENT} GET {PODS}");
    reader.run("sluice reload", &["is active"]);
    reader.run("sluice explain", &["agent/pod-lists", "Verdict:    reject"]);

    reader.run("breaker ramp", &["LANE"]);
    assert!(reader.output("sluice breaker list").contains("ramp"));
    reader.run("breaker reset", &[]);
    until_listed(agent, 429, "agent/pod-lists").await;
    reader.run("rm ", &[]);
    reader
        .until(&explain, |it| it.contains("no enforced rule matches"))
        .await;
    assert_eq!(agent.once("GET", PODS, "").await.unwrap().status, 200);

    assert!(!flood.is_finished());
    flood.abort();
}
