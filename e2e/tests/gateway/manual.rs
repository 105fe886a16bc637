//! The commands of the manual's pages, in order, on a real apiserver.
//!
//! Only paths, ports and placeholders are replaced. A terminal has no settings but those that the
//! pages make.
#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

mod clusters;
mod high_availability;
mod incident;
mod replicas;
mod roll_out;

use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use sluice_e2e::apiserver::ClusterPki;
use sluice_e2e::client::Client;
use sluice_e2e::kubectl::{Credential, Kubectl};
use sluice_e2e::parts::Parts;
use sluice_e2e::process::eventually;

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
    fn new(dir: &Path, parts: &Parts, pages: &[&str]) -> Self {
        let bin = dir.join("bin");
        fs::create_dir(&bin).unwrap();
        std::os::unix::fs::symlink(sluice_e2e::sluice::binary(), bin.join("sluice")).unwrap();
        std::os::unix::fs::symlink(parts.path("kubectl"), bin.join("kubectl")).unwrap();
        Reader {
            dir: dir.to_owned(),
            blocks: pages.iter().copied().flat_map(blocks).collect(),
            replacements: vec![
                ("/etc/kubernetes", dir.display().to_string()),
                ("CLIENT_KUBECONFIG", "client.conf".to_owned()),
                ("GATEWAY_HOST", "127.0.0.1".to_owned()),
                ("CLUSTER_NAME", "it".to_owned()),
                ("CLUSTER=kubernetes", "CLUSTER=it".to_owned()),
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

    /// Runs a script that must exit with `code`, and print each of `expected`.
    fn expect(&self, script: &str, code: u8, expected: &[&str]) -> String {
        let text = self.output(&format!("code=0; {script} || code=$?; [ $code = {code} ]"));
        for part in expected {
            assert!(
                text.contains(part),
                "{script}\ndid not print {part}:\n{text}"
            );
        }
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
        let is_setting = |line: &&str| {
            ["export ", "CLIENT=", "CLUSTER="]
                .iter()
                .any(|start| line.starts_with(start))
        };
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
