//! Bad input to the real binary. Each case gets an error that says what is wrong and where, no data
//! is lost, and nothing panics.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use serde_json::json;
use sluice_e2e::client::{Client, FullResponse};
use sluice_e2e::fake::{self, Fake};
use sluice_e2e::pki::{Authority, Leaf};
use sluice_e2e::ports;
use sluice_e2e::process::eventually;
use sluice_e2e::site::Site;
use sluice_e2e::sluice::binary;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const LIMIT: Duration = Duration::from_secs(60);
const CONFIGMAPS: &str = "/api/v1/namespaces/default/configmaps";

fn assert_contains(text: &str, wanted: &[&str]) {
    for want in wanted {
        assert!(text.contains(want), "{want:?} is not in:\n{text}");
    }
}

/// Asserts a `Status` response with this code, whose message contains each of `wanted`.
fn assert_status(response: &FullResponse, code: u16, wanted: &[&str]) {
    let text = String::from_utf8_lossy(&response.body).into_owned();
    assert_eq!(response.status.as_u16(), code, "{text}");
    let status = response.json();
    assert_eq!(
        (&status["kind"], &status["code"]),
        (&json!("Status"), &json!(code)),
        "{text}"
    );
    assert_contains(status["message"].as_str().unwrap_or_default(), wanted);
}

/// `file:line:column` of the first `needle` in the text.
fn position(file: &str, text: &str, needle: &str) -> String {
    let at = text.find(needle).unwrap();
    let line = text[..at].matches('\n').count() + 1;
    let column = at - text[..at].rfind('\n').map_or(0, |n| n + 1) + 1;
    format!("{file}:{line}:{column}: ")
}

const RULES: &str = "\
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata: { name: limits }
spec:
  cluster: \"*\"
  rules:
  - name: lists
    match: { verbs: [list] }
    rate: { perSecond: 5 }
";

#[test]
fn configuration_errors_have_a_position_and_a_suggestion() {
    let site = Site::create();
    let good = site.all_in_one();
    // (original text, replacement, text at the error's position, expected messages)
    let rows: [(&str, &str, &str, &[&str]); 8] = [
        ("admin:\n", "admin: [\n", "", &[]),
        (
            "drainTimeout",
            "drainTimout",
            "drainTimout",
            &[
                "unknown field `drainTimout`",
                "did you mean `drainTimeout`?",
            ],
        ),
        (
            "drainTimeout: 2s",
            "drainTimeout: 2",
            "2\nlog",
            &["`2` is not a duration", "ms, s, m or h"],
        ),
        (
            "GatewayConfig",
            "GatewyConfig",
            "GatewyConfig",
            &[
                "unknown kind `GatewyConfig`",
                "did you mean `GatewayConfig`?",
            ],
        ),
        (
            "v1alpha1",
            "v9",
            "sluice.io/v9",
            &["sluice.io/v9", "sluice.io/v1alpha1"],
        ),
        (
            "certFile: sluice.crt",
            "certFile: none.crt",
            "none.crt",
            &["listen.tls.certFile", "none.crt", "No such file"],
        ),
        (
            "format: text",
            "format: xml",
            "xml",
            &["xml", "json", "text"],
        ),
        (
            "rulesDir: rules\n",
            "rulesDir: rules\nrulesDir: rules\n",
            "",
            &["rulesDir"],
        ),
    ];
    for (from, to, needle, wanted) in rows {
        let text = good.replacen(from, to, 1);
        site.write("sluice.yaml", &text);
        let at = if needle.is_empty() {
            "sluice.yaml:".to_owned()
        } else {
            position("sluice.yaml", &text, needle)
        };
        for command in ["check", "run"] {
            let output = site.fails(&[command, "--config", "sluice.yaml"]);
            assert_contains(&output, &[&at]);
            assert_contains(&output, wanted);
        }
    }
    assert!(
        !site.path("data").exists(),
        "an invalid configuration creates no data directory"
    );
    let output = site.fails(&["run", "--config", "nowhere.yaml"]);
    assert_contains(&output, &["nowhere.yaml", "No such file"]);
    let output = site.fails(&["run", "--config", "rules"]);
    assert_contains(&output, &["rules"]);
    // Both files exist, but the key does not match the certificate.
    site.write(
        "sluice.yaml",
        &good.replacen("keyFile: sluice.key", "keyFile: operator.key", 1),
    );
    for command in ["check", "run"] {
        assert_contains(&site.fails(&[command, "--config", "sluice.yaml"]), &["key"]);
    }
}

