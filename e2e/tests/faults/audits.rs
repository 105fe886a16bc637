//! Audit events for queued and failed requests, and requests while the audit log is unwritable.

use serde_json::Value;
use sluice_e2e::process::eventually;

use crate::rig::{CONFIGMAPS, Front, QUICK, SLOW, TIMEOUT};

const RULES: &str = "apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: { name: limits }\nspec:\n\
                     \x20 cluster: main\n  rules:\n\
                     \x20 - { name: heartbeats, match: { resources: [leases] }, exempt: true }\n\
                     \x20 - { name: one, inFlight: { max: 1, key: [], queue: { max: 9, wait: 30s } } }\n";

/// A gateway with an audit log, not yet started. `more` is appended to the `audit` settings.
async fn audited(more: &str) -> Front {
    let front = Front::of(1).await;
    let audit = format!("audit: {{ path: audit.log{more} }}\n");
    front
        .site
        .write("sluice.yaml", &(front.site.proxy_config() + &audit));
    front.site.write("rules/limits.yaml", RULES);
    front
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_records_queue_time_body_size_and_endpoint() {
    let mut front = audited("").await;
    front.gateway.start();
    front.gateway.ready().await;
    let user = front.site.superuser_client().http2().await.unwrap();
    // The rule allows one request in flight, so one of these two is queued.
    let (first, second) = tokio::join!(user.send("GET", SLOW, ""), user.send("GET", SLOW, ""));
    assert!(first.unwrap().status == 200 && second.unwrap().status == 200);
    front.upstreams[0].stop().await;
    let failed = user.send("POST", CONFIGMAPS, "{ }").await.unwrap();
    assert!(failed.status.is_server_error());
    let read = || std::fs::read_to_string(front.site.path("audit.log")).unwrap();
    eventually("three events", TIMEOUT, || async {
        (read().matches('\n').count() == 3)
            .then_some(())
            .ok_or_else(read)
    })
    .await;
    let parse = |line| serde_json::from_str::<Value>(line).unwrap()["annotations"].take();
    let text = read();
    let annotations: Vec<Value> = text.lines().map(parse).collect();
    let waited = annotations
        .iter()
        .filter(|it| it["sluice.io/queue-seconds"].is_string());
    assert_eq!(waited.count(), 1, "{text}");
    let endpoint = format!("https://127.0.0.1:{}", front.upstreams[0].port);
    assert_eq!(annotations[2]["sluice.io/endpoint"], endpoint);
    assert_eq!(annotations[2]["sluice.io/request-bytes"], "3");
}

/// The log is a symlink to `/dev/full`. Removing the symlink makes it writable again.
#[tokio::test(flavor = "multi_thread")]
async fn unwritable_audit_log_drops_events_or_blocks_requests() {
    for (mode, expected) in [("drop", 200), ("block", 503)] {
        let mut front = audited(&format!(", onFailure: {mode}")).await;
        let file = front.site.path("audit.log");
        std::os::unix::fs::symlink("/dev/full", &file).unwrap();
        front.gateway.start();
        front.gateway.ready().await;
        let user = front.site.superuser_client().http2().await.unwrap();
        let status = async |path: &str| user.send("GET", path, "").await.unwrap().status;
        eventually("events to be lost", TIMEOUT, || async {
            status(QUICK).await;
            let lost = front.metric("sluice_audit_events_dropped_total").await;
            (lost > 0.0).then_some(()).ok_or_else(String::new)
        })
        .await;
        assert_eq!(status(QUICK).await, expected, "{mode}");
        // A write has no precedence while the disk fails.
        let written = user.send("POST", CONFIGMAPS, "{}").await.unwrap().status;
        assert_eq!(written == 503, mode == "block", "{mode}: {written}");
        // Exempt requests are served in both modes.
        let lease = "/apis/coordination.k8s.io/v1/namespaces/n/leases/l";
        assert_eq!(status(lease).await, 200, "{mode}");
        std::fs::remove_file(&file).unwrap();
        eventually("requests to succeed again", TIMEOUT, || async {
            (status(QUICK).await == 200)
                .then_some(())
                .ok_or_else(String::new)
        })
        .await;
    }
}

/// The log is a pipe that nobody reads, and long URIs fill the queue with few requests.
#[tokio::test(flavor = "multi_thread")]
async fn a_flood_of_reads_blocks_no_write_or_heartbeat() {
    let mut front = audited(", onFailure: block").await;
    std::fs::remove_file(front.site.path("rules/limits.yaml")).unwrap();
    let file = front.site.path("audit.log");
    rustix::fs::mkfifoat(rustix::fs::CWD, &file, rustix::fs::Mode::RWXU).unwrap();
    let _pipe = std::fs::File::options()
        .read(true)
        .write(true)
        .open(file)
        .unwrap();
    front.gateway.start();
    front.gateway.ready().await;
    let user = front.site.superuser_client().http2().await.unwrap();
    let status = async |method: &str, path: &str| user.send(method, path, "").await.unwrap().status;
    let long = format!("{QUICK}?x={}", "0".repeat(12_000));
    let mut served = 0;
    while status("GET", &long).await == 200 {
        served += 1;
        assert!(served < 5000, "reads are never refused");
    }
    // An event counts twice while it moves between the queues, so the first refusal can be early.
    eventually("reads to be refused", TIMEOUT, || async {
        let status = status("GET", &long).await;
        (status == 503).then_some(()).ok_or(status.to_string())
    })
    .await;
    let lease = "/apis/coordination.k8s.io/v1/namespaces/n/leases/l";
    for (method, path) in [("GET", lease), ("PUT", lease), ("POST", CONFIGMAPS)] {
        assert!(status(method, path).await.is_success(), "{method} {path}");
    }
}
