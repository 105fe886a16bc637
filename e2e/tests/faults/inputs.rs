//! Oversized requests, expensive configuration files, and secrets that must not reach the disk.

use std::time::Instant;

use base64::Engine as _;
use serde_json::json;
use sluice_e2e::site::Site;
use sluice_e2e::sluice;
use sluice_e2e::threshold::at_most;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::rig::{CONFIGMAPS, Front, QUICK, benchmark, smoke_or_full};

/// A request with a million headers is rejected early. `make faults` also checks that the body is
/// not buffered.
#[tokio::test(flavor = "multi_thread")]
async fn oversized_headers_are_refused_and_a_large_body_is_forwarded() {
    let mut front = Front::ready(1).await;
    let user = front.site.superuser_client();
    assert_eq!(user.once("GET", QUICK, "").await.unwrap().status, 200);
    let before = front.resident();
    let stream = user.connect_tls("http/1.1").await.unwrap();
    let (mut reader, mut writer) = tokio::io::split(stream);
    let writing = async move {
        let head = format!("GET {QUICK} HTTP/1.1\r\nhost: localhost\r\n");
        let _ = writer.write_all(head.as_bytes()).await;
        let lines = "x: y\r\n".repeat(1000);
        for _ in 0..1000 {
            // The gateway closes the connection once the header limit is reached.
            if writer.write_all(lines.as_bytes()).await.is_err() {
                return;
            }
        }
    };
    let mut response = Vec::new();
    let reading = reader.read_to_end(&mut response);
    let (_, _) = tokio::join!(writing, reading);
    let line = String::from_utf8_lossy(&response);
    assert!(
        response.is_empty() || line.starts_with("HTTP/1.1 4"),
        "{line}"
    );

    let body = "x".repeat(smoke_or_full(32, 100) << 20);
    let response = user
        .once("POST", &format!("{CONFIGMAPS}/large"), body)
        .await;
    assert_eq!(
        response.unwrap().status,
        201,
        "only the upstream limits the body size"
    );
    let grown = front.resident().saturating_sub(before) >> 20;
    at_most("growth in MiB", grown, 48);
    assert_eq!(user.once("GET", QUICK, "").await.unwrap().status, 200);
}

const CANARY: &str = "canary-5c1e77";

/// Covers accepted, rejected and malformed requests, at debug level.
#[tokio::test(flavor = "multi_thread")]
async fn secrets_appear_in_neither_audit_nor_log() {
    let site = Site::create();
    let text = site.all_in_one().replace("level: info", "level: debug");
    site.write(
        "sluice.yaml",
        &format!("{text}audit: {{ path: audit.log }}\n"),
    );
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    let encoded = base64::engine::general_purpose::STANDARD.encode(CANARY);
    let base = "/api/v1/namespaces/default";
    let user = site.superuser_client();
    let secret = |data: &str| {
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}, "data": {"k": data}})
            .to_string()
    };
    let config = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": {"k": CANARY},
    });
    let review = json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": CANARY},
    });
    for (method, path, body, expected) in [
        ("POST", format!("{base}/secrets"), secret(&encoded), 201),
        ("GET", format!("{base}/secrets/s"), String::new(), 200),
        ("GET", format!("{base}/secrets"), String::new(), 200),
        ("PUT", format!("{base}/secrets/s"), secret(&encoded), 200),
        // Rejected requests, whose errors could quote the body.
        ("POST", format!("{base}/secrets"), secret(&encoded), 409),
        (
            "POST",
            format!("{base}/secrets"),
            format!("{{{CANARY}"),
            400,
        ),
        (
            "POST",
            format!("{base}/configmaps"),
            config.to_string(),
            201,
        ),
    ] {
        let response = user.once(method, &path, body).await.unwrap();
        assert_eq!(response.status, expected, "{method} {path}");
    }
    let path = "/apis/authentication.k8s.io/v1/tokenreviews";
    let _ = user.once("POST", path, review.to_string()).await.unwrap();
    for target in [
        format!("{base}/secrets?access_token={CANARY}&limit=7"),
        format!("/%zz?a=b&access_token={CANARY}"),
        format!("https://me:{CANARY}@localhost/api"),
    ] {
        let mut stream = user.connect_tls("http/1.1").await.unwrap();
        let output = format!("GET {target} HTTP/1.1\r\nhost: localhost\r\n\r\n");
        stream.write_all(output.as_bytes()).await.unwrap();
        stream.read_u8().await.unwrap();
    }
    let process = gateway.process().unwrap();
    let log = process.log.clone();
    process.terminate(crate::rig::TIMEOUT);
    let audit = std::fs::read_to_string(site.path("audit.log")).unwrap();
    assert!(audit.lines().count() >= 11, "{audit}");
    assert!(audit.contains("?access_token=REDACTED&limit=7"), "{audit}");
    for (what, text) in [
        ("audit", audit),
        ("log", std::fs::read_to_string(log).unwrap()),
    ] {
        for canary in [CANARY, &encoded] {
            assert!(!text.contains(canary), "{canary} is in the {what}");
        }
    }
}

