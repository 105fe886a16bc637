//! `kubectl exec -it` from a pseudo-terminal.

use std::process::Command;

use sluice_e2e::process::eventually;
use std::time::Duration;

use super::fixture::{Fixture, POD};
use super::session::Session;

const LIMIT: Duration = Duration::from_secs(60);

/// Waits for the client's terminal size (and prints the current one now and then), then for a
/// resize, and then for an interrupt.
const INNER: &str = r#"
trap 'echo interrupted; exit 5' INT
i=0; until [ "$(stty size)" = "33 77" ]; do i=$((i+1)); [ $((i % 100)) = 0 ] && echo "size $(stty size)"; sleep 0.05; done; echo first
until [ "$(stty size)" = "44 99" ]; do sleep 0.05; done; echo second
while :; do sleep 0.05; done"#;

pub(crate) async fn terminal_resize_and_interrupt_are_forwarded(fixture: &Fixture) {
    // `script` runs a command in a pseudo-terminal.
    let found = Command::new("script").arg("--version").output();
    found.expect("this test needs `script` from util-linux");
    let inner = fixture.path("inner.sh");
    std::fs::write(&inner, INNER).unwrap();
    for (n, variant) in fixture.protocols().iter().enumerate() {
        let resized = fixture.path(&format!("resize-{n}"));
        // A shell cannot trap a signal that was ignored at its start, and SIGINT is ignored if the
        // tests run as a background job.
        let shell = ["env", "--default-signal=INT", "sh"];
        let args = [
            &["exec", "-it", POD, "--"],
            &shell[..],
            &[inner.to_str().unwrap()],
        ]
        .concat();
        let kubectl = variant.command(&args);
        let outer = format!(
            "stty rows 33 cols 77; \
             (until [ -e {} ]; do sleep 0.05; done; stty rows 44 cols 99 </dev/tty) & \
             exec {} {}",
            resized.display(),
            fixture.parts.path("kubectl").display(),
            args.join(" "),
        );
        let mut command = Command::new("script");
        command.args(["-qec", &outer, "/dev/null"]);
        command.env("SHELL", "/bin/sh").env("TERM", "dumb");
        command.envs(kubectl.get_envs().filter_map(|(k, v)| Some((k, v?))));
        let mut session = Session::start(command);
        let mut line = session.line().await;
        while line.starts_with("size") {
            println!("{}: {line}", variant.name);
            line = session.line().await;
        }
        assert_eq!(line, "first", "{}", variant.name);
        std::fs::write(&resized, "").unwrap();
        assert_eq!(session.line().await, "second", "{}", variant.name);
        session.send("\u{3}").await;
        let mut heard = session.line().await;
        if heard.starts_with("^C") {
            heard = heard.split_off(2); // the terminal's own echo
        }
        assert_eq!(heard, "interrupted", "{}", variant.name);
        let end = session.end().await;
        assert_eq!(end.code, Some(5), "{}: {}", variant.name, end.errors);
    }
    let metrics = || async {
        let open = fixture.stack.gateway.metric("sluice_tunnels_open").await;
        (open == 0.0).then_some(()).ok_or(open.to_string())
    };
    eventually("no tunnel to be left", LIMIT, metrics).await;
}
