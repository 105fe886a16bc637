//! When the gateway shuts down, clients with an open tunnel are told why.

use std::time::Duration;

use bytes::Bytes;

use super::commands::ECHO;
use super::fixture::{Fixture, POD};
use super::port_forward_and_logs::{Echo, Forwarded, exchange};
use super::session::Session;

const LIMIT: Duration = Duration::from_secs(60);

pub(crate) async fn shutdown_closes_tunnels_with_a_reason(fixture: &mut Fixture) {
    let echo = Echo::start().await;
    let body = Bytes::from_static(b"content");
    let mut sessions = Vec::new();
    for variant in fixture.protocols() {
        let mut session = Session::start(variant.command(&ECHO));
        session.assert_echo("before").await;
        let forwarded = Forwarded::start(variant, &echo).await;
        let mut connection = forwarded.connect().await;
        exchange(&mut connection, &body).await;
        sessions.push((variant.protocol, session, forwarded.session));
    }
    let variant = &fixture.protocols()[0];
    let mut followed = Session::start(variant.command(&["logs", "-f", "--tail=1", POD]));
    let _ = followed.line().await;

    let process = fixture.stack.gateway.process().unwrap();
    process.signal(rustix::process::Signal::TERM);
    for (protocol, session, forwarded) in sessions {
        let end = session.end().await;
        assert_eq!(end.code, Some(1), "{protocol:?}: kubectl's own exit code");
        let why = end.errors.contains("the gateway is stopping");
        assert!(why, "{protocol:?}: {}", end.errors);
        let end = forwarded.end().await;
        assert_eq!(end.code, Some(1), "{protocol:?}");
        assert!(end.errors.contains("lost connection"), "{}", end.errors);
    }
    // A log stream cannot carry a reason, but it must not appear to have ended normally.
    assert_eq!(followed.end().await.code, Some(1));
    let status = fixture.stack.gateway.process().unwrap().wait_exit(LIMIT);
    assert_eq!(status.code(), Some(0));
}
