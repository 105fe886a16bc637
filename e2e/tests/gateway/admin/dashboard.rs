//! The dashboard's proxy, and the page in a real browser.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use sluice_e2e::browser;
use sluice_e2e::client::Client;
use sluice_e2e::dev::Dev;
use sluice_e2e::parts::Parts;
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::site::BIN_KEY;
use sluice_e2e::sluice::binary;
use sluice_e2e::stack::{Stack, StackOptions};

use super::{LIMIT, Rig, printed, run, sluice};

/// A request to the proxy whose page is at `page`. `path` is relative to the secret prefix, unless
/// it starts with a slash.
pub(super) async fn send(
    page: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Response<Incoming> {
    let page: http::Uri = page.parse().unwrap();
    let address = page.authority().unwrap().as_str();
    let prefix = page.path().strip_suffix("ui/").unwrap();
    let prefix = if path.starts_with('/') { "" } else { prefix };
    let method = if body.is_empty() { "GET" } else { "POST" };
    let mut request = Request::builder()
        .method(method)
        .uri(format!("{prefix}{path}"));
    if !headers.iter().any(|(name, _)| *name == "host") {
        request = request.header("host", address);
    }
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let stream = TokioIo::new(tokio::net::TcpStream::connect(address).await.unwrap());
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let request = request.body(Full::new(Bytes::from(body.to_owned())));
    sender.send_request(request.unwrap()).await.unwrap()
}

fn dashboard_of(greeting: &str) -> &str {
    let line = greeting
        .lines()
        .find_map(|it| it.strip_prefix("dashboard:"));
    line.unwrap().trim()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_development_server_has_sample_rules_and_a_protected_dashboard() {
    let home = tempfile::tempdir().unwrap();
    let mut dev = Dev::new(home.path());
    dev.dir = home.path().join(".sluice");
    let greeting = dev.start().await;
    let page = dashboard_of(&greeting);
    let response = send(page, "ui/", &[], "").await;
    assert_eq!(response.status(), 200);
    let policy = response.headers()["content-security-policy"]
        .to_str()
        .unwrap();
    assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"));

    // No flags, although the admin port is not the default.
    let command = |line| run(&mut sluice(home.path(), line)).unwrap();
    assert!(command("explain --user a GET /api/v1/pods").contains("samples/lists (observe)"));

    let wrong = "breaker list --kubeconfig .sluice/kubeconfig --context sluice";
    let error = run(&mut sluice(home.path(), wrong)).unwrap_err();
    assert!(error.contains("is not a Sluice admin listener"), "{error}");

    let trip = "admin/v1/breakers/trip";
    let body = json!({"scope": "client", "name": "a", "reason": "r"}).to_string();
    for (path, headers) in [
        (trip, &[("host", "rebound.test")][..]),
        (trip, &[("host", "127.0.0.1.rebound.test")]),
        (trip, &[("origin", "https://other.test")]),
        (trip, &[("sec-fetch-site", "same-site")]),
        ("/admin/v1/breakers/trip", &[]),
        (
            "/00000000000000000000000000000000/admin/v1/breakers/trip",
            &[],
        ),
    ] {
        let response = send(page, path, headers, &body).await;
        assert_eq!(response.status(), 403, "{path} {headers:?}");
    }
    // A browser that has the certificate itself.
    let admin = Client::new(dev.admin, &dev.pki("ca.crt"), Some(&dev.leaf("admin")));
    let request = admin.request("POST", "/admin/v1/breakers/trip");
    let request = request.header("sec-fetch-site", "cross-site");
    let request = request.body(Full::new(Bytes::from(body.clone()))).unwrap();
    let response = admin.http2().await.unwrap().exchange(request).await;
    assert_eq!(response.unwrap().status, 403);
    assert_eq!(command("breaker list"), "all breakers are closed\n");

    let own = [("host", "localhost:1"), ("origin", "http://localhost:1")];
    assert_eq!(send(page, trip, &own, &body).await.status(), 200);
    let list: Value = command("breaker list -o json").parse().unwrap();
    assert_eq!(list["items"][0]["by"], "sluice-admin");

    for (route, body) in [("bin/1", ""), ("drain", "{}")] {
        let response = send(page, &format!("admin/v1/{route}"), &[], body).await;
        assert_eq!(response.status(), 403, "{route}");
        let text = response.into_body().collect().await.unwrap().to_bytes();
        let text = String::from_utf8_lossy(&text);
        assert!(text.contains("only what the page uses"), "{text}");
    }

    let samples = dev.dir.join("rules/00-samples.yaml");
    std::fs::remove_file(&samples).unwrap();
    dev.end(rustix::process::Signal::KILL, LIMIT);
    let greeting = dev.start().await;
    assert!(!samples.exists());

    // The secret stays, and a wrong address gets words that do not contain it.
    let secret = page.split('/').nth(3).unwrap();
    let page = dashboard_of(&greeting);
    assert_eq!(page.split('/').nth(3), Some(secret));
    for path in ["/", "/ui/", &format!("/{}/ui/", &secret[1..])] {
        let response = send(page, path, &[("accept", "text/html,*/*")], "").await;
        let (head, body) = response.into_parts();
        let text = body.collect().await.unwrap().to_bytes();
        assert_eq!(head.status, 403);
        assert!(text.starts_with(b"this address is incomplete"), "{text:?}");
        assert!(!format!("{head:?} {text:?}").contains(secret));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_browser_gets_an_address_without_the_secret_that_works_once() {
    let home = tempfile::tempdir().unwrap();
    let mut dev = Dev::new(home.path());
    dev.start().await;
    let opener = home.path().join("xdg-open");
    std::fs::write(&opener, "#!/bin/sh\necho \"opened: $*\" >>terminal.log\n").unwrap();
    std::fs::set_permissions(&opener, std::fs::Permissions::from_mode(0o700)).unwrap();
    // A browser is opened only from a terminal, which `script` provides.
    let mut command = Command::new("script");
    let line = r#"PATH="$PWD" exec "$SLUICE" dashboard"#;
    command.args(["-qec", line, "/dev/null"]);
    command.current_dir(home.path()).env("DISPLAY", ":99");
    command.env("SHELL", "/bin/sh").env("SLUICE", binary());
    command.env("SLUICE_KUBECONFIG", dev.dir.join("kubeconfig"));
    let (input, _keyboard) = std::io::pipe().unwrap();
    let log = home.path().join("terminal.log");
    let log = std::fs::File::options().create(true).append(true).open(log);
    command.stdin(input).stdout(log.unwrap());
    let terminal = Process::start_with_stdio("terminal", home.path(), &mut command);

    let page = printed(&terminal, "Dashboard: ").await;
    let page = page.trim();
    let opened = printed(&terminal, "opened: ").await;
    let secret = page.split('/').nth(3).unwrap();
    assert!(!opened.contains(secret), "{opened}");
    let opened: http::Uri = opened.parse().unwrap();
    let ticket = opened.path();
    let rebound = [("host", "rebound.test")];
    assert_eq!(send(page, ticket, &rebound, "").await.status(), 403);
    let response = send(page, ticket, &[("sec-fetch-site", "none")], "").await;
    assert_eq!(response.status(), 303);
    assert_eq!(response.headers()["location"], page);
    assert_eq!(send(page, ticket, &[], "").await.status(), 403);
    assert_eq!(send(page, "ui/", &[], "").await.status(), 200);
}

async fn fight_over_an_object(rig: &Rig) {
    let writers = ["scaler-a", "scaler-b"].map(|name| rig.user(name));
    let secrets = "/api/v1/namespaces/default/secrets";
    let secret = json!({"metadata": {"name": "contested"}, "data": {"a": "A".repeat(19_000)}});
    let created = writers[0].once("POST", secrets, secret.to_string()).await;
    assert_eq!(created.unwrap().status, 201);
    for (turn, writer) in writers.iter().cycle().take(5).enumerate() {
        let patch = json!({"metadata": {"labels": {"turn": turn.to_string()}}});
        let patched = writer
            .once("PATCH", &format!("{secrets}/contested"), patch.to_string())
            .await;
        assert_eq!(patched.unwrap().status, 200);
    }
}

pub(super) async fn latch_a_guard(rig: &Rig) {
    let guards = "apiVersion: sluice.io/v1alpha1\nkind: Guards\nmetadata: { name: bulk }\n\
        spec: { cluster: prod, guards: [{ name: secrets, deletionLimit: { resources: [secrets], max: 1, per: 1h } }] }\n";
    rig.site.write("rules/bulk.yaml", guards);
    let user = rig.user("cleaner");
    let secrets = "/api/v1/namespaces/default/secrets";
    eventually("the guard to latch", LIMIT, || async {
        let secret = json!({"metadata": {"name": "s"}}).to_string();
        user.once("POST", secrets, secret).await.unwrap();
        let deleted = user
            .once("DELETE", &format!("{secrets}/s"), "")
            .await
            .unwrap();
        (deleted.status == 403)
            .then_some(())
            .ok_or(format!("{deleted:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium, Node.js and npm"]
async fn a_flood_is_found_tripped_and_ramped_in_a_browser() {
    let rig = Rig::start().await;
    latch_a_guard(&rig).await;
    fight_over_an_object(&rig).await;
    let proxy = rig.spawn("dashboard", "dashboard");
    let clients = [
        "system:serviceaccount:ops:agent",
        "system:kube-scheduler",
        "jane",
    ];
    let clients = clients.map(|name| {
        let leaf = rig.site.users.issue(name, &["team"], &[]);
        json!({"name": name, "cert": leaf.cert, "key": leaf.key})
    });
    // The same gateway, beside a replica that is gone.
    let admin = rig.site.ports[1];
    let gone = sluice_e2e::ports::free();
    let servers = format!("https://127.0.0.1:{admin},https://127.0.0.1:{gone}");
    let fleet = rig.spawn("replicas", &format!("dashboard --server {servers}"));
    let home = tempfile::tempdir().unwrap();
    let mut bare = Dev::new(home.path());
    let greeting = bare.start().await;
    let settings = json!({
        "page": printed(&proxy, "Dashboard: ").await,
        "fleetPage": printed(&fleet, "Dashboard: ").await,
        "barePage": dashboard_of(&greeting),
        "port": rig.site.ports[0],
        "ca": rig.site.own.ca,
        "clients": clients,
    });
    browser::run("dashboard.cjs", &settings, rig.site.dir.path());
}

/// The script starts the gateways itself, because it stops and restarts them.
fn run_with_own_gateways(script: &str) {
    let dir = tempfile::tempdir().unwrap();
    let ports = [(); 7].map(|()| sluice_e2e::ports::free());
    let settings = json!({"sluice": binary(), "dir": dir.path(), "ports": ports});
    browser::run(script, &settings, dir.path());
}

#[test]
#[ignore = "needs Chromium, Node.js and npm"]
fn every_screen_is_current_and_agrees_with_the_commands_in_a_browser() {
    run_with_own_gateways("screens.cjs");
}

#[test]
#[ignore = "needs Chromium, Node.js and npm"]
fn colleagues_share_trips_and_search_the_past_in_a_browser() {
    run_with_own_gateways("tickets.cjs");
}

/// The apiserver is above this limit from its start, so that a few writes use up the allowance.
const NARROW_RULES: &str = "\
apiVersion: sluice.io/v1alpha1
kind: OverloadPolicy
metadata: { name: default }
spec: { cluster: main, maxWait: 200ms, apiserverMemory: { mode: enforce, limit: 128Mi } }
---
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata: { name: platform-limits }
spec:
  cluster: main
  rules:
  - name: cluster-wide-secret-lists
    match: { verbs: [list], resources: [secrets], users: ['system:serviceaccount:*'] }
    rate: { perSecond: 0.002, burst: 1, key: [user] }
---
apiVersion: sluice.io/v1alpha1
kind: Guards
metadata: { name: platform-guards }
spec:
  cluster: main
  guards: [{ name: config-maps, deletionLimit: { resources: [configmaps], max: 1, per: 1h } }]
---
apiVersion: sluice.io/v1alpha1
kind: CachePolicy
metadata: { name: default }
spec: { cluster: main, resources: [configmaps] }
---
apiVersion: sluice.io/v1alpha1
kind: RecycleBin
metadata: { name: default }
spec: { cluster: main, secretsKeyFile: ../bin.key }
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium, Node.js and npm"]
async fn a_narrow_window_shows_every_figure_of_a_real_apiserver_in_a_browser() {
    let parts = Parts::require(&["kube-apiserver"]);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let options = StackOptions {
        apiservers: 1,
        rules: Some(NARROW_RULES),
        ..StackOptions::default()
    };
    let mut stack = Stack::new(&parts, dir, &options);
    let config = std::fs::read_to_string(dir.join("sluice.yaml")).unwrap();
    std::fs::write(dir.join("sluice.yaml"), config + "stateDir: state\n").unwrap();
    std::fs::write(dir.join("bin.key"), BIN_KEY).unwrap();
    stack.start().await;
    let name = "system:serviceaccount:argo-workflows:workflow-controller";
    let writer = stack.pki.authority.issue(name, &["team"], &[]);
    let binding = json!({
        "metadata": {"name": "team"},
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "Group", "name": "team"}],
    });
    let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    let created = stack
        .admin()
        .once("POST", bindings, binding.to_string())
        .await;
    assert_eq!(created.unwrap().status, 201);
    let line = format!(
        "dashboard --server https://{},https://127.0.0.1:{} --certificate-authority {} \
         --client-certificate operator.crt --client-key operator.key",
        stack.gateway.admin.address(),
        sluice_e2e::ports::free(),
        stack.front_ca.display(),
    );
    let proxy = Process::start("dashboard", dir, &mut sluice(dir, &line));
    let settings = json!({
        "page": browser::page_of(&proxy).await,
        "port": stack.front,
        "ca": stack.front_ca,
        "writer": {"name": name, "cert": writer.cert, "key": writer.key},
    });
    browser::run("narrow.cjs", &settings, dir);
}
