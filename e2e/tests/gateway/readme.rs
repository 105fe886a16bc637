//! The README's commands, in order and as they are written, with what each is said to show.
//! The examples of the admin API's page start from the same `make run`.
//!
//! Only `make run` is replaced: by the command that its comment names, on free ports.
#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use sluice_e2e::ports;
use sluice_e2e::process::{Process, eventually};

pub(crate) const LIMIT: Duration = Duration::from_secs(90);

fn read(name: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name)).unwrap()
}

/// One line of `sluice traffic`: the counts by client and outcome, such as `jane 429`.
#[derive(Debug)]
struct Second(BTreeMap<String, u32>);

impl Second {
    fn parse(line: &str) -> Option<Self> {
        let (_time, clients) = line.split_once("  jane: ")?;
        let mut counts = BTreeMap::new();
        for client in format!("jane: {clients}").split("   ") {
            let (name, outcomes) = client.split_once(": ")?;
            for (outcome, count) in outcomes
                .split(", ")
                .filter_map(|text| text.split_once(" x"))
            {
                counts.insert(format!("{name} {outcome}"), count.parse().ok()?);
            }
        }
        Some(Second(counts))
    }

    /// Whether jane got exactly these statuses, while the others went on.
    fn has(&self, jane: &[u16]) -> bool {
        let jane = jane.iter().map(|status| format!("jane {status}"));
        let others = ["reader 200", "watcher event", "writer 200"].map(str::to_owned);
        self.0.keys().cloned().eq(jane.chain(others))
    }
}

fn seconds(traffic: &Process) -> Vec<Second> {
    let text = fs::read_to_string(&traffic.log).unwrap();
    let whole_lines = text.rsplit_once('\n').unwrap_or_default().0;
    whole_lines.lines().filter_map(Second::parse).collect()
}

/// Waits for a new line in which jane gets these statuses, and the others go on.
pub(crate) async fn until_jane_gets(traffic: &Process, statuses: &[u16]) {
    let before = seconds(traffic).len();
    eventually(&format!("jane to get {statuses:?}"), LIMIT, || async {
        let mut new = seconds(traffic).into_iter().skip(before);
        new.find(|second| second.has(statuses))
            .ok_or_else(|| traffic.log_tail(5))
    })
    .await;
}

/// Someone who has the README and a built checkout.
struct Reader {
    dir: PathBuf,
    blocks: VecDeque<String>,
    /// What the third terminal has exported.
    exports: String,
}

impl Reader {
    fn new(dir: &Path, page: &str) -> Self {
        let release = dir.join("target/release");
        fs::create_dir_all(&release).unwrap();
        std::os::unix::fs::symlink(sluice_e2e::sluice::binary(), release.join("sluice")).unwrap();
        let text = read(page);
        let blocks = text.split("```").skip(1).step_by(2);
        let blocks = blocks.filter_map(|block| block.split_once('\n'));
        let blocks = blocks.filter(|(language, _)| *language != "text");
        Reader {
            dir: dir.to_owned(),
            blocks: blocks.map(|(_, text)| text.to_owned()).collect(),
            exports: String::new(),
        }
    }

    /// The next block, which must contain `words`.
    fn next(&mut self, words: &str) -> String {
        let block = self.blocks.pop_front().unwrap();
        assert!(block.contains(words), "expected {words} in {block}");
        let exports = block.lines().filter(|line| line.starts_with("export "));
        self.exports.extend(exports.map(|line| format!("{line}\n")));
        block
    }

    fn shell(&self, script: &str) -> Command {
        let mut bash = Command::new("bash");
        let script = format!("{}{script}", self.exports);
        bash.args(["-euo", "pipefail", "-c", &script]);
        bash.current_dir(&self.dir).env_clear();
        bash.env("PATH", "/usr/bin:/bin").env("HOME", &self.dir);
        bash
    }

    fn start(&self, name: &str, command: &str) -> Process {
        Process::start(name, &self.dir, &mut self.shell(&format!("exec {command}")))
    }

    fn output(&self, script: &str) -> String {
        let output = self.shell(script).output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{script}\n{text}");
        text
    }

    async fn until_shown(&self, script: &str, words: &str) -> String {
        eventually(&format!("{words} from {script}"), LIMIT, || async {
            let text = self.output(script);
            text.contains(words).then(|| text.clone()).ok_or(text)
        })
        .await
    }
}

#[test]
fn the_readme_has_at_most_7500_bytes() {
    let bytes = read("README.md").len();
    assert!(bytes <= 7500, "{bytes} bytes; move details to docs/");
}

#[tokio::test]
#[ignore = "needs curl"]
async fn a_flood_is_found_and_stopped_by_a_breaker_and_then_by_a_rule() {
    follow(tempfile::tempdir().unwrap().path()).await;
}