#[test]
fn rules_are_checked_as_files_and_as_a_folder() {
    let site = Site::create();
    let rows: [(&str, &str, &str, &[&str]); 5] = [
        (
            "perSecond: 5",
            "perSecnd: 5",
            "perSecnd",
            &["unknown field `perSecnd`", "did you mean `perSecond`?"],
        ),
        ("perSecond: 5", "perSecond: 0", "0 }", &["above zero"]),
        (
            "RateRules",
            "RateRule",
            "RateRule",
            &["unknown kind `RateRule`", "did you mean `RateRules`?"],
        ),
        ("[list]", "[lst]", "lst", &["lst"]),
        ("    rate: { perSecond: 5 }\n", "", "", &["lists"]),
    ];
    for (from, to, needle, wanted) in rows {
        let text = RULES.replacen(from, to, 1);
        site.write("rules/limits.yaml", &text);
        let at = if needle.is_empty() {
            "limits.yaml:".to_owned()
        } else {
            position("limits.yaml", &text, needle)
        };
        for args in [
            &["rules", "lint", "rules"][..],
            &["check", "--config", "sluice.yaml"],
            &["run", "--config", "sluice.yaml"],
        ] {
            let message = site.fails(args);
            assert_contains(&message, &[&at]);
            assert_contains(&message, wanted);
        }
    }
    // Errors in several files are reported together.
    site.write("rules/limits.yaml", &RULES.replace("perSecond", "perSecnd"));
    site.write("rules/more.yaml", &RULES.replace("verbs", "vrbs"));
    let message = site.fails(&["rules", "lint", "rules"]);
    assert_contains(&message, &["perSecnd", "vrbs", "2 errors"]);
    std::fs::remove_file(site.path("rules/more.yaml")).unwrap();
    assert_contains(&site.fails(&["rules", "lint", "nowhere"]), &["nowhere"]);
    site.write("rules/limits.yaml", RULES);
    for args in [
        &["rules", "lint", "rules"][..],
        &["check", "--config", "sluice.yaml"],
    ] {
        let output = Command::new(binary())
            .args(args)
            .current_dir(site.dir.path())
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_contains(&String::from_utf8_lossy(&output.stdout), &["ok", "1 rule"]);
    }
}

#[test]
fn a_taken_port_is_named() {
    let site = Site::create();
    for port in site.ports {
        let taken = TcpListener::bind(("127.0.0.1", port)).unwrap();
        let output = site.startup_error();
        assert_contains(&output, &[&format!("127.0.0.1:{port}"), "in use"]);
        let served = format!("is served address=127.0.0.1:{port}");
        assert!(
            !output.contains(&served),
            "it logged that it serves: {output}"
        );
        drop(taken);
    }
}

