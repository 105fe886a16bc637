//! Help, closed pipes, `top` in a terminal, and `traffic` and guards on the development server.
#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

use std::fs;
use std::io::Write as _;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use sluice_e2e::dev::Dev;
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::sluice::{binary, run};
use sluice_testkit::readme::{LIMIT, until_jane_gets};

fn stdout(args: &[&str]) -> String {
    let output = run(args);
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn closed_pipe() -> std::io::PipeWriter {
    std::io::pipe().unwrap().1
}

fn sluice(dev: &Dev, line: &str) -> Command {
    let mut command = Command::new(binary());
    command.args(line.split(' ')).current_dir(&dev.dir);
    command.env("SLUICE_KUBECONFIG", dev.dir.join("kubeconfig"));
    command
}

async fn until_logged(process: &Process, words: &str) -> String {
    eventually(words, LIMIT, || async {
        let text = fs::read_to_string(&process.log).unwrap();
        text.contains(words).then(|| text.clone()).ok_or(text)
    })
    .await
}

#[test]
fn help_lists_every_command_once_under_a_task() {
    let help = stdout(&["help"]);
    assert_eq!(help, stdout(&["--help"]));
    assert!(
        help.contains("Stop or limit a client:\n  breaker "),
        "{help}"
    );
    assert!(help.lines().all(|line| line.len() <= 80), "{help}");
    let listed = help
        .lines()
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let mut listed = Vec::from_iter(listed.chain(["help"]));
    // The completion script has the commands that the parser knows.
    let script = stdout(&["completion", "fish"]);
    let known = script.lines().filter_map(|line| {
        let (_, rest) = line.split_once("needs_command\" -f -a \"")?;
        rest.split('"').next()
    });
    let mut known = Vec::from_iter(known);
    listed.sort_unstable();
    known.sort_unstable();
    assert_eq!(listed, known);

    assert_eq!(stdout(&["version"]), stdout(&["--version"]));
    let trip = stdout(&["help", "breaker", "trip"]);
    assert_eq!(trip, stdout(&["breaker", "trip", "--help"]));
    assert!(stdout(&["help", "metastore", "serve"]).contains("--data-dir"));
    assert_eq!(run(&["help", "nothing"]).status.code(), Some(2));
}

#[tokio::test]
async fn a_closed_pipe_changes_no_exit_code_and_stops_no_gateway() {
    let home = tempfile::tempdir().unwrap();
    let dev = Dev::new(home.path());
    let mut command = dev.command();
    command.stdout(closed_pipe()).stderr(closed_pipe());
    let mut command = tokio::process::Command::from(command);
    let mut gateway = command.kill_on_drop(true).spawn().unwrap();
    eventually("the gateway", LIMIT, || async {
        let output = sluice(&dev, "status").output();
        let is_healthy = output.as_ref().is_ok_and(|output| output.status.success());
        is_healthy.then_some(()).ok_or(format!("{output:?}"))
    })
    .await;
    for (line, code) in [
        ("help", 0),
        ("version", 0),
        ("completion bash", 0),
        ("schema", 0),
        ("metastore serve --version", 0),
        ("check --config sluice.yaml", 0),
        ("rules lint rules", 0),
        ("status", 0),
        ("traffic --dir .", 0),
        ("top", 0),
        ("report", 0),
        ("reload", 0),
        ("guard list", 0),
        ("explain --user jane GET /api", 0),
        ("breaker trip client jane --reason test", 0),
        ("breaker list", 0),
        ("check --config missing.yaml", 1),
        ("profile --audit missing.log", 1),
        ("top --limit https://user:secret@host", 2),
    ] {
        let mut command = sluice(&dev, line);
        let status = command.stdout(closed_pipe()).stderr(closed_pipe()).status();
        assert_eq!(status.unwrap().code(), Some(code), "{line}");
    }
    let full = fs::File::options().write(true).open("/dev/full").unwrap();
    let output = sluice(&dev, "version").stdout(full).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "other errors are reported");
    assert!(gateway.try_wait().unwrap().is_none());
}

#[tokio::test]
async fn top_quits_on_q_and_restores_the_terminal_however_it_ends() {
    let home = tempfile::tempdir().unwrap();
    let mut dev = Dev::new(home.path());
    dev.start().await;
    let script = "echo mode $(stty -g); trap : INT; \
        sh -c 'echo $$ > top.pid; exec \"$SLUICE\" top'; echo exit $? mode $(stty -g)";
    for (keys, signal) in [
        ("xq", None),
        ("\u{3}", None),
        ("", Some(Signal::TERM)),
        ("", Some(Signal::HUP)),
        ("", Some(Signal::QUIT)),
    ] {
        let logs = tempfile::tempdir().unwrap();
        let (input, mut keyboard) = std::io::pipe().unwrap();
        // `script` runs a command in a pseudo-terminal.
        let mut command = Command::new("script");
        command
            .args(["-qec", script, "/dev/null"])
            .current_dir(logs.path());
        command.env("SHELL", "/bin/sh").env("SLUICE", binary());
        command.env("SLUICE_KUBECONFIG", dev.dir.join("kubeconfig"));
        let log = logs.path().join("top.log");
        let log = fs::File::options().create(true).append(true).open(log);
        command.stdin(input).stdout(log.unwrap());
        let terminal = Process::start_with_stdio("top", logs.path(), &mut command);
        let text = until_logged(&terminal, "requests/s").await;
        let mode = text.lines().next().unwrap();
        if keys == "xq" {
            // The end of one screen and the start of the next, with no clearing in between.
            let text = until_logged(&terminal, "\x1b[0J\x1b[1;1H").await;
            assert_eq!(text.matches("\x1b[2J").count(), 1, "{text:?}");
        }
        keyboard.write_all(keys.as_bytes()).unwrap();
        if let Some(signal) = signal {
            let pid = fs::read_to_string(logs.path().join("top.pid")).unwrap();
            kill_process(Pid::from_raw(pid.trim().parse().unwrap()).unwrap(), signal).unwrap();
        }
        until_logged(&terminal, &format!("exit 0 {mode}\r\n")).await;
    }
}

