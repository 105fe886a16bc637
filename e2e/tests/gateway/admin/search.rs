//! "Why did I get 429?", asked of three replicas afterwards.
//!
//! The apiserver is scripted, because the test chooses etcd's size and which lists hang.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::select_all;
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use sluice_e2e::client::Client;
use sluice_e2e::fake::{Fake, answer};
use sluice_e2e::ports;
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::site::Site;
use sluice_e2e::sluice::Gateway;

use super::dashboard::send;
use super::{LIMIT, kubeconfig, printed, sluice};

const NAMESPACE: &str = "/api/v1/namespaces/shop";
const OBJECT_BYTES: usize = 200_000;

const RULES: &str = "\
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata: { name: limits }
spec:
  cluster: main
  rules:
  - name: pods
    match: { resources: [pods] }
    rate: { perSecond: 0.002, burst: 2, key: [namespace] }
---
apiVersion: sluice.io/v1alpha1
kind: Guards
metadata: { name: bulk }
spec:
  cluster: main
  guards: [{ name: secrets, deletionLimit: { resources: [secrets], max: 1, per: 1h } }]
---
apiVersion: sluice.io/v1alpha1
kind: OverloadPolicy
metadata: { name: default }
spec: { cluster: main, maxWait: 200ms, etcd: { quota: 48MiB } }
";

/// It allows everything, never responds to a list of services, and grows with each patch.
async fn apiserver(site: &Site) -> Fake {
    let size = Arc::new(AtomicUsize::new(20 << 20));
    let leaf = site.own.issue("upstream", &[], &[]);
    Fake::start_with_probes(0, &leaf, move |request| {
        let size = Arc::clone(&size);
        async move {
            let name = request.uri().path().rsplit('/').next().unwrap();
            let body = match name {
                "services" if request.uri().path().starts_with(NAMESPACE) => {
                    std::future::pending().await
                }
                "metrics" => {
                    let size = size.load(Ordering::Relaxed);
                    return answer(
                        200,
                        format!("apiserver_storage_size_bytes{{id=\"0\"}} {size}\n"),
                    );
                }
                "version" => json!({"gitVersion": "v1.35.2"}),
                _ if name.ends_with("reviews") => json!({"status": {
                    "allowed": true, "userInfo": {"username": "operator"},
                    "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}],
                }}),
                _ if request.method() == "PATCH" => {
                    let version = size.fetch_add(OBJECT_BYTES, Ordering::Relaxed).to_string();
                    let data = "x".repeat(OBJECT_BYTES);
                    json!({"metadata": {"name": name, "resourceVersion": version}, "z": data})
                }
                _ => json!({"metadata": {"name": name, "uid": name, "resourceVersion": "1"}}),
            };
            answer(200, body.to_string())
        }
    })
    .await
}

