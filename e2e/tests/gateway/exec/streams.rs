//! Log streams of a real kubectl: at full speed, and across a pause of the apiserver.

use std::io::Write as _;
use std::time::Duration;

use rustix::process::Signal;

use super::fixture::{Fixture, POD};
use super::session::{Session, run};

/// kubectl reads 4 KiB at a time, and sends a WINDOW_UPDATE for each read.
pub(crate) async fn a_log_of_100_mb_arrives_whole(fixture: &Fixture) {
    let log = format!("{}\n", "x".repeat(999)).repeat(100_000);
    std::fs::write(fixture.path("pod.log"), &log).unwrap();
    let (code, output, errors) = run(fixture.variants[0].command(&["logs", POD]), None).await;
    assert_eq!((code, output.len()), (Some(0), log.len()), "{errors}");
    std::fs::write(fixture.path("pod.log"), "").unwrap();
}

pub(crate) async fn a_write_and_a_log_survive_a_pause_of_the_apiserver(fixture: &mut Fixture) {
    let mut log = std::fs::File::create(fixture.path("pod.log")).unwrap();
    writeln!(log, "before").unwrap();
    let mut follower = Session::start(fixture.variants[0].command(&["logs", "-f", POD]));
    assert_eq!(follower.line().await, "before");
    let client = fixture.stack.admin().http2().await.unwrap();
    let apiserver = fixture.stack.apiservers[0].process().unwrap();
    apiserver.signal(Signal::STOP);
    let body = r#"{"metadata":{"name":"written-in-a-pause"}}"#;
    let write = client.send("POST", "/api/v1/namespaces/default/configmaps", body);
    let (written, ()) = tokio::join!(write, async {
        tokio::time::sleep(Duration::from_secs(6)).await;
        apiserver.signal(Signal::CONT);
    });
    assert_eq!(written.unwrap().status, 201);
    writeln!(log, "after").unwrap();
    assert_eq!(follower.line().await, "after");
}