#[tokio::test]
async fn a_service_account_as_top_shortens_it_works_in_a_trip_and_a_rule() {
    let home = tempfile::tempdir().unwrap();
    let mut dev = Dev::new(home.path());
    dev.start().await;
    let rule = "apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: { name: agent }\n\
        spec: { cluster: '*', rules: [{ name: all, match: { users: ['*:ops:agent'] }, rate: { perSecond: 1 } }] }\n";
    fs::write(dev.dir.join("rules/agent.yaml"), rule).unwrap();
    let output =
        |line: &str| String::from_utf8(sluice(&dev, line).output().unwrap().stdout).unwrap();
    output("reload");
    let explain = |name: &str| {
        output(&format!(
            "explain --user system:serviceaccount:{name} GET /api/v1/pods"
        ))
    };
    assert!(explain("ops:agent").contains("agent/all"));
    output("breaker trip client *:ops:agent --reason test");
    assert!(explain("ops:agent").contains("Verdict:    reject"));
    assert!(explain("devops:agent").contains("no enforced rule matches"));
}

#[tokio::test]
async fn traffic_reaches_only_its_own_gateway_and_follows_its_restart() {
    let home = tempfile::tempdir().unwrap();
    let other_home = tempfile::tempdir().unwrap();
    let mut dev = Dev::new(home.path());
    let mut other = Dev::new(other_home.path());
    let dir = dev.dir.clone();
    let other_dir = other.dir.clone();
    let command = || {
        let mut command = Command::new(binary());
        command.args(["traffic", "--dir"]).arg(&dir);
        command.env("KUBECONFIG", other_dir.join("kubeconfig"));
        command
    };
    let assert_fails = |words: &str| {
        let output = command().output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(1) && text.contains(words),
            "{text}"
        );
    };
    assert_fails("start `sluice run --dev` in this directory first");

    dev.start().await;
    // The first release wrote no `stateDir`, and a user may have changed the kubeconfig.
    let file = dir.join("sluice.yaml");
    let config = fs::read_to_string(&file).unwrap().replace("stateDir:", "#");
    fs::write(&file, &config).unwrap();
    fs::write(dir.join("kubeconfig"), "invalid").unwrap();
    let traffic = Process::start("traffic", home.path(), &mut command());
    until_jane_gets(&traffic, &[200]).await;
    dev.end(Signal::KILL, LIMIT);
    until_logged(&traffic, "waiting: ").await;
    assert_fails("does not respond at 127.0.0.1:");

    // Another gateway takes the port.
    other.api = dev.api;
    other.start().await;
    assert_fails("invalid peer certificate");
    let namespace = "/api/v1/namespaces/sluice-traffic";
    let response = other.client().once("GET", namespace, "").await;
    assert_eq!(response.unwrap().status, 404);

    fs::write(&file, config.replacen("127.0.0.1:", "0.0.0.0:", 1)).unwrap();
    assert_fails("traffic is sent to no other gateway");

    // On other ports, with a new CA and an empty store.
    fs::remove_dir_all(&dir).unwrap();
    let mut dev = dev.another();
    dev.start().await;
    until_jane_gets(&traffic, &[200]).await;
}

#[tokio::test]
async fn check_and_the_start_name_the_guards_that_do_nothing() {
    let home = tempfile::tempdir().unwrap();
    let mut dev = Dev::new(home.path());
    let guards = "apiVersion: sluice.io/v1alpha1\nkind: Guards\nmetadata: { name: bulk }\n\
        spec:\n  cluster: '*'\n  guards:\n\
        \x20 - { name: secrets, deletionLimit: { resources: [secrets], max: 1, per: 1h } }\n\
        \x20 - { name: pods, mode: 'off', deletionLimit: { resources: [pods], max: 1, per: 1h } }\n";
    fs::create_dir_all(dev.dir.join("rules")).unwrap();
    fs::write(dev.dir.join("rules/guards.yaml"), guards).unwrap();
    let warning = "these guards do nothing on the embedded API server, and protect only an UpstreamCluster: bulk/secrets\n";
    let started = dev.start().await;
    assert!(started.contains(warning), "{started}");
    let config = dev.dir.join("sluice.yaml");
    let check = || stdout(&["check", "--config", config.to_str().unwrap()]);
    assert!(
        check().contains(&format!("warning: {warning}")),
        "{}",
        check()
    );
    fs::remove_file(dev.dir.join("rules/guards.yaml")).unwrap();
    assert!(!check().contains("guards"), "{}", check());
}
