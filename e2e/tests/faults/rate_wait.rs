//! Requests that wait for a token, when their client leaves or the gateway stops.

use rustix::process::Signal;
use sluice_e2e::process::eventually;

use crate::rig::{Front, QUICK, TIMEOUT};

/// The second request of a verb waits for 50 seconds, which outlasts the test.
const RULES: &str = "\
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata: { name: limits }
spec:
  cluster: main
  rules:
  - { name: all, mode: MODE, rate: { perSecond: 0.02, wait: 50s, key: [user, verb] } }
";

async fn start(mode: &str) -> Front {
    let mut front = Front::of(1).await;
    let config = front.site.proxy_config() + "audit: { path: audit.log }\n";
    front.site.write("sluice.yaml", &config);
    front
        .site
        .write("rules/limits.yaml", &RULES.replace("MODE", mode));
    front.gateway.start();
    front.gateway.ready().await;
    front
}

async fn until_waiting(front: &Front, count: f64) {
    let series = "sluice_rule_waiting_requests{cluster=\"main\",rule=\"limits/all\"}";
    eventually("the number of waiting requests", TIMEOUT, || async {
        let seen = front.metric(series).await;
        ((seen - count).abs() < 0.5)
            .then_some(())
            .ok_or(seen.to_string())
    })
    .await;
}

/// Waits until the profile of the audit log's only client has this text.
async fn until_profiled(front: &Front, text: &str) {
    let log = front.site.path("audit.log").display().to_string();
    eventually(text, TIMEOUT, || async {
        let events = std::fs::read_to_string(&log).unwrap();
        let first = events.split_once('\n').ok_or("no event")?.0;
        let first: serde_json::Value = serde_json::from_str(first).unwrap();
        let user = first["user"]["username"].as_str().unwrap();
        let output = sluice_e2e::sluice::run(&["profile", user, "--audit", &log]);
        let profile = String::from_utf8(output.stdout).unwrap();
        profile.contains(text).then_some(()).ok_or(profile)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_ends_with_its_client_or_a_drain() {
    let mut front = start("enforce").await;
    let user = front.site.superuser_client().http2().await.unwrap();
    let send = |method: &'static str| {
        let user = user.clone();
        tokio::spawn(async move { user.send(method, QUICK, "").await.unwrap() })
    };
    assert_eq!(send("GET").await.unwrap().status, 200);
    let leaving = send("GET");
    until_waiting(&front, 1.0).await;
    assert_eq!(send("GET").await.unwrap().status, 429);
    leaving.abort();
    until_waiting(&front, 0.0).await;

    send("DELETE").await.unwrap();
    let drained = send("DELETE");
    until_waiting(&front, 1.0).await;
    front.gateway.process().unwrap().signal(Signal::TERM);
    let response = drained.await.unwrap();
    assert_eq!(response.status, 429);
    assert_eq!(response.headers["retry-after"], "1");
    until_profiled(&front, "its requests waited").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_delay_of_an_observing_rule_reaches_the_profile() {
    let front = start("observe").await;
    let user = front.site.superuser_client().http2().await.unwrap();
    for _ in 0..3 {
        assert_eq!(user.send("GET", QUICK, "").await.unwrap().status, 200);
    }
    until_profiled(&front, "its requests would wait").await;
}
