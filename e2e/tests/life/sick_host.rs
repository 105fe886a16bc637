//! A log that nobody reads, and state files that hang. Named pipes stand in for both.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{CWD, Mode, OFlags};
use sluice_e2e::client::{Client, FullResponse};
use sluice_e2e::process::eventually;

use crate::upstream::{Fixture, QUICK};

const LIMIT: Duration = Duration::from_secs(60);

/// Replaces a file with a pipe, on which reads and writes block until the result is dropped.
fn hang(path: &Path) -> File {
    let new = path.with_extension("pipe");
    rustix::fs::mkfifoat(CWD, &new, Mode::RWXU).unwrap();
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut pipe = File::from(rustix::fs::open(&new, flags, Mode::empty()).unwrap());
    while pipe.write(&[b'\n'; 4096]).is_ok() {}
    fs::rename(new, path).unwrap();
    pipe
}

async fn call(client: &Client, method: &str, path: &str, body: &'static str) -> FullResponse {
    let response = tokio::time::timeout(LIMIT, client.once(method, path, body)).await;
    let response = response.expect(path).unwrap();
    assert_eq!(response.status, 200, "{response:?}");
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unread_log_costs_lines_but_no_request_and_no_exit() {
    let fixture = Fixture::of("").await;
    let site = &fixture.site;
    let verbose = site.proxy_config().replace("level: info", "level: trace");
    site.write("sluice.yaml", &verbose);
    let _pipe = hang(&site.path("log"));
    let redirect = format!("exec >'{}' 2>&1", site.path("log").display());
    let mut gateway = site.gateway();
    gateway.start_after(&redirect);
    tokio::time::timeout(LIMIT, gateway.ready()).await.unwrap();
    let user = site.superuser_client();
    eventually("dropped lines", LIMIT, || async {
        for _ in 0..20 {
            call(&user, "GET", QUICK, "").await;
        }
        let dropped = gateway.metric("sluice_log_lines_dropped_total").await;
        (dropped > 0.0).then_some(()).ok_or_else(String::new)
    })
    .await;
    call(&user, "GET", QUICK, "").await;

    // Its ports are taken, and it cannot say so.
    let mut second = site.gateway();
    second.start_after(&redirect);
    assert_eq!(second.process().unwrap().wait_exit(LIMIT).code(), Some(1));
    assert!(gateway.process().unwrap().terminate(LIMIT).success());
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_state_files_block_neither_top_nor_a_trip_a_reload_or_sigterm() {
    let settings = "stateDir: state\nlastGoodFile: state/good.json\naudit: {path: audit.log}\n";
    let fixture = Fixture::of(settings).await;
    let site = &fixture.site;
    let _audit = hang(&site.path("audit.log"));
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    let pid = gateway.process().unwrap().id();
    let _profiles = hang(&site.path(&format!("state/profiles.json.{pid}.new")));
    let files = ["state/breakers.json", "state/good.json"].map(|name| site.path(name));
    let pipes = files.each_ref().map(|file| hang(file));

    // The first event blocks the audit log, and the second must still be counted.
    let admin = &gateway.admin;
    for name in ["first-user", "second-user"] {
        let leaf = site.users.issue(name, &[], &[]);
        call(&site.client(Some(&leaf)), "GET", QUICK, "").await;
        eventually(name, LIMIT, || async {
            let top = call(admin, "GET", "/admin/v1/clients", "").await;
            let top = top.json().to_string();
            top.contains(name).then_some(()).ok_or(top)
        })
        .await;
    }

    let trip = r#"{"scope": "client", "name": "admin", "reason": "during-the-hang"}"#;
    let tripped = call(admin, "POST", "/admin/v1/breakers/trip", trip).await;
    let tripped = tripped.json().to_string();
    assert!(tripped.contains("the disk does not respond"), "{tripped}");
    let hosts = "  default: true\n  hosts: [during-the-hang.test]\n";
    site.cluster("main", fixture.upstream.port, "own.crt", hosts);
    call(admin, "POST", "/admin/v1/reload", "").await;

    // Both changes are saved once the disk recovers.
    files.iter().for_each(|file| fs::remove_file(file).unwrap());
    drop(pipes);
    for file in &files {
        eventually("the saved change", LIMIT, || async {
            let text = fs::read_to_string(file).unwrap_or_default();
            text.contains("during-the-hang").then_some(()).ok_or(text)
        })
        .await;
    }

    let process = gateway.process().unwrap();
    assert!(process.terminate(LIMIT).success());
    let log = process.log_tail(5);
    assert!(log.contains("stateDir does not respond"), "{log}");
    assert!(log.contains("ended"), "{log}");
}
