//! Runs the commands of "Rotate the cluster's CA" while clients work. The apiserver reloads its files.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;
use sluice_e2e::client::Client;
use sluice_e2e::pki::{Authority, Leaf};
use sluice_e2e::process::eventually;
use tokio::task::JoinHandle;

use super::super::checklist::without_checklist;
use super::super::nodes::{LIMIT, contains, until_status};
use super::super::plane::{K3sLikeCluster, RunningGateway};
use super::SETTLED_AFTER;
use super::callers::{CACHED, FORWARDED};

const PAGE: &str = include_str!("../../../../../docs/ca-rotation.md");
const MISSING: &str = r#"sluice_missing_cas{cluster="it"}"#;
/// The file that the apiserver reads.
const FRONT_PROXY_CA: &str = "proxy/front-proxy-ca.crt";
const PAUSE: Duration = Duration::from_millis(50);

pub(super) async fn check(plane: &K3sLikeCluster) {
    let (site, [old, new]) = set_up(plane).await;
    let [olga, nina] =
        [(&old, "olga"), (&new, "nina")].map(|(ca, name)| ca.issue(name, &["workers"], &[]));
    let token = plane.kubectl("create token stays");
    let client = |port, trust: &str, leaf: Option<&Leaf>| {
        let mut client = Client::new(port, &plane.path(&format!("ca/{trust}.crt")), leaf);
        client.token = leaf.is_none().then(|| token.clone());
        client
    };
    let work = |trust, leaves: &[Option<&Leaf>]| {
        Traffic::start(
            leaves
                .iter()
                .map(|leaf| client(site.port, trust, *leaf))
                .collect(),
        )
    };
    let until = async |port, trust, leaf, status| {
        until_status(&client(port, trust, Some(leaf)), FORWARDED.1, status).await;
    };
    let mut commands = PAGE.lines().filter_map(|line| line.strip_prefix("sluice "));
    let mut next = || plane.sluice(&commands.next().unwrap().replace("site", "rotated"), 0);
    let direct = plane.apiserver.port;

    let traffic = work("old", &[Some(&olga), None]);
    let old_proxy = Leaf {
        cert: plane.path("proxy/front-proxy-client.crt"),
        key: plane.path("proxy/front-proxy-client.key"),
        public_key: Default::default(),
    };
    let proxies = Authority::new(&plane.path("ca"), "front-proxy-ca");
    replace(plane, "ca/front-proxy-ca.key", &proxies.key_pem());
    a_certificate_that_the_apiserver_rejects_is_not_written(plane);
    let new_proxy = proxies.issue("front-proxy-client", &[], &[]);
    let both = plane.read(FRONT_PROXY_CA) + &plane.read("ca/front-proxy-ca.crt");
    replace(plane, FRONT_PROXY_CA, &both);
    until_front_proxy_gets(&client(direct, "old", Some(&new_proxy)), 200).await;
    contains(&next(), &["Renewed rotated/tls/gateway.crt"]);

    let roots = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"ca.crt": plane.read("ca/both.crt")},
        "metadata": {"name": "kube-root-ca.crt", "namespace": "kube-system"}});
    plane
        .kubectl
        .ok_with(&["create", "-f", "-"], &roots.to_string());
    replace(plane, "client-ca.crt", &plane.read("ca/both.crt"));
    until(direct, "old", &nina, 200).await;
    contains(&plane.check("rotated", 0).await, &["cluster-ca.crt lacks"]);
    // A reload repeats the checks at once.
    let rules = plane.read("rotated/rules/cluster.yaml") + "\n";
    replace(plane, "rotated/rules/cluster.yaml", &rules);
    site.until_metric(MISSING, |count| count == 2.0).await;
    site.gateway.assert_problem("cluster-ca.crt lacks").await;
    let printed = next();
    assert_eq!(printed.matches("Added the CA").count(), 2);
    contains(&printed, &["Issued a probe"]);
    until(site.port, "old", &nina, 200).await;
    traffic.finish().await;

    let traffic = work("both", &[Some(&olga), Some(&nina), None]);
    serve_from(plane, &new);
    until(direct, "new", &nina, 200).await;
    contains(&next(), &["Renewed rotated/tls/server.crt"]);
    until(site.port, "new", &nina, 200).await;
    let report = next();
    assert!(!without_checklist(&report).contains("warning"), "{report}");
    traffic.finish().await;

    let traffic = work("new", &[Some(&nina), None]);
    replace(plane, FRONT_PROXY_CA, &plane.read("ca/front-proxy-ca.crt"));
    until_front_proxy_gets(&client(direct, "new", Some(&old_proxy)), 401).await;
    let open = client(site.port, "new", Some(&olga)).http2().await.unwrap();
    replace(plane, "client-ca.crt", &plane.read("ca/new.crt"));
    until(direct, "new", &olga, 401).await;
    let removed = Instant::now();
    let mut sent_after = Duration::ZERO;
    while open.send("GET", CACHED.1, "").await.unwrap().status == 200 {
        assert!(sent_after < SETTLED_AFTER, "the old CA still works");
        tokio::time::sleep(PAUSE).await;
        sent_after = removed.elapsed();
    }
    eprintln!("the old CA stopped working after {sent_after:?}");
    assert_eq!(next().matches("Removed the CA").count(), 2);
    next();
    traffic.finish().await;
    assert_eq!(commands.next(), None);
    an_expired_probe_is_an_error(plane, &new).await;
}