/// Leaves `.sluice` behind, and no process.
pub(crate) async fn follow(home: &Path) {
    let (mut reader, makefile) = (Reader::new(home, "README.md"), read("Makefile"));

    let block = reader.next("make run");
    let (run, test) = block.split_once('\n').unwrap();
    // It would run this test again.
    assert!(test.starts_with("make test ") && makefile.contains("\ntest:"));
    let run = run.split_once("starts: sluice ").unwrap().1;
    assert!(makefile.contains(&format!("--bin sluice -- {run} $(ARGS)")));
    let ports = ["api", "etcd", "admin"].map(|name| format!("--{name}-port {}", ports::free()));
    let run = format!("target/release/sluice {run} {}", ports.join(" "));
    let mut gateway = reader.start("gateway", &run);
    let greeting = reader
        .until_shown("cat gateway.log", "the data stays")
        .await;
    assert!(greeting.contains("dashboard:  http://127.0.0.1:"));

    let block = reader.next("traffic");
    let (command, sample) = block.strip_prefix("$ ").unwrap().split_once('\n').unwrap();
    assert!(greeting.contains(&format!("{command}\n")), "{greeting}");
    assert!(Second::parse(sample.trim()).unwrap().has(&[200]));
    let traffic = reader.start("traffic", command);
    until_jane_gets(&traffic, &[200]).await;

    let top = reader.next("sluice top");
    let top = reader.until_shown(&top, "! jane lists configmaps").await;
    assert_eq!(top.matches("\n! ").count(), 1, "{top}");
    assert!(top.contains("TOP REQUEST\njane "), "{top}");

    let trip = reader.next("breaker trip");
    let tripped = reader.output(&trip);
    assert!(!tripped.contains("warning"), "{tripped}");
    until_jane_gets(&traffic, &[429]).await;

    let admin_port = ports[2].strip_prefix("--admin-port ").unwrap();
    let curl = reader.next("127.0.0.1:9443").replace("9443", admin_port);
    reader.output(&curl);
    let listed = reader.output("sluice breaker list");
    assert!(listed.contains("flood"), "{listed}");

    let rule = reader.next("kind: RateRules");
    reader.output(&rule);
    let explain = "sluice explain --user jane GET /api/v1/configmaps";
    let explained = reader.until_shown(explain, "jane/lists").await;
    assert!(explained.contains("one each 500ms"), "{explained}");
    let reset = reader.next("breaker reset");
    reader.output(&reset);
    // The first such line may have the last 429s of the breaker.
    until_jane_gets(&traffic, &[200, 429]).await;
    until_jane_gets(&traffic, &[200, 429]).await;

    let block = reader.next("--audit");
    let (profile, suggest) = block.split_once('\n').unwrap();
    let report = reader.until_shown(profile, "jane lists configmaps").await;
    let sections = ["Anomalies", "TOP REQUEST", "Would have served"];
    assert!(
        sections
            .map(|title| report.find(title).unwrap())
            .is_sorted()
    );
    for client in ["jane", "reader", "writer", "watcher"] {
        assert!(report.contains(&format!("\n{client} ")), "{report}");
    }
    let suggested = reader.output(suggest);
    assert!(suggested.contains("kind: RateRules"), "{suggested}");
    assert!(
        suggested.contains("\"jane\" was flagged for a flood"),
        "{suggested}"
    );

    let outcomes = seconds(&traffic)
        .into_iter()
        .flat_map(|second| second.0.into_keys());
    for outcome in outcomes.filter(|outcome| outcome.ends_with(" 429")) {
        assert_eq!(outcome, "jane 429");
    }
    assert!(!gateway.has_ended());
    // The samples invite this.
    reader.output("sed -i '/mode: observe/d' .sluice/rules/00-samples.yaml");
    let checked = reader.output("sluice check --config .sluice/sluice.yaml");
    assert!(checked.contains("4 rules (0 only observing"), "{checked}");
    assert_eq!(reader.blocks, [""; 0], "the test does not run these");
}

#[tokio::test]
#[ignore = "needs curl"]
async fn the_admin_api_page_trips_lists_ramps_and_resets() {
    let dir = tempfile::tempdir().unwrap();
    let mut reader = Reader::new(dir.path(), "docs/admin-api.md");
    let [api, etcd, admin] = [(); 3].map(|()| ports::free().to_string());
    let sluice = "target/release/sluice";
    let run =
        format!("{sluice} run --dev --api-port {api} --etcd-port {etcd} --admin-port {admin}");
    let _gateway = reader.start("gateway", &run);
    reader
        .until_shown("cat gateway.log", "the data stays")
        .await;
    let traffic = reader.start("traffic", &format!("{sluice} traffic"));
    reader.until_shown(&format!("{sluice} top"), "jane").await;

    let function = reader.next("admin()").replace("9443", &admin);
    assert!(reader.output(&function).contains("generation"));
    reader.exports = format!("{} >/dev/null\n", function.trim_end());
    let blocks = ["/trip", "Success", "/breakers", "/ramp", "/reset"];
    let [trip, response, list, ramp, reset] = blocks.map(|words| reader.next(words));
    assert_eq!(reader.blocks, [""; 0], "the test does not run these");
    let json = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
    assert_eq!(json(&reader.output(&trip)), json(&response));
    until_jane_gets(&traffic, &[429]).await;
    assert!(reader.output(&list).contains(r#""phase":"open""#));
    reader.output(&ramp);
    assert!(reader.output(&list).contains(r#""phase":"ramp""#));
    reader.output(&reset);
    until_jane_gets(&traffic, &[200]).await;

    assert!(reader.output(&format!("! {reset}")).contains("NotFound"));
    let audited = "sed -n /breaker.reset/p .sluice/audit.log";
    reader.until_shown(audited, r#""code":404"#).await;
}
