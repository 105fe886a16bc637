//! Causes each problem that `sluice status` reports, and then removes it.
//!
//! The apiservers are scripted, because the tests choose etcd's size and which requests fail.

use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};

use serde_json::{Value, json};
use sluice_e2e::client::Client;
use sluice_e2e::fake::{Fake, answer};
use sluice_e2e::ports;
use sluice_e2e::process::eventually;
use sluice_e2e::robust::replicas::channel;
use sluice_e2e::site::Site;
use sluice_e2e::sluice::Gateway;
use sluice_e2e::store::Store;
use sluice_metastore::etcd::client::etcdserverpb as pb;
use tokio::net::{TcpListener, TcpStream};

use super::{LIMIT, Rig, kubeconfig, run, sluice};

const PODS: &str = "/api/v1/namespaces/default/pods";

/// `sluice status` of the replicas with these admin ports.
struct Status {
    dir: PathBuf,
    ports: Vec<u16>,
}

impl Status {
    fn of(site: &Site) -> Status {
        site.write("kubeconfig", &kubeconfig(site.ports[1]).to_string());
        Status {
            dir: site.dir.path().to_owned(),
            ports: vec![site.ports[1]],
        }
    }

    async fn until(&self, code: i32, parts: &[&str]) -> String {
        let mut command = sluice(&self.dir, "status --kubeconfig kubeconfig");
        command.args(
            self.ports
                .iter()
                .map(|port| format!("--server=https://127.0.0.1:{port}")),
        );
        let text = eventually(&format!("exit code {code} with {parts:?}"), LIMIT, || {
            let output = command.output().unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            let has_all = parts.iter().all(|part| text.contains(part));
            let is_expected = output.status.code() == Some(code) && has_all;
            std::future::ready(if is_expected { Ok(text) } else { Err(text) })
        })
        .await;
        println!("{text}");
        text
    }

    async fn names(&self, parts: &[&str]) {
        assert!(self.until(1, parts).await.contains("fix: "));
    }

    async fn is_healthy(&self) {
        self.until(0, &[]).await;
    }
}