fn a_certificate_that_the_apiserver_rejects_is_not_written(plane: &K3sLikeCluster) {
    let read = || ["gateway", "server"].map(|stem| plane.read(&format!("rotated/tls/{stem}.crt")));
    let before = read();
    let renew = "init --renew --out rotated --ca-cert ca/old.crt --ca-key ca/old.key";
    let expected = ["gateway.crt was not renewed", "rejects the new certificate"];
    contains(&plane.sluice(renew, 1), &expected);
    let after = read();
    assert_eq!(after[0], before[0]);
    assert_ne!(after[1], before[1]);
}

async fn until_front_proxy_gets(proxy: &Client, status: u16) {
    eventually("the front-proxy CA to be loaded", LIMIT, || async {
        let request = proxy.request("GET", "/api").header("x-remote-user", "any");
        let request = request.body(Default::default()).unwrap();
        let response = proxy.http2().await.unwrap().exchange(request).await;
        let actual = response.map_err(|error| error.to_string())?.status;
        (actual == status).then_some(()).ok_or(actual.to_string())
    })
    .await;
}

async fn an_expired_probe_is_an_error(plane: &K3sLikeCluster, ca: &Authority) {
    let end = rcgen::date_time_ymd(2020, 1, 1);
    let _ = ca.issue_with("client-ca-probe", &[], &[], |params| params.not_after = end);
    for name in ["client-ca-probe.crt", "client-ca-probe.key"] {
        plane.copy(&format!("ca/{name}"), &format!("rotated/tls/{name}"));
    }
    contains(&plane.check("rotated", 1).await, &["has expired"]);
}

/// Gives the cluster one CA for servers and clients, as kubeadm does, and a site for that.
async fn set_up(plane: &K3sLikeCluster) -> (RunningGateway, [Authority; 2]) {
    fs::create_dir(plane.path("ca")).unwrap();
    let cas = ["old", "new"].map(|name| {
        let ca = Authority::new(&plane.path("ca"), name);
        replace(plane, &format!("ca/{name}.key"), &ca.key_pem());
        ca
    });
    for file in ["front-proxy-ca.crt", "front-proxy-ca.key"] {
        plane.copy(&format!("proxy/{file}"), &format!("ca/{file}"));
    }
    let [old, new] = ["ca/old.crt", "ca/new.crt"].map(|name| plane.read(name));
    replace(plane, "ca/both.crt", &(new + &old));
    // The administrator's certificate stays valid until the rotation begins.
    replace(
        plane,
        "client-ca.crt",
        &(plane.read("client-ca.crt") + &old),
    );
    replace(plane, "cluster-ca.crt", &old);
    serve_from(plane, &cas[0]);
    let port = plane.apiserver.port;
    until_status(
        &plane.client(port, Some(&cas[0].issue("any", &[], &[]))),
        "/api",
        200,
    )
    .await;
    let options = format!(
        "--apiserver https://127.0.0.1:{port} --ca-cert ca/old.crt --ca-key ca/old.key --client-ca-cert ca/old.crt"
    );
    (plane.set_up("rotated", &options).await.0, cas)
}

pub(super) fn replace(plane: &K3sLikeCluster, name: &str, text: &str) {
    fs::write(plane.path("next"), text).unwrap();
    fs::rename(plane.path("next"), plane.path(name)).unwrap();
}

fn serve_from(plane: &K3sLikeCluster, ca: &Authority) {
    let _ = ca.issue("kube-apiserver", &[], &["kubernetes"]);
    for name in ["kube-apiserver.key", "kube-apiserver.crt"] {
        replace(plane, name, &plane.read(&format!("ca/{name}")));
    }
}

/// Requests on new connections, none of which may fail.
struct Traffic {
    stops: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Traffic {
    fn start(clients: Vec<Client>) -> Self {
        let stops = Arc::<AtomicBool>::default();
        let is_stopped = Arc::clone(&stops);
        let task = tokio::spawn(async move {
            let mut is_last = false;
            while !is_last {
                is_last = is_stopped.load(Ordering::Relaxed);
                for client in &clients {
                    for (method, path, body) in [CACHED, FORWARDED] {
                        let response = client.once(method, path, body).await.unwrap();
                        assert_eq!(response.status, 200, "{response:?}");
                    }
                }
                tokio::time::sleep(PAUSE).await;
            }
        });
        Traffic { stops, task }
    }

    async fn finish(self) {
        self.stops.store(true, Ordering::Relaxed);
        self.task.await.unwrap();
    }
}
