//! Tunnels and streams that stay idle for longer than the request timeout, across reloads.

use std::time::Duration;

use bytes::Bytes;

use super::commands::ECHO;
use super::fixture::{Fixture, POD};
use super::port_forward_and_logs::{Echo, Forwarded, Log, exchange};
use super::session::Session;

/// Short upstream timeouts, which must not apply to established streams.
const SHORT_TIMEOUTS: &str = "  timeouts: { connect: 2s, head: 3s }\n";

/// More than twice those timeouts. The test must sleep, because it expects nothing to happen.
const IDLE_TIME: Duration = Duration::from_secs(7);

async fn reload(fixture: &Fixture, text: &str) {
    std::fs::write(fixture.stack.rules.join("cluster.yaml"), text).unwrap();
    let admin = &fixture.stack.gateway.admin;
    let response = admin.once("POST", "/admin/v1/reload", "").await.unwrap();
    assert!(response.status.is_success(), "{}", response.json());
}

pub(crate) async fn idle_streams_survive_timeouts_and_reloads(fixture: &Fixture) {
    let before = std::fs::read_to_string(fixture.stack.rules.join("cluster.yaml")).unwrap();
    let short = format!("{before}{SHORT_TIMEOUTS}");
    reload(fixture, &short).await;
    let echo = Echo::start().await;
    let body = Bytes::from_static(b"content");
    let mut log = Log::of(fixture);
    let mut sessions = Vec::new();
    for variant in fixture.protocols() {
        let mut session = Session::start(variant.command(&ECHO));
        session.assert_echo("before").await;
        let forwarded = Forwarded::start(variant, &echo).await;
        let mut connection = forwarded.connect().await;
        exchange(&mut connection, &body).await;
        sessions.push((session, forwarded, connection));
    }
    let variant = &fixture.protocols()[0];
    let mut followed = Session::start(variant.command(&["logs", "-f", "--tail=1", POD]));
    let last = followed.line().await;

    reload(fixture, &short.replace("connect: 2s", "connect: 1s")).await;
    tokio::time::sleep(IDLE_TIME / 2).await;
    reload(fixture, &short).await;
    tokio::time::sleep(IDLE_TIME).await;

    for (session, forwarded, connection) in &mut sessions {
        session.assert_echo("after").await;
        exchange(connection, &body).await;
        exchange(&mut forwarded.connect().await, &body).await;
    }
    log.add("after");
    let mut line = followed.line().await;
    while line.starts_with("line ") || line == last {
        line = followed.line().await;
    }
    assert_eq!(line, "after");
    for (mut session, ..) in sessions {
        session.close();
        let end = session.end().await;
        assert_eq!(end.code, Some(0), "{}", end.errors);
    }
    reload(fixture, &before).await;
}

/// kubectl pings every five seconds, which does not count as activity.
pub(crate) async fn idle_timeout_closes_a_session_with_a_reason(fixture: &Fixture) {
    let before = std::fs::read_to_string(fixture.stack.rules.join("cluster.yaml")).unwrap();
    reload(
        fixture,
        &format!("{before}  tunnels: {{ idleTimeout: 7s }}\n"),
    )
    .await;
    let mut sessions = Vec::new();
    for variant in fixture.protocols() {
        let mut session = Session::start(variant.command(&ECHO));
        session.assert_echo("before").await;
        sessions.push(session);
    }
    for session in sessions {
        let end = session.end().await;
        assert_eq!(end.code, Some(1), "{}", end.errors);
        assert!(end.errors.contains("was idle"), "{}", end.errors);
    }
    reload(fixture, &before).await;
}