/// It stores 99 MiB, fails every PATCH, and confirms client CAs while `confirms_cas` is set.
async fn apiserver(site: &Site, port: u16, confirms_cas: &Arc<AtomicBool>) -> Fake {
    let leaf = site.own.issue("upstream", &[], &[]);
    let confirms_cas = Arc::clone(confirms_cas);
    Fake::start_with_probes(port, &leaf, move |request| {
        let is_probe = request.uri().path() == "/api" && confirms_cas.load(Ordering::Relaxed);
        std::future::ready(match (request.method().as_str(), request.uri().path()) {
            _ if is_probe => answer(400, "sluice-authentication-check"),
            ("PATCH", _) => answer(500, r#"{"kind":"Status","message":"bad patch"}"#),
            (_, "/metrics") => answer(200, "apiserver_storage_size_bytes{id=\"0\"} 103809024\n"),
            _ => answer(200, "{}"),
        })
    })
    .await
}

async fn start(site: &Site, more: &str) -> Gateway {
    // The client listener has its own certificate, so that the admin listener outlives its expiry.
    let _ = site.own.issue("serving", &[], &[]);
    let config = site.proxy_config().replacen(
        "sluice.crt, keyFile: sluice",
        "serving.crt, keyFile: serving",
        1,
    );
    site.write("sluice.yaml", &(config + more));
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    gateway
}

fn user(site: &Site, name: &str) -> Client {
    site.client(Some(&site.users.issue(name, &[], &[])))
}

#[tokio::test(flavor = "multi_thread")]
async fn each_problem_of_a_gateway_is_named_until_its_cause_is_gone() {
    let site = Site::create();
    let confirms_cas = Arc::new(AtomicBool::new(true));
    let upstream = apiserver(&site, 0, &confirms_cas).await;
    site.cluster("main", upstream.port, "own.crt", "  default: true\n");
    let _gateway = start(&site, "stateDir: state\n").await;
    let status = Status::of(&site);
    // The tests may run in a cgroup with a limit.
    let log = || std::fs::read_to_string(site.path("sluice.log")).unwrap();
    let has_note = status.until(0, &[]).await.contains("no memory limit");
    assert_ne!(has_note, log().contains("memory limit applies"));
    assert!(!log().contains("no memory limit"));

    let expired =
        |params: &mut rcgen::CertificateParams| params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let _ = site.own.issue_with("serving", &[], &["a.test"], expired);
    status
        .names(&[
            "! Access:",
            "serving.crt expired at 2020-01-01",
            "sluice init --renew",
        ])
        .await;
    let _ = site.own.issue("serving", &[], &["a.test"]);
    status.is_healthy().await;

    let policy = "apiVersion: sluice.io/v1alpha1\nkind: OverloadPolicy\nmetadata: { name: a }\n\
                  spec: { cluster: main, etcd: { quota: 100MiB } }\n";
    site.write("rules/overload.yaml", policy);
    status
        .names(&["! etcd:", "99% of the quota", "defragment"])
        .await;
    site.write("rules/overload.yaml", &policy.replace("100MiB", "2GiB"));
    status.until(0, &["99.00 MiB of 2.00 GiB"]).await;

    // This apiserver reports no memory, which is only a note.
    let keys = "2GiB }, apiserverMemory: { limit: 8GiB";
    site.write("rules/overload.yaml", &policy.replace("100MiB", keys));
    let unread = [
        "memory of main: an unknown part of 8.00 GiB at https://",
        "fix: only memory that can be read is followed: ",
    ];
    status.until(0, &unread).await;
    site.write("rules/overload.yaml", &policy.replace("100MiB", "2GiB"));

    site.write("rules/broken.yaml", "kind: Nothing\n");
    status.names(&["! Reload:", "broken.yaml"]).await;
    std::fs::remove_file(site.path("rules/broken.yaml")).unwrap();
    status.is_healthy().await;

    // The claims are {"exp":1}.
    let cluster = std::fs::read_to_string(site.path("rules/main.yaml")).unwrap();
    let certificate = "clientCertFile: ../operator.crt, clientKeyFile: ../operator.key";
    site.write("token", "e30.eyJleHAiOjF9.c2ln");
    site.write(
        "rules/main.yaml",
        &cluster.replace(certificate, "tokenFile: ../token"),
    );
    status
        .names(&["! Access:", "the token in", "expired at 1970"])
        .await;
    site.write("rules/main.yaml", &cluster);
    status.is_healthy().await;

    // An apiserver's own errors are only noted.
    let one = user(&site, "one");
    let other = user(&site, "other");
    assert_eq!(other.once("GET", PODS, "").await.unwrap().status, 200);
    let pod = format!("{PODS}/a");
    for _ in 0..10 {
        assert_eq!(one.once("PATCH", &pod, "{}").await.unwrap().status, 500);
    }
    status
        .until(
            0,
            &["  Errors:     10 x 500 for patch pods from /api/v1 of main: bad patch"],
        )
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn creates_that_time_out_for_several_clients_are_named_until_one_succeeds() {
    let site = Site::create();
    let code = Arc::new(AtomicU16::new(504));
    let current = Arc::clone(&code);
    let leaf = site.own.issue("upstream", &[], &[]);
    let upstream = Fake::start(0, &leaf, move |request| {
        std::future::ready(match request.uri().path() {
            PODS => answer(current.load(Ordering::Relaxed), r#"{"message":"late"}"#),
            _ => answer(200, "{}"),
        })
    })
    .await;
    site.cluster("main", upstream.port, "own.crt", "  default: true\n");
    let mut gateway = start(&site, "").await;
    let config = std::fs::read_to_string(site.path("sluice.yaml")).unwrap();
    let config = config.replace("admin:\n", "admin:\n  readOnlyUsers: [reader]\n");
    site.write("sluice.yaml", &config);
    gateway.kill();
    gateway.start();
    gateway.ready().await;
    let status = Status::of(&site);
    let one = user(&site, "one");
    let other = user(&site, "other");
    for _ in 0..5 {
        assert_eq!(one.once("POST", PODS, "{}").await.unwrap().status, 504);
    }
    let note = "  Errors:     create pods in main times out: 5 failures in a row, for one\n";
    status.until(0, &[note]).await;
    assert_eq!(other.once("POST", PODS, "{}").await.unwrap().status, 504);
    let problem =
        "! Errors:     create pods in main times out: 6 failures in a row, for one, other";
    status.names(&[problem]).await;
    let mut wait = sluice(&status.dir, "status --kubeconfig kubeconfig --wait=2s");
    assert_eq!(wait.output().unwrap().status.code(), Some(1));
    let reader = site.own.issue("reader", &[], &[]);
    let reader = Client::new(site.ports[1], &site.own.ca, Some(&reader));
    let seen = reader.once("GET", "/admin/v1/status", "").await;
    let errors = &seen.unwrap().json()["sections"][6];
    assert_eq!(errors["lines"][0]["needsAttention"], true, "{errors}");
    assert!(!errors.to_string().contains("late"), "{errors}");
    code.store(201, Ordering::Relaxed);
    assert_eq!(one.once("POST", PODS, "{}").await.unwrap().status, 201);
    let past = "6 x 504 for create pods from /api/v1 of main: late";
    status.until(0, &[past]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_goes_past_errors_that_have_passed() {
    let site = Site::create();
    let upstream = apiserver(&site, 0, &Arc::default()).await;
    let port = upstream.port;
    site.cluster("main", port, "own.crt", "  default: true\n");
    let _gateway = start(&site, "").await;
    let status = Status::of(&site);
    upstream.stop().await;
    let jane = user(&site, "jane");
    let lists = (0..10).map(|_| jane.once("GET", PODS, ""));
    for response in futures_util::future::join_all(lists).await {
        assert!(response.unwrap().status.is_server_error());
    }
    let _upstream = apiserver(&site, port, &Arc::default()).await;
    status.names(&["! Errors:", "  Apiservers: 1 of 1"]).await;
    let mut wait = sluice(&status.dir, "status --kubeconfig kubeconfig --wait");
    let waited = tokio::task::block_in_place(|| run(&mut wait)).unwrap();
    assert!(waited.contains(" x 50"), "{waited}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_line_names_the_features_that_only_observe() {
    let site = Site::create();
    let upstream = apiserver(&site, 0, &Arc::default()).await;
    site.cluster("main", upstream.port, "own.crt", "  default: true\n");
    let _gateway = start(&site, "").await;
    let status = Status::of(&site);
    status.until(0, &["  Observing:  nothing\n"]).await;
    let rules = "apiVersion: sluice.io/v1alpha1\nkind: OverloadPolicy\nmetadata: { name: a }\n\
        spec: { cluster: main, mode: observe }\n---\n\
        apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: { name: a }\n\
        spec: { cluster: main, rules: [{ name: a, mode: observe, rate: { perSecond: 50 } }, \
        { name: b, rate: { perSecond: 100 } }] }\n";
    site.write("rules/trial.yaml", rules);
    let line = "  Observing:  overload protection, rate rules (1 of 2)\n";
    status.until(0, &[line]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_is_advised_and_waited_for_only_if_it_would_work() {
    let site = Site::create();
    let upstream = apiserver(&site, 0, &Arc::default()).await;
    site.cluster("main", upstream.port, "own.crt", "  default: true\n");
    let mut gateway = start(&site, "").await;
    let status = Status::of(&site);
    let wait = |option: &str| {
        sluice(
            &status.dir,
            &format!("status --kubeconfig kubeconfig {option}"),
        )
    };
    let config = std::fs::read_to_string(site.path("sluice.yaml")).unwrap();
    for (broken, cause) in [
        (format!("{config}drainTimeot: 1s\n"), "drainTimeot"),
        (config.replace("serving.key", "sluice.key"), "listener: "),
        (format!("{config}stateDir: own.crt/a\n"), "stateDir: "),
    ] {
        site.write("sluice.yaml", &broken);
        status
            .names(&["a restart would fail", cause, "do not restart"])
            .await;
    }
    assert_eq!(wait("--wait=1s").output().unwrap().status.code(), Some(1));
    site.write("sluice.yaml", &format!("{config}# changed\n"));
    status.names(&["restart to apply it"]).await;
    assert!(
        run(&mut wait("--wait"))
            .unwrap()
            .contains("still needs a restart")
    );

    gateway.kill();
    let mut waiting = wait("--wait").spawn().unwrap();
    assert_eq!(wait("--wait=1s").output().unwrap().status.code(), Some(1));
    gateway.start();
    assert!(waiting.wait().unwrap().success());
    status
        .until(0, &[concat!("ready, version ", env!("CARGO_PKG_VERSION"))])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn listed_apiservers_that_have_all_been_replaced_are_named() {
    let site = Site::create();
    let new = apiserver(&site, 0, &Arc::default()).await;
    let slice = json!({
        "metadata": {"name": "kubernetes", "resourceVersion": "1"}, "addressType": "IPv4",
        "ports": [{"name": "https", "port": new.port}], "endpoints": [{"addresses": ["127.0.0.1"]}],
    });
    let list = json!({"kind": "EndpointSliceList", "metadata": {"resourceVersion": "1"}, "items": [slice]});
    let old = Fake::start(0, &site.own.issue("old", &[], &[]), move |request| {
        let is_slice = request.uri().path().ends_with("/endpointslices");
        std::future::ready(answer(
            200,
            if is_slice {
                list.to_string()
            } else {
                "{}".to_owned()
            },
        ))
    })
    .await;
    let settings = "  default: true\n  discovery: { kubernetes: {} }\n";
    site.cluster("main", old.port, "own.crt", settings);
    let _gateway = start(&site, "").await;
    let status = Status::of(&site);
    // A listed address that the slice lacks, such as a DNS name, is fine while it responds.
    status.until(0, &["Apiservers: 2 of 2 ready"]).await;
    old.stop().await;
    let fix = format!("list https://127.0.0.1:{} in its spec.endpoints", new.port);
    status
        .names(&["a restart would find no apiserver", &fix])
        .await;
    site.cluster("main", new.port, "own.crt", settings);
    status.is_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_strict_readiness_needs_a_ready_apiserver() {
    let site = Site::create();
    let has_etcd = Arc::new(AtomicBool::new(true));
    let is_ready = Arc::clone(&has_etcd);
    let upstream = Fake::start(0, &site.own.issue("upstream", &[], &[]), move |request| {
        std::future::ready(match request.uri().path() {
            "/healthz" if !is_ready.load(Ordering::Relaxed) => {
                answer(500, "[-]etcd failed: reason withheld\n")
            }
            _ => answer(200, "{}"),
        })
    })
    .await;
    site.cluster("main", upstream.port, "own.crt", "  default: true\n");
    // The fake's own /readyz always passes.
    let cluster = std::fs::read_to_string(site.path("rules/main.yaml")).unwrap();
    site.write(
        "rules/main.yaml",
        &cluster.replace("health: {", "health: { path: /healthz,"),
    );
    let gateway = start(&site, "").await;
    let anonymous = Client::new(site.ports[1], &site.own.ca, None);
    for expected in [200, 500, 200] {
        has_etcd.store(expected == 200, Ordering::Relaxed);
        eventually("strict readiness to follow", LIMIT, || async {
            let seen = anonymous.once("GET", "/readyz?strict", "").await.unwrap();
            (seen.status == expected)
                .then_some(())
                .ok_or(format!("{seen:?}"))
        })
        .await;
        let plain = gateway.admin.once("GET", "/readyz", "").await.unwrap();
        assert_eq!(plain.status, 200, "{plain:?}");
    }
}

/// Returns a port that relays each new connection to the port in `target`, or closes it if that is 0.
async fn relay(target: Arc<AtomicU16>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own_port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let port = target.load(Ordering::Relaxed);
            if port != 0 {
                tokio::spawn(async move {
                    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
                    tokio::io::copy_bidirectional(&mut client, &mut server).await
                });
            }
        }
    });
    own_port
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_kms_and_an_apiserver_without_new_connections_are_named() {
    let site = Site::create();
    let health = Arc::new(AtomicU16::new(200));
    let code = Arc::clone(&health);
    let working = Fake::start(0, &site.own.issue("upstream", &[], &[]), move |request| {
        let mut response = match request.uri().path() {
            "/healthz" => answer(code.load(Ordering::Relaxed), ""),
            _ => answer(403, "{}"),
        };
        // Only a kube-apiserver is checked, and it always sends this.
        response
            .headers_mut()
            .insert("audit-id", "1".parse().unwrap());
        std::future::ready(response)
    })
    .await;
    let old = site.own.issue_with("old", &[], &[], |params| {
        params.not_before = rcgen::date_time_ymd(2019, 1, 1);
        params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    });
    let expired = Fake::start(0, &old, |_| std::future::ready(answer(200, "{}"))).await;
    let target = Arc::new(AtomicU16::new(working.port));
    let port = relay(Arc::clone(&target)).await;
    site.cluster("main", port, "own.crt", "  default: true\n");
    let cluster = std::fs::read_to_string(site.path("rules/main.yaml")).unwrap();
    let cluster = cluster.replace("health: {", "health: { path: /healthz, timeout: 30s,");
    site.write("rules/main.yaml", &cluster);
    let _gateway = start(&site, "").await;
    let status = Status::of(&site);
    status.is_healthy().await;

    let named = "it passes its health check, but new connections fail";
    for (port, exit, parts) in [
        (0, 1, &[named, "tls handshake failed"][..]),
        (expired.port, 1, &[named, "certificate expired"]),
        (working.port, 0, &["Apiservers: 1 of 1 ready"]),
    ] {
        // The change of health also makes the gateway repeat its checks at once.
        health.store(500, Ordering::Relaxed);
        let text = status.until(1, &["returned 500", "etcd or KMS"]).await;
        assert!(!text.contains("start the apiserver"), "{text}");
        target.store(port, Ordering::Relaxed);
        health.store(200, Ordering::Relaxed);
        status.until(exit, parts).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_health_check_that_hangs_is_not_taken_for_a_stopped_apiserver() {
    let site = Site::create();
    let leaf = site.own.issue("upstream", &[], &[]);
    let upstream = Fake::start(0, &leaf, |_| std::future::pending()).await;
    site.cluster("main", upstream.port, "own.crt", "  default: true\n");
    let cluster = std::fs::read_to_string(site.path("rules/main.yaml")).unwrap();
    let cluster = cluster.replace("health: {", "health: { path: /healthz, timeout: 100ms,");
    site.write("rules/main.yaml", &cluster);
    site.write("sluice.yaml", &site.proxy_config());
    let mut gateway = site.gateway();
    gateway.start();
    let parts = ["no response within 100ms", "whether etcd or KMS hangs"];
    Status::of(&site).names(&parts).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn separate_metastores_and_a_dead_engine_are_named() {
    let mut site = Site::create();
    let upstream = apiserver(&site, 0, &Arc::default()).await;
    site.cluster("main", upstream.port, "own.crt", "  default: true\n");
    let mut engine = Store::new(site.dir.path(), None);
    engine.start(&[]).await;
    let store = |name: &str, more: &str| {
        let port = ports::free();
        format!(
            "metastore:\n  dataDir: data-{name}\n  etcd: {{ address: \"127.0.0.1:{port}\", insecureLoopback: true }}\n{more}"
        )
    };
    let replicated = format!(
        "  engine: {{ type: etcd, endpoints: [{:?}] }}\n  replica: {{ initialClusterState: new }}\n",
        engine.url()
    );
    let (_a, a) = replica(&mut site, "a", &store("a", "")).await;
    let (mut gateway_b, b) = replica(&mut site, "b", &store("b", &replicated)).await;
    let mut status = Status::of(&site);
    status.is_healthy().await;
    status.ports = vec![a, b];
    status.names(&["different stores: metastore is"]).await;

    status.ports = vec![b];
    engine.process.take().unwrap().kill();
    status
        .names(&["! etcd:", "the metastore cannot use its engine"])
        .await;
    gateway_b.kill();
    gateway_b.start();
    status
        .names(&["! etcd:", "waiting for its engine, before loading"])
        .await;
    engine.start(&[]).await;
    status.is_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_gives_every_node_503_says_why() {
    let site = Site::create();
    let confirms_cas = Arc::new(AtomicBool::new(false));
    let upstream = apiserver(&site, 0, &confirms_cas).await;
    site.cluster("main", upstream.port, "own.crt", "  default: true\n");
    let _ = site.users.issue("probe", &[], &[]);
    let cluster = std::fs::read_to_string(site.path("rules/main.yaml")).unwrap();
    let probes = "users.crt, clientCAProbes: [{ certFile: ../probe.crt, keyFile: ../probe.key }]";
    site.write("rules/main.yaml", &cluster.replace("users.crt", probes));
    let _gateway = start(&site, "").await;
    let status = Status::of(&site);
    let node = user(&site, "system:node:a");
    assert_eq!(node.once("GET", PODS, "").await.unwrap().status, 503);
    let expected = [
        "! Access:",
        "no apiserver responds to the probe of the client CA",
        "nodes and other clients with its certificates get 503",
        "1 x 503 from main: the client certificate could not be verified",
    ];
    status.names(&expected).await;
    confirms_cas.store(true, Ordering::Relaxed);
    status.is_healthy().await;
    assert_eq!(node.once("GET", PODS, "").await.unwrap().status, 200);
}

/// Starts replica `name` on new ports.
async fn replica(site: &mut Site, name: &str, more: &str) -> (Gateway, u16) {
    site.ports = [ports::free(), ports::free(), 0];
    let config = format!("{name}.yaml");
    site.write(&config, &(site.proxy_config() + more));
    std::fs::create_dir_all(site.path(name)).unwrap();
    let admin = Client::new(site.ports[1], &site.own.ca, Some(&site.operator));
    let mut gateway = Gateway::new(&site.path(name), &site.path(&config), admin);
    gateway.start();
    gateway.ready().await;
    (gateway, site.ports[1])
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_that_do_not_act_as_one_are_told_apart() {
    let mut site = Site::create();
    let upstream = apiserver(&site, 0, &Arc::default()).await;
    site.cluster("main", upstream.port, "own.crt", "  default: true\n");
    let mut store = Store::new(site.dir.path(), None);
    store.start(&[]).await;
    let shared = format!(
        "globalLimits: {{ endpoints: [{:?}], replicas: 2 }}\n",
        store.url()
    );
    let (_a, a) = replica(&mut site, "a", &shared).await;
    // Another address of the same store is no difference.
    let (_b, b) = replica(&mut site, "b", &shared.replace("127.0.0.1", "localhost")).await;
    let mut status = Status::of(&site);
    status.ports = vec![a, b];
    status.until(0, &["2 of 2 ready"]).await;

    let breaker = |line: &str| {
        let line = format!("breaker {line} --kubeconfig kubeconfig --server=https://127.0.0.1:{a}");
        run(&mut sluice(site.dir.path(), &line)).unwrap()
    };
    breaker("trip client bob --reason flood");
    status
        .names(&[&format!(
            "client bob admits 0% plus Lease renewals: flood (on 1 of 2: 127.0.0.1:{a})"
        )])
        .await;
    breaker("reset client bob");

    store.process.take().unwrap().kill();
    status
        .names(&["! Replicas:", "the shared store", "is unavailable"])
        .await;
    store.start(&[]).await;
    status.is_healthy().await;

    let copied = shared.replace("replicas", "key: other, replicas") + "singleGateway: true\n";
    let (_c, c) = replica(&mut site, "c", &copied).await;
    status.ports = vec![a, c];
    let single = format!("singleGateway is set on 127.0.0.1:{c},");
    status
        .names(&[&single, "different stores: globalLimits is", "key other"])
        .await;
    status.ports = vec![c];
    status.is_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_is_cut_off_is_named() {
    let mut site = Site::create();
    let confirms_cas = Arc::default();
    let upstreams = [
        apiserver(&site, 0, &confirms_cas).await,
        apiserver(&site, 0, &confirms_cas).await,
    ];
    site.cluster("main", upstreams[0].port, "own.crt", "  default: true\n");
    let (_a, a) = replica(&mut site, "a", "").await;
    // The second replica reaches the cluster by another port, which can then be closed.
    let cluster = std::fs::read_to_string(site.path("rules/main.yaml")).unwrap();
    let [first, second] = upstreams
        .each_ref()
        .map(|upstream| format!(":{}\"", upstream.port));
    let mut other = Site::create();
    for file in ["own.crt", "sluice.crt", "sluice.key"] {
        std::fs::copy(site.path(file), other.path(file)).unwrap();
    }
    other.write("rules/main.yaml", &cluster.replace(&first, &second));
    other.operator = site.operator.clone();
    let (_b, b) = replica(&mut other, "b", "").await;
    let mut status = Status::of(&site);
    status.ports = vec![a, b];
    assert!(!status.until(1, &["2 of 2 ready"]).await.contains("cut off"));
    let [_first, second] = upstreams;
    second.stop().await;
    status
        .names(&["1 of 2 ready", &format!("127.0.0.1:{b} is cut off")])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_filling_metastore_failing_snapshots_and_few_descriptors_are_named() {
    let site = Site::create();
    let settings = "dataDir: data\n  quotaBytes: 16MiB\n  snapshots: { dir: snapshots, interval: 1s, keep: 1 }";
    site.write(
        "sluice.yaml",
        &site.all_in_one().replace("dataDir: data", settings),
    );
    let mut gateway = site.gateway();
    gateway.start_after("ulimit -n 256");
    gateway.ready().await;
    let status = Status::of(&site);
    let client = site.superuser_client();
    status.is_healthy().await;

    eventually("a file in place of the directory", LIMIT, || async {
        let _ = std::fs::remove_dir_all(site.path("snapshots"));
        std::fs::write(site.path("snapshots"), "").map_err(|error| error.to_string())
    })
    .await;
    status
        .names(&["! etcd:", "the last snapshot was not saved: "])
        .await;
    std::fs::remove_file(site.path("snapshots")).unwrap();
    status.is_healthy().await;

    let etcd = channel(&format!("http://127.0.0.1:{}", site.ports[2]));
    let mut etcd = pb::maintenance_client::MaintenanceClient::new(etcd);
    std::fs::create_dir(site.path("data/checkpoint.tmp")).unwrap();
    etcd.defragment(pb::DefragmentRequest {}).await.unwrap_err();
    status
        .names(&["! etcd:", "last checkpoint failed", "Is a directory"])
        .await;
    assert!(
        gateway
            .metric("sluice_store_checkpoints_failed_total")
            .await
            > 0.0
    );
    std::fs::remove_dir(site.path("data/checkpoint.tmp")).unwrap();
    etcd.defragment(pb::DefragmentRequest {}).await.unwrap();
    status.is_healthy().await;

    let connect = |port| std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
    let connections: Vec<_> = (0..160).map(|n| connect(site.ports[n % 2 * 2])).collect();
    status.names(&["! Host:", "of 256 file descriptors"]).await;
    drop(connections);
    status.is_healthy().await;

    for n in 0..11 {
        let map =
            json!({"metadata": {"name": format!("m{n}")}, "data": {"a": "x".repeat(1_000_000)}});
        let created = client.once(
            "POST",
            "/api/v1/namespaces/default/configmaps",
            map.to_string(),
        );
        assert_eq!(created.await.unwrap().status, 201);
    }
    status.names(&["over 60% of its quota"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn short_memory_is_named() {
    let site = Site::create();
    let upstream = apiserver(&site, 0, &Arc::default()).await;
    site.cluster("main", upstream.port, "own.crt", "  default: true\n");
    let _gateway = start(&site, "memoryLimit: 8MiB\n").await;
    Status::of(&site)
        .names(&["! Host:", "memory is near its limit"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_latch_and_a_lost_deletion_are_named_also_to_the_read_only_role() {
    let mut rig = Rig::start().await;
    let status = Status::of(&rig.site);
    status.is_healthy().await;
    super::dashboard::latch_a_guard(&rig).await;
    status
        .names(&["! Deletions:", "sluice guard reset prod bulk/secrets"])
        .await;
    let waited = run(&mut rig.command("status --wait")).unwrap();
    assert!(waited.contains("has reached its limit"), "{waited}");
    run(&mut rig.command("guard reset prod bulk/secrets")).unwrap();
    status.is_healthy().await;

    let config = std::fs::read_to_string(rig.site.path("sluice.yaml")).unwrap();
    rig.site.write(
        "sluice.yaml",
        &config.replace("admin:\n", "admin:\n  readOnlyUsers: [reader]\n"),
    );
    let bin = "apiVersion: sluice.io/v1alpha1\nkind: RecycleBin\nmetadata: { name: a }\nspec: { cluster: prod, secretsKeyFile: ../bin.key }\n";
    rig.site.write("bin.key", sluice_e2e::site::BIN_KEY);
    rig.site.write("rules/bulk.yaml", bin);
    rig.gateway.kill();
    rig.gateway.start();
    rig.gateway.ready().await;
    status.is_healthy().await;
    let _ = std::fs::remove_dir_all(rig.site.path("state/bin"));
    rig.site
        .write("state/bin", "a file where the directory belongs");
    let jane = rig.user("jane");
    let maps = "/api/v1/namespaces/default/configmaps";
    jane.once("POST", maps, r#"{"metadata": {"name": "a"}}"#)
        .await
        .unwrap();
    jane.once("DELETE", &format!("{maps}/a"), "").await.unwrap();
    status
        .names(&["did not save a deletion: stateDir cannot be written"])
        .await;

    let reader = rig.site.own.issue("reader", &[], &[]);
    let reader = Client::new(rig.site.ports[1], &rig.site.own.ca, Some(&reader));
    let seen = reader
        .once("GET", "/admin/v1/status", "")
        .await
        .unwrap()
        .json();
    let sections = seen["sections"].as_array().unwrap();
    let failing = sections
        .iter()
        .filter(|section| section["lines"][0]["needsAttention"] == true);
    assert_eq!(
        Vec::from_iter(failing.map(|section| &section["name"])),
        ["Deletions"]
    );
    let text = seen.to_string();
    assert!(text.contains("see the gateway's log"), "{text}");
    // A gateway says of itself what the command says of it.
    let own = rig
        .gateway
        .admin
        .once("GET", "/admin/v1/status", "")
        .await
        .unwrap()
        .json();
    let printed = rig.command("status -o json").output().unwrap().stdout;
    let printed: Value = serde_json::from_slice(&printed).unwrap();
    assert_eq!(own["sections"][9], printed["sections"][9]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_route_that_is_off_and_a_note_of_one_replica_need_no_attention() {
    let site = Site::create();
    let other = Fake::start(0, &site.own.issue("other", &[], &[]), |request| {
        let mut response = match request.uri().path().trim_start_matches("/admin/v1/") {
            "problems" => answer(
                200,
                r#"{"items":[{"section":"Replicas","text":"its own note","needsAttention":false}]}"#,
            ),
            "traffic" => answer(
                404,
                r#"{"kind":"Status","reason":"NotFound","message":"no such path"}"#,
            ),
            _ => answer(200, r#"{"items": []}"#),
        };
        response
            .headers_mut()
            .insert("x-sluice-origin", "admin".parse().unwrap());
        std::future::ready(response)
    })
    .await;
    let mut status = Status::of(&site);
    status.ports = vec![other.port];
    status.until(0, &["1 of 1 ready", "its own note"]).await;

    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    status.ports.push(site.ports[1]);
    status
        .until(0, &["2 of 2 ready", "its own note", "(on 1 of 2: "])
        .await;
}

/// Unmounts a tmpfs.
struct Mount(PathBuf);

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to mount; `make test-e2e` runs it as root"]
async fn a_full_disk_is_named_tears_no_audit_line_and_is_logged_once() {
    let site = Site::create();
    let state = Mount(site.path("state"));
    std::fs::create_dir(&state.0).unwrap();
    run(Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=1m", "tmpfs"])
        .arg(&state.0))
    .unwrap();
    let upstream = apiserver(&site, 0, &Arc::default()).await;
    site.cluster("main", upstream.port, "own.crt", "  default: true\n");
    let mut gateway = start(&site, "stateDir: state\naudit: { path: state/audit.log }\n").await;
    let status = Status::of(&site);
    let jane = user(&site, "jane");
    let audited = || std::fs::read_to_string(site.path("state/audit.log")).unwrap();
    jane.once("GET", PODS, "").await.unwrap();
    eventually("the first line", LIMIT, || async {
        audited().find('\n').map(drop).ok_or(String::new())
    })
    .await;
    status.is_healthy().await;

    assert!(std::fs::write(site.path("state/filler"), vec![1; 2 << 20]).is_err());
    // Each of these lines needs a new block, and each is written alone.
    for lost in 1..=5 {
        jane.once("GET", &format!("{PODS}?x={}", "y".repeat(5_000)), "")
            .await
            .unwrap();
        eventually("a lost event", LIMIT, || async {
            let dropped = gateway.metric("sluice_audit_events_dropped_total").await;
            (dropped >= f64::from(lost))
                .then_some(())
                .ok_or(dropped.to_string())
        })
        .await;
    }
    status
        .names(&[
            "! Host:",
            "is on a full disk",
            "audit.log cannot be written: No space left",
        ])
        .await;

    std::fs::remove_file(site.path("state/filler")).unwrap();
    jane.once("GET", PODS, "").await.unwrap();
    status.names(&["! Host:", "audit events were lost: "]).await;
    let events: Vec<Value> = audited()
        .lines()
        .map(|line| line.parse().unwrap())
        .collect();
    assert_eq!(events.len(), 2);
    let log = std::fs::read_to_string(&gateway.process().unwrap().log).unwrap();
    assert_eq!(log.matches("audit events").count(), 1, "{log}");
}