/// The store's oldest log segment.
fn segment(data: &Path) -> PathBuf {
    let mut found: Vec<PathBuf> = std::fs::read_dir(data)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|e| e == "log"))
        .collect();
    found.sort();
    found.remove(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_data_directory_is_refused_and_left_unchanged() {
    let site = Site::create();
    site.write("data", "a file");
    assert_contains(
        &site.startup_error(),
        &["metastore", "data directory data,", "must be a directory"],
    );
    assert_eq!(std::fs::read(site.path("data")).unwrap(), b"a file");
    std::fs::remove_file(site.path("data")).unwrap();

    std::fs::create_dir(site.path("data")).unwrap();
    site.write("data/thesis.txt", "mine");
    assert_contains(
        &site.startup_error(),
        &["not a data directory", "thesis.txt", "empty directory"],
    );
    let names = std::fs::read_dir(site.path("data")).unwrap().count();
    assert_eq!(names, 1, "nothing was added");
    std::fs::remove_file(site.path("data/thesis.txt")).unwrap();

    // A corrupt byte in the log stops the start and discards nothing. Restoring it recovers all
    // data.
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "kept"}});
    let response = site
        .superuser_client()
        .once("POST", CONFIGMAPS, object.to_string())
        .await
        .unwrap();
    assert_eq!(response.status, 201);
    gateway.kill();
    let file = segment(&site.path("data"));
    let good = std::fs::read(&file).unwrap();
    let needle = b"/registry/core/namespaces/default";
    let at = good
        .windows(needle.len())
        .position(|window| window == needle)
        .unwrap();
    let mut bad = good.clone();
    bad[at + 3] ^= 0x20;
    std::fs::write(&file, &bad).unwrap();
    let name = file.file_name().unwrap().to_str().unwrap();
    assert_contains(
        &site.startup_error(),
        &["damaged", name, "nothing was changed", "backup"],
    );
    assert!(
        std::fs::read(&file).unwrap() == bad,
        "a damaged log is left as it is"
    );
    std::fs::write(&file, &good).unwrap();
    gateway.start();
    gateway.ready().await;
    let response = site
        .superuser_client()
        .once("GET", &format!("{CONFIGMAPS}/kept"), "")
        .await
        .unwrap();
    assert_eq!(response.status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_certificates_are_rejected_and_explained() {
    let site = Site::create();
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    assert_eq!(
        site.superuser_client()
            .once("GET", CONFIGMAPS, "")
            .await
            .unwrap()
            .status,
        200
    );
    assert_status(
        &site.client(None).once("GET", CONFIGMAPS, "").await.unwrap(),
        401,
        &["Unauthorized"],
    );
    // A client that trusts another CA aborts the handshake.
    let other = Authority::new(site.dir.path(), "other");
    let distrustful = Client::new(site.ports[0], &other.ca, Some(&site.admin));
    assert_contains(
        &distrustful
            .once("GET", CONFIGMAPS, "")
            .await
            .unwrap_err()
            .to_string(),
        &["certificate"],
    );
    let validity = |from: i32, to: i32| {
        move |params: &mut rcgen::CertificateParams| {
            params.not_before = rcgen::date_time_ymd(from, 1, 1);
            params.not_after = rcgen::date_time_ymd(to, 1, 1);
        }
    };
    let leaves = [
        (
            "of another authority",
            other.issue("root", &["system:masters"], &[]),
        ),
        (
            "expired",
            site.users
                .issue_with("old", &["system:masters"], &[], validity(2000, 2001)),
        ),
        (
            "not yet valid",
            site.users
                .issue_with("new", &["system:masters"], &[], validity(2500, 2501)),
        ),
    ];
    for (what, leaf) in &leaves {
        // Either the handshake fails, or the request gets 401.
        match site.client(Some(leaf)).once("GET", CONFIGMAPS, "").await {
            Err(e) => println!("a client certificate {what}: {e}"),
            Ok(response) => assert_status(&response, 401, &[]),
        }
    }
    assert_eq!(
        site.superuser_client()
            .once("GET", CONFIGMAPS, "")
            .await
            .unwrap()
            .status,
        200
    );
    // The admin listener trusts a different CA than the main listener.
    let intruder = Client::new(site.ports[1], &site.own.ca, Some(&site.admin));
    let response = intruder.once("GET", "/admin/v1/config", "").await;
    assert!(response.is_err() || response.is_ok_and(|a| [401, 403].contains(&a.status.as_u16())));
    admin_client_errors_name_the_cause(&site);
    gateway.kill();

    // An expired serving certificate gives a warning, but does not stop `check` or the start.
    let _ = site
        .own
        .issue_with("sluice", &[], &[], validity(2000, 2001));
    let mut command = Command::new(binary());
    command
        .args(["check", "--config", "sluice.yaml"])
        .current_dir(site.dir.path());
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let expected = [
        "note: listen.tls.certFile",
        "sluice.crt has expired at Jan  1",
    ];
    assert_contains(&String::from_utf8_lossy(&output.stdout), &expected);
    gateway.start();
    eventually("a refusal by the client", LIMIT, || async {
        let refusal = site
            .superuser_client()
            .once("GET", CONFIGMAPS, "")
            .await
            .unwrap_err()
            .to_string();
        if refusal.contains("expired") {
            Ok(())
        } else {
            Err(refusal)
        }
    })
    .await;
    let log = std::fs::read_to_string(site.path("sluice.log")).unwrap();
    assert_contains(
        &log,
        &["WARN", "listen.tls.certFile", "sluice.crt has expired"],
    );
}

fn admin_client_errors_name_the_cause(site: &Site) {
    let server = format!("https://127.0.0.1:{}", site.ports[1]);
    let unreachable = format!("https://127.0.0.1:{}", ports::free());
    // (server, server CA, client certificate, expected messages)
    let rows: [(&str, &str, &str, &[&str]); 5] = [
        (&unreachable, "own", "operator", &[&unreachable, "refused"]),
        (&server, "users", "operator", &["certificate"]),
        (&server, "own", "admin", &[]),
        (&server, "own", "nowhere", &["nowhere.crt", "No such file"]),
        ("ftp://x", "own", "operator", &["ftp://x"]),
    ];
    for (server, authority, operator, wanted) in rows {
        let output = site.fails(&[
            "breaker",
            "list",
            &format!("--server={server}"),
            &format!("--certificate-authority={authority}.crt"),
            &format!("--client-certificate={operator}.crt"),
            &format!("--client-key={operator}.key"),
        ]);
        println!("{server} {authority} {operator}: {output}");
        assert_contains(&output, wanted);
    }
}

async fn admin_get(admin: &Client, path: &str) -> (u16, String) {
    let response = admin.once("GET", path, "").await.unwrap();
    (
        response.status.as_u16(),
        String::from_utf8_lossy(&response.body).into_owned(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_or_untrusted_upstream_gives_503_and_a_reason() {
    let site = Site::create();
    site.write("sluice.yaml", &site.proxy_config());
    let upstream = ports::free();
    site.cluster("main", upstream, "own.crt", "  default: true\n");
    let mut gateway = site.gateway();
    gateway.start();
    gateway.live().await;
    down_upstream_gives_503_until_it_starts(&site, &gateway.admin, upstream).await;
    untrusted_upstream_is_reported(&site, &gateway.admin, upstream).await;
    invalid_reload_changes_nothing(&site, &gateway.admin).await;
}

fn respond_as(
    name: &'static str,
) -> impl Fn(Request<hyper::body::Incoming>) -> std::future::Ready<fake::FakeResponse> {
    move |_| std::future::ready(fake::answer(200, format!("{{\"served\":\"{name}\"}}")))
}

async fn serves(site: &Site) {
    eventually("the upstream to be used", LIMIT, || async {
        let response = site
            .superuser_client()
            .once("GET", CONFIGMAPS, "")
            .await
            .unwrap();
        let text = format!("{response:?}");
        (response.status == 200).then_some(()).ok_or(text)
    })
    .await;
}

async fn down_upstream_gives_503_until_it_starts(site: &Site, admin: &Client, port: u16) {
    let (status, text) = admin_get(admin, "/readyz?verbose").await;
    assert_eq!(status, 500, "{text}");
    assert_contains(&text, &["clusters", "main"]);
    let response = site
        .superuser_client()
        .once("GET", CONFIGMAPS, "")
        .await
        .unwrap();
    assert_status(&response, 503, &["no upstream can be reached"]);
    assert!(response.headers.contains_key("retry-after"));
    let up = Fake::start(port, &serving(site), respond_as("main")).await;
    serves(site).await;
    eventually("readiness", LIMIT, || async {
        let (status, text) = admin_get(admin, "/readyz").await;
        (status == 200).then_some(()).ok_or(text)
    })
    .await;
    up.stop().await;
}

/// An upstream certificate from the CA that the cluster trusts.
fn serving(site: &Site) -> Leaf {
    site.own.issue("upstream", &[], &[])
}

async fn untrusted_upstream_is_reported(site: &Site, admin: &Client, port: u16) {
    let _up = Fake::start(
        port,
        &site.users.issue("impostor", &[], &[]),
        respond_as("impostor"),
    )
    .await;
    eventually("the cause to be shown", LIMIT, || async {
        let view = admin
            .once("GET", "/admin/v1/endpoints", "")
            .await
            .unwrap()
            .json();
        let error = view["items"][0]["probeFault"].as_str().unwrap_or_default();
        error
            .contains("certificate")
            .then_some(())
            .ok_or(view.to_string())
    })
    .await;
    let response = site
        .superuser_client()
        .once("GET", CONFIGMAPS, "")
        .await
        .unwrap();
    assert_status(&response, 503, &["no upstream can be reached"]);
    // After the CA is corrected, a reload is enough.
    site.cluster("main", port, "users.crt", "  default: true\n");
    let response = admin.once("POST", "/admin/v1/reload", "").await.unwrap();
    assert!(response.status.is_success(), "{}", response.json());
    serves(site).await;
    // A request can succeed before the next probe clears the error.
    eventually("the probe error to be cleared", LIMIT, || async {
        let view = admin
            .once("GET", "/admin/v1/endpoints", "")
            .await
            .unwrap()
            .json();
        view["items"][0]["probeFault"]
            .is_null()
            .then_some(())
            .ok_or(view.to_string())
    })
    .await;
    eventually("the logged error", LIMIT, || async {
        let log = std::fs::read_to_string(site.path("sluice.log")).unwrap();
        log.contains("certificate").then_some(()).ok_or(log)
    })
    .await;
}

async fn invalid_reload_changes_nothing(site: &Site, admin: &Client) {
    let good = std::fs::read_to_string(site.path("rules/main.yaml")).unwrap();
    let generation = admin
        .once("GET", "/admin/v1/config", "")
        .await
        .unwrap()
        .json()["generation"]
        .clone();
    let text = good.replace("endpoints", "endpoint");
    site.write("rules/main.yaml", &text);
    let response = admin.once("POST", "/admin/v1/reload", "").await.unwrap();
    assert!(!response.status.is_success());
    let output = String::from_utf8_lossy(&response.body).into_owned();
    assert_contains(&output, &["main.yaml:5:3", "did you mean `endpoints`?"]);
    let view = admin
        .once("GET", "/admin/v1/config", "")
        .await
        .unwrap()
        .json();
    assert_eq!(view["generation"], generation);
    site.write("rules/main.yaml", &good);
}

#[tokio::test(flavor = "multi_thread")]
async fn host_names_select_a_cluster_or_get_421() {
    let site = Site::create();
    site.write("sluice.yaml", &site.proxy_config());
    let leaf = serving(&site);
    let a = Fake::start(0, &leaf, respond_as("a")).await;
    let b = Fake::start(0, &leaf, respond_as("b")).await;
    site.cluster("a", a.port, "own.crt", "  hosts: [a.test]\n");
    site.cluster("b", b.port, "own.crt", "  hosts: [b.test]\n");
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    let named = |name: &str| site.superuser_client().with_server_name(name);
    for name in ["a", "b"] {
        let response = named(&format!("{name}.test"))
            .once("GET", CONFIGMAPS, "")
            .await
            .unwrap();
        assert_eq!(response.json()["served"], name);
    }
    for name in ["c.test", "127.0.0.1"] {
        let response = named(name).once("GET", CONFIGMAPS, "").await.unwrap();
        assert_status(&response, 421, &[name, "UpstreamCluster"]);
        let response = named(name).once("GET", "/metrics", "").await.unwrap();
        assert_eq!(
            response.status, 421,
            "the gateway's metrics are on the admin port"
        );
    }
    let connection = named("a.test").http2().await.unwrap();
    let request = named("b.test")
        .request("GET", CONFIGMAPS)
        .body(Full::<Bytes>::default())
        .unwrap();
    assert_status(
        &connection.exchange(request).await.unwrap(),
        421,
        &["b.test"],
    );
    for _ in 0..10 {
        named("c.test").once("GET", CONFIGMAPS, "").await.unwrap();
    }
    gateway.assert_problem("requests got 421").await;
    // With a default cluster, unknown host names go there.
    site.cluster(
        "a",
        a.port,
        "own.crt",
        "  hosts: [a.test]\n  default: true\n",
    );
    let response = gateway
        .admin
        .once("POST", "/admin/v1/reload", "")
        .await
        .unwrap();
    assert!(response.status.is_success(), "{}", response.json());
    for (name, served) in [("c.test", "a"), ("127.0.0.1", "a"), ("b.test", "b")] {
        let response = named(name).once("GET", CONFIGMAPS, "").await.unwrap();
        assert_eq!(response.json()["served"], served, "{name}");
    }
}

/// Sends raw bytes over HTTP/1.1, and returns the first line of the response.
async fn raw(client: &Client, request: &[u8]) -> String {
    let mut stream = client.connect_tls("http/1.1").await.unwrap();
    // The server may respond and close before everything is sent.
    let _ = stream.write_all(request).await;
    let mut response = Vec::new();
    let mut buffer = [0; 4096];
    let reading = async {
        while let Ok(count @ 1..) = stream.read(&mut buffer).await {
            response.extend_from_slice(&buffer[..count]);
            if response.contains(&b'\n') {
                return;
            }
        }
    };
    tokio::time::timeout(LIMIT, reading)
        .await
        .expect("a response or the end of the connection");
    String::from_utf8_lossy(&response)
        .lines()
        .next()
        .unwrap_or_default()
        .to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_and_oversized_requests_are_rejected() {
    let site = Site::create();
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    let user = site.superuser_client();
    for path in [
        "/api/v1/namespaces/default/../../../apis",
        "/api/v1/namespaces/default/configmaps/%2e%2e",
        "/api/v1/namespaces/a%2Fb/configmaps",
        "/api/v1//namespaces",
        "/api/v1/namespaces/default/configmaps/a%00b",
        "/api/v1/namespaces/default/configmaps/%zz",
    ] {
        let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n");
        let line = raw(&user, request.as_bytes()).await;
        assert!(line.contains(" 400 "), "{path}: {line}");
    }
    let heads: [(&str, String); 4] = [
        ("a header of 2 MiB", format!("GET / HTTP/1.1\r\nhost: localhost\r\nx: {}\r\n\r\n", "x".repeat(2 << 20))),
        ("a thousand headers", format!("GET / HTTP/1.1\r\nhost: localhost\r\n{}\r\n", "x: y\r\n".repeat(1000))),
        ("two lengths", "POST / HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\nab".to_owned()),
        ("no HTTP", "HELLO\r\n\r\n".to_owned()),
    ];
    for (what, head) in heads {
        let line = raw(&user, head.as_bytes()).await;
        println!("{what}: {line}");
        assert!(line.is_empty() || line.contains(" 4"), "{what}: {line}");
    }
    let large = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "large"}, "data": {"a": "x".repeat(4 << 20)}});
    assert_status(
        &user
            .once("POST", CONFIGMAPS, large.to_string())
            .await
            .unwrap(),
        413,
        &[],
    );
    let large = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "large"}, "data": {"a": "x".repeat(2 << 20)}});
    let response = user
        .once("POST", CONFIGMAPS, large.to_string())
        .await
        .unwrap();
    println!(
        "an object of 2 MiB: {} {}",
        response.status,
        response.json()["message"]
    );
    assert!(response.status.is_success() || response.json()["kind"] == "Status");
    let bodies: [(&str, u16, &[&str]); 5] = [
        ("{", 400, &[]),
        (
            r#"{"apiVersion":"v1","kind":"Secret","metadata":{"name":"s"}}"#,
            400,
            &["Secret", "ConfigMap"],
        ),
        (
            r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"A_B"}}"#,
            422,
            &["metadata.name", "A_B"],
        ),
        (
            r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"a","namespace":"other"}}"#,
            400,
            &["namespace"],
        ),
        (r#"{"apiVersion":"v1","kind":"ConfigMap"}"#, 422, &["name"]),
    ];
    for (body, code, wanted) in bodies {
        assert_status(
            &user.once("POST", CONFIGMAPS, body).await.unwrap(),
            code,
            wanted,
        );
    }
    assert_eq!(user.once("GET", CONFIGMAPS, "").await.unwrap().status, 200);
    assert!(!gateway.process().unwrap().has_ended());
    let log = std::fs::read_to_string(site.path("sluice.log")).unwrap();
    assert!(!log.contains("panicked"), "{log}");
}