/// A replica of 0.2.0, as far as the tap can tell.
async fn earlier_release(site: &Site) -> Fake {
    let leaf = site.own.issue("earlier", &[], &[]);
    Fake::start(0, &leaf, |request| {
        let parameters = json!({"get": {"parameters": [{"name": "code"}]}});
        let document = json!({"paths": {"/admin/v1/tap": parameters}});
        std::future::ready(match request.uri().path() {
            "/admin/v1/openapi.json" => answer(200, document.to_string()),
            _ => answer(400, r#"{"reason":"BadRequest","message":"unknown"}"#),
        })
    })
    .await
}

struct Replicas {
    gateways: Vec<Gateway>,
    fronts: Vec<u16>,
    /// The admin addresses.
    names: Vec<String>,
    site: Site,
}

impl Replicas {
    async fn add(&mut self, name: &str, audit_path: &str) {
        let site = &mut self.site;
        site.ports = [ports::free(), ports::free(), 0];
        let config = format!("{name}.yaml");
        let own = format!(
            "stateDir: {name}\nsharedGuardState: false\naudit: {{ path: '{audit_path}' }}\n"
        );
        site.write(&config, &(site.proxy_config() + &own));
        std::fs::create_dir(site.path(name)).unwrap();
        let admin = Client::new(site.ports[1], &site.own.ca, Some(&site.operator));
        let mut gateway = Gateway::new(&site.path(name), &site.path(&config), admin);
        gateway.start();
        gateway.ready().await;
        self.gateways.push(gateway);
        self.fronts.push(site.ports[0]);
        self.names.push(format!("127.0.0.1:{}", site.ports[1]));
    }

    fn command(&self, line: &str) -> std::process::Command {
        let servers = self.names.join(",https://");
        let line = format!("{line} --kubeconfig kubeconfig --server https://{servers}");
        sluice(self.site.dir.path(), &line)
    }

    /// The exit code, standard output and standard error.
    fn output(&self, line: &str) -> (i32, String, String) {
        let output = self.command(line).output().unwrap();
        let [out, error] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
        println!("$ sluice {line}\n{out}{error}");
        (output.status.code().unwrap(), out, error)
    }

    async fn send(&self, replica: usize, user: &str, method: &str, path: &str) -> u16 {
        let leaf = self.site.users.issue(user, &[], &[]);
        let client = Client::new(self.fronts[replica], &self.site.own.ca, Some(&leaf));
        let body = if method == "PATCH" { "{}" } else { "" };
        let response = client
            .once(method, &format!("{NAMESPACE}/{path}"), body)
            .await;
        response.unwrap().status.into()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_command_says_why_requests_were_rejected() {
    let site = Site::create();
    let upstream = apiserver(&site).await;
    site.cluster("main", upstream.port, "own.crt", "  default: true\n");
    site.write("rules/limits.yaml", RULES);
    site.write("kubeconfig", &kubeconfig(1).to_string());
    let mut replicas = Replicas {
        gateways: Vec::new(),
        fronts: Vec::new(),
        names: Vec::new(),
        site,
    };
    for name in ["a", "b", "c"] {
        replicas.add(name, &format!("{name}/audit.log")).await;
    }
    jane_is_rejected_in_five_ways(&replicas).await;
    let bucket = the_search_names_each_cause(&replicas);
    the_bucket_shows_who_used_it_up(&replicas, &bucket);
    the_dashboard_merges_a_search(&replicas).await;
    what_was_not_searched_is_named(&mut replicas).await;
}

async fn jane_is_rejected_in_five_ways(it: &Replicas) {
    for (user, expected) in [("ci", 200), ("ci", 200), ("jane", 429)] {
        assert_eq!(it.send(0, user, "GET", "pods/web").await, expected);
    }

    let trip = it.output("breaker trip client jane --resource endpoints --reason ask-ops");
    assert_eq!(trip.0, 0);
    assert_eq!(it.send(1, "jane", "GET", "endpoints/web").await, 429);

    assert_eq!(it.send(2, "jane", "DELETE", "secrets/a").await, 200);
    assert_eq!(it.send(2, "jane", "DELETE", "secrets/b").await, 403);

    // Lists of unknown size start two at a time, and these never end.
    let lists = [(); 3].map(|()| Box::pin(it.send(0, "jane", "GET", "services")));
    assert_eq!(select_all(lists).await.0, 429);

    eventually("the size of etcd", LIMIT, || async {
        let response = it.gateways[1]
            .admin
            .once("GET", "/admin/v1/overload", "")
            .await;
        let status = response.unwrap().json();
        let size = status["items"][0]["etcd"]["sizeBytes"].as_u64();
        size.ok_or(status.to_string())
    })
    .await;
    let flood = async { while it.send(1, "jane", "PATCH", "configmaps/state").await == 200 {} };
    tokio::time::timeout(LIMIT, flood).await.unwrap();
}

/// Returns the bucket that rejected the first request.
fn the_search_names_each_cause(it: &Replicas) -> String {
    let (code, table, notes) = it.output("tap --since 10m --user jane --rejected");
    assert_eq!(code, 0);
    let expected = [
        (
            0,
            "rejected-by=limit  rule=limits/pods  bucket=",
            "rule limits/pods admits",
        ),
        (
            1,
            "rejected-by=breaker  rule=breaker/client/jane",
            "ask-ops",
        ),
        (2, "rejected-by=guard  rule=bulk/secrets", "message="),
        (
            0,
            "rule=overload/default  wait-reason=unknown-size",
            "message=",
        ),
        (
            1,
            "rule=overload/default  wait-reason=etcd-space",
            "about to run out of space",
        ),
    ];
    let rows = Vec::from_iter(table.lines().skip(1));
    assert_eq!(rows.len(), expected.len());
    for (row, (replica, cause, message)) in rows.iter().zip(expected) {
        let replica = format!("replica={}", it.names[replica]);
        for part in [cause, message, &replica] {
            assert!(row.contains(part), "{part} is not in {row}");
        }
    }
    assert_eq!(notes.matches("its log reaches back to").count(), 3);

    // The minute of the first row, as a ticket gives it.
    let minute = format!("{}Z", &rows[0][11..16]);
    let (_, lines, _) = it.output(&format!(
        "tap --since {minute} --until {minute} --code 429 -o json"
    ));
    let first: Value = lines.lines().next().unwrap().parse().unwrap();
    assert_eq!(first["replica"], it.names[0]);
    first["bucket"].as_str().unwrap().to_owned()
}

fn the_bucket_shows_who_used_it_up(it: &Replicas, bucket: &str) {
    let (_, table, notes) = it.output(&format!("tap --since 10m --bucket {bucket}"));
    assert_eq!(table.lines().count(), 4);
    let words = Vec::from_iter(notes.split_whitespace()).join(" ");
    assert!(words.contains("USER ADMITTED REJECTED ci 2 0 jane 0 1"));
}

async fn the_dashboard_merges_a_search(it: &Replicas) {
    let dashboard = Process::start(
        "dashboard",
        it.site.dir.path(),
        &mut it.command("dashboard"),
    );
    let page = printed(&dashboard, "Dashboard: ").await;
    let response = send(
        &page,
        "admin/v1/tap?since=10m&user=jane&rejected=true",
        &[],
        "",
    )
    .await;
    let body = response.into_body().collect().await.unwrap().to_bytes();
    let lines = str::from_utf8(&body).unwrap().lines();
    let lines = Vec::from_iter(lines.map(|line| line.parse::<Value>().unwrap()));
    let count = |field| lines.iter().filter(|it| it.get(field).is_some()).count();
    assert_eq!([count("uri"), count("coverage")], [5, 3]);
}

async fn what_was_not_searched_is_named(it: &mut Replicas) {
    let (code, table, notes) = it.output("tap --since 2h --until 1h");
    assert!(code == 1 && table.is_empty() && notes.contains("reaches back only to"));
    let (code, _, notes) = it.output("tap --until 0s --user nobody");
    assert!(code == 0 && notes.ends_with("found 0 requests\n"));

    it.gateways[2].kill();
    it.add("d", "-").await;
    let earlier = earlier_release(&it.site).await;
    it.names.push(format!("127.0.0.1:{}", earlier.port));
    let (code, table, notes) = it.output("tap --since 10m --code 429");
    assert_eq!((code, table.lines().count()), (1, 5));
    for (replica, why) in [
        (2, "is not included"),
        (3, "goes to standard output"),
        (4, "has no `since` in its tap"),
    ] {
        let is_named = |line: &str| line.contains(&it.names[replica]) && line.contains(why);
        assert!(notes.lines().any(is_named), "{why}");
    }
    assert!(notes.contains("3 replicas could not be searched"));
}