const RULES_PREFIX: &str = "apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: { name: limits }\nspec:\n\
                    \x20 cluster: main\n  rules:\n";

/// Deep nesting and exponential alias expansion get an error that names the file. A very long file
/// is checked in reasonable time.
#[tokio::test(flavor = "multi_thread")]
async fn hostile_rule_files_do_not_hang_or_crash_check() {
    let front = Front::of(1).await;
    let config = front.site.path("sluice.yaml");
    let config = config.to_str().unwrap();
    let deep = format!("{RULES_PREFIX}  - {}", "[".repeat(64 << 10));
    let laughs: String = (1..30)
        .map(|n| {
            format!(
                "a{n}: &a{n} [{}]\n",
                vec![format!("*a{}", n - 1); 9].join(", ")
            )
        })
        .collect();
    let laughs = format!("a0: &a0 [x, x]\n{laughs}");
    for (what, text) in [("deep", deep), ("aliases", laughs)] {
        front.site.write("rules/limits.yaml", &text);
        let started = Instant::now();
        let output = sluice::run(&["check", "--config", config]);
        let message =
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let line = message.lines().next().unwrap_or_default();
        println!("{what}, after {:?}: {line}", started.elapsed());
        assert_eq!(output.status.code(), Some(1), "{what}: {line}");
        assert!(!message.contains("panicked"), "{what}: {message}");
        assert!(line.contains("limits.yaml"), "{what}: {line}");
    }
    let rules: String = (0..smoke_or_full(3_000, 100_000))
        .map(|n| {
            format!(
                "  - {{ name: r{n}, match: {{ users: [\"u-{n}-*\"] }}, rate: {{ perSecond: 5, burst: 5, key: [user] }} }}\n"
            )
        })
        .collect();
    front
        .site
        .write("rules/limits.yaml", &format!("{RULES_PREFIX}{rules}"));
    let started = Instant::now();
    let output = sluice::run(&["check", "--config", config]);
    let message = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    println!(
        "many rules after {:?}: {} {message} {stderr}",
        started.elapsed(),
        output.status
    );
    assert!(!stderr.contains("panicked"), "{stderr}");
    benchmark("checking many rules", started.elapsed(), 10_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn core_dumps_are_disabled() {
    let mut front = Front::of(1).await;
    // Start with the highest limit allowed, so that a zero can only come from the gateway.
    front.gateway.start_after("ulimit -S -c $(ulimit -H -c)");
    front.gateway.ready().await;
    let id = front.gateway.process().unwrap().id();
    let limits = std::fs::read_to_string(format!("/proc/{id}/limits")).unwrap();
    let (_, core) = limits.split_once("Max core file size").unwrap();
    assert_eq!(core.split_whitespace().next(), Some("0"));
}