/// Writes objects of almost 1 MiB until one is rejected. Returns the count and the rejection.
async fn fill(user: &Client, stem: &str, most: usize) -> (usize, FullResponse) {
    let connection = user.http2().await.unwrap();
    for n in 0..most {
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": format!("{stem}-{n}")}, "data": {"a": "x".repeat(1_000_000)}});
        let response = connection
            .send("POST", CONFIGMAPS, object.to_string())
            .await
            .unwrap();
        if response.status != 201 {
            return (n, response);
        }
    }
    panic!("{most} objects were accepted");
}

/// A tmpfs mount, unmounted on drop.
struct Mount(PathBuf);

impl Mount {
    fn new(path: &Path, size: &str) -> Option<Mount> {
        std::fs::create_dir_all(path).unwrap();
        let mut command = Command::new("mount");
        command
            .args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"])
            .arg(path);
        let is_mounted = command.output().is_ok_and(|output| output.status.success());
        is_mounted.then(|| Mount(path.to_owned()))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to mount; `make test-e2e` runs it as root"]
async fn a_full_disk_refuses_writes_until_there_is_room() {
    let site = Site::create();
    let _mount = Mount::new(&site.path("data"), "230m").expect("the right to mount a tmpfs");
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    let user = site.superuser_client();
    // Another file takes much of the space, and is deleted later.
    let filler = site.path("data/sluice.filler");
    std::fs::write(&filler, vec![7; 80 << 20]).unwrap();
    let (written, refusal) = fill(&user, "full", 250).await;
    println!(
        "{written} MB fitted; then {} {}",
        refusal.status,
        refusal.json()["message"]
    );
    assert!(
        refusal.status.is_server_error() || refusal.status == 507,
        "{refusal:?}"
    );
    assert_status(&refusal, refusal.status.as_u16(), &[]);
    // Reads still work, and no acknowledged write is lost.
    let list = user
        .once("GET", &format!("{CONFIGMAPS}?limit=500"), "")
        .await
        .unwrap();
    assert_eq!(list.json()["items"].as_array().unwrap().len(), written);
    let (status, text) = admin_get(&gateway.admin, "/livez?verbose").await;
    println!("livez of a full disk: {status} {text}");
    let (_, text) = admin_get(&gateway.admin, "/admin/v1/status").await;
    assert!(text.contains("the metastore's disk is too full"), "{text}");
    std::fs::remove_file(&filler).unwrap();
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "after"}});
    eventually("writes after the disk has room again", LIMIT, || async {
        let response = user
            .once("POST", CONFIGMAPS, object.to_string())
            .await
            .unwrap();
        (response.status == 201)
            .then_some(())
            .ok_or(format!("{response:?}"))
    })
    .await;
    gateway.kill();
    gateway.start();
    gateway.ready().await;
    let list = user
        .once("GET", &format!("{CONFIGMAPS}?limit=500"), "")
        .await
        .unwrap();
    assert_eq!(
        list.json()["items"].as_array().unwrap().len(),
        written + 1,
        "after a crash"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_quota_refuses_writes_and_lets_deletes_through() {
    let site = Site::create();
    let text = site
        .all_in_one()
        .replace("dataDir: data\n", "dataDir: data\n  quotaBytes: 8MiB\n");
    site.write("sluice.yaml", &text);
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    let user = site.superuser_client();
    let (written, refusal) = fill(&user, "full", 50).await;
    println!(
        "{written} MB fitted; then {} {}",
        refusal.status,
        refusal.json()["message"]
    );
    assert!(written >= 4, "{written}");
    assert_status(&refusal, 507, &["no space left", "compact", "quota"]);
    assert_eq!(
        user.once("GET", &format!("{CONFIGMAPS}/full-0"), "")
            .await
            .unwrap()
            .status,
        200
    );
    for n in 0..written {
        let response = user
            .once("DELETE", &format!("{CONFIGMAPS}/full-{n}"), "")
            .await
            .unwrap();
        assert_eq!(
            response.status,
            200,
            "{}",
            String::from_utf8_lossy(&response.body)
        );
    }
    // Deleted objects use space until they are compacted. The store does that by itself when it is
    // short of space.
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "after"}});
    eventually("writes after objects were deleted", LIMIT, || async {
        let response = user
            .once("POST", CONFIGMAPS, object.to_string())
            .await
            .unwrap();
        (response.status == 201)
            .then_some(())
            .ok_or(format!("{response:?}"))
    })
    .await;
}
