//! Several sites of one cluster, with each identity that `init` can choose.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use serde_json::json;
use sluice_e2e::client::Client;
use sluice_e2e::parts::Parts;
use sluice_e2e::pki::Authority;
use sluice_e2e::process::eventually;
use sluice_e2e::sluice::binary;

use super::nodes::{LIMIT, contains, until_status};
use super::plane::{K3sLikeCluster, RunningGateway, who_am_i};

const SERVER_CA: &str = "--ca-cert cluster-ca.crt --ca-key cluster-ca.key";
const CLIENT_CA: &str = "--client-ca-cert client-ca.crt --client-ca-key client-ca.key";
const REJECTED: &str = r#"sluice_locked_out{cluster="it",reason="rejected"}"#;
const UNREVIEWED: &str = r#"sluice_locked_out{cluster="it",reason="token_reviews"}"#;
const ERRORS: &str = r#"sluice_check_errors{cluster="it"}"#;

#[tokio::test(flavor = "multi_thread")]
async fn init_fits_the_cluster_that_it_finds() {
    let plane = K3sLikeCluster::start().await;
    plane.kubectl("create serviceaccount app");
    let token = plane.kubectl("create token app");
    let apiserver = format!("--apiserver https://127.0.0.1:{}", plane.apiserver.port);
    let options = format!("{apiserver} {SERVER_CA} {CLIENT_CA} --san gateway.example");

    let node = |name| json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}});
    fs::write(
        plane.path("nodes.json"),
        format!("{}{}", node("a"), node("b")),
    )
    .unwrap();
    plane.kubectl(&format!("create -f {}", plane.path("nodes.json").display()));

    mistakes_write_nothing(&plane, &options);
    printed_commands_work_with_any_directory_name(&plane, &options);
    let (first, printed) = plane.set_up("first", &options).await;
    contains(
        &printed,
        &["impersonates certificate", "--no-cache-secrets"],
    );
    contains(
        &printed,
        &["each replica 2560Mi", "about 1Mi", "node count of 2\n"],
    );
    features_are_on(&plane);
    identities_are_exact(&plane, &first, &token).await;

    let second = front_proxy(&plane, &format!("{apiserver} {SERVER_CA}")).await;
    identities_are_exact(&plane, &second, &token).await;
    managed(&plane, &token).await;
    // Neither of the later sites has taken a permission from the first.
    plane.check("first", 0).await;
    a_small_process_shrinks_its_cache(&plane).await;

    renewal_keeps_names_and_rules(&plane, &first).await;
    an_untrusted_certificate_is_reported(&plane).await;
    lockouts_are_visible(&plane, &first, &token).await;

    let key = plane.read("first/tls/bin.key");
    let ignored = plane.read("first/.gitignore");
    contains(&ignored, &["\n/state\n/tls/*\n!/tls/admin-ca.crt\n"]);
    fs::write(plane.path("first/.gitignore"), "mine\n").unwrap();
    let printed = plane.sluice(&format!("init --out first --force {options}"), 0);
    contains(&printed, &["to keep the keys out of Git"]);
    assert_eq!(plane.read("first/.gitignore"), "mine\n");
    assert_eq!(plane.read("first/tls/bin.key"), key);
}

fn mistakes_write_nothing(plane: &K3sLikeCluster, options: &str) {
    let two = plane.read("client-ca.crt") + &plane.read("proxy/front-proxy-ca.crt");
    fs::write(plane.path("two.crt"), two).unwrap();
    for (options, error) in [
        (SERVER_CA.to_owned(), "add --client-ca-cert"),
        (SERVER_CA.replace("cluster-", "client-"), "does not trust"),
        (options.replace("client-ca.crt", "two.crt"), "have no probe"),
        (format!("{options} --identity frontProxy"), "no front-proxy"),
    ] {
        contains(&plane.sluice(&format!("init {options}"), 1), &[error]);
        assert!(!plane.path("site").exists());
    }
}

fn printed_commands_work_with_any_directory_name(plane: &K3sLikeCluster, options: &str) {
    let kubectl = Parts::require(&["kubectl"]).path("kubectl").to_owned();
    let shell = |script: &str| {
        let functions = r#"sluice() { "$SLUICE" "$@"; }; kubectl() { "$KUBECTL" "$@"; }"#;
        let mut bash = Command::new("bash");
        bash.args(["-c", &format!("{functions}; {script}")]);
        bash.env("SLUICE", binary()).env("KUBECTL", &kubectl);
        bash.env("OUT", r#"it's a, [b] #c: "$d""#)
            .env("HOME", plane.dir.path());
        bash.env("KUBECONFIG", &plane.kubectl.config);
        let output = bash.current_dir(plane.dir.path()).output().unwrap();
        assert!(output.status.success(), "{script}\n{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let printed = shell(&format!(r#"sluice init --out "$OUT" {options}"#));
    let (_, commands) = printed.split_once("Next:\n").unwrap();
    let [apply, check, run] = *Vec::from_iter(commands.lines()) else {
        panic!("{printed}");
    };
    let applied = shell(&format!("{apply} --dry-run=client"));
    contains(
        &applied,
        &["clusterrolebinding", "validatingadmissionpolicy"],
    );
    shell(&check.replace(" --live", ""));
    shell(&run.replace("sluice run", "sluice check"));
}

async fn a_small_process_shrinks_its_cache(plane: &K3sLikeCluster) {
    let config = plane.read("second/sluice.yaml") + "memoryLimit: 1Gi\n";
    fs::write(plane.path("second/sluice.yaml"), config).unwrap();
    // Objects get three quarters of the cache's half.
    contains(&plane.check("second", 0).await, &["of 384.00 MiB"]);
}

fn features_are_on(plane: &K3sLikeCluster) {
    assert!(
        !plane
            .read("first/rules/cluster.yaml")
            .contains("anonymous: true")
    );
    let cache = plane.read("first/rules/cache.yaml");
    contains(
        &cache,
        &[
            "- secrets",
            "- servicecidrs",
            "authorization: {local: true}",
        ],
    );
    contains(&plane.read("first/rbac.yaml"), &["also allows nodes/proxy"]);
    contains(&plane.read("first/rbac.yaml"), &["sluice-guard-state"]);
    contains(&plane.read("first/rules/bin.yaml"), &["tls/bin.key"]);
    let key = fs::metadata(plane.path("first/tls/bin.key")).unwrap();
    assert_eq!((key.len(), key.permissions().mode() & 0o077), (45, 0));
}

/// Name, UID, groups and extras are those of a direct request.
async fn identities_are_exact(plane: &K3sLikeCluster, site: &RunningGateway, token: &str) {
    let admin = Some(&plane.admin);
    for (certificate, token) in [(admin, None), (None, Some(token)), (admin, Some(token))] {
        let [direct, proxied] = [plane.apiserver.port, site.port].map(|port| match token {
            Some(token) => plane.client(port, certificate).with_token(token),
            None => plane.client(port, certificate),
        });
        assert_eq!(who_am_i(&proxied).await, who_am_i(&direct).await);
    }
    for flags in ["--as=jane", "--as=jane --as-uid=abc123 --as-group=team"] {
        let [direct, proxied] = [plane.apiserver.port, site.port].map(|port| {
            plane.kubectl(&format!(
                "--server=https://127.0.0.1:{port} {flags} auth whoami"
            ))
        });
        contains(&proxied, &["jane"]);
        assert_eq!(proxied, direct);
    }
}

async fn front_proxy(plane: &K3sLikeCluster, options: &str) -> RunningGateway {
    let foreign = Authority::new(plane.dir.path(), "foreign");
    let _ = foreign.issue("front-proxy-client", &[], &[]);
    let printed = plane.sluice(&format!("init --out foreign {options} {CLIENT_CA}"), 0);
    contains(
        &printed,
        &["not every apiserver accepts a copy", "impersonates"],
    );

    for file in ["front-proxy-client.crt", "front-proxy-client.key"] {
        plane.copy(&format!("proxy/{file}"), file);
    }
    let printed = plane.sluice(&format!("init --out copied {options}"), 0);
    contains(&printed, &["front-proxy headers, with a copy"]);

    for file in ["front-proxy-ca.crt", "front-proxy-ca.key"] {
        plane.copy(&format!("proxy/{file}"), file);
    }
    let options = format!("{options} --no-cache-secrets --retain-volumes");
    let (site, printed) = plane.set_up("second", &options).await;
    contains(
        &printed,
        &["front-proxy headers, with a certificate issued"],
    );
    for (site, keeps_all) in [("first", false), ("second", true)] {
        let rbac = plane.read(&format!("{site}/rbac.yaml"));
        assert_eq!(rbac.contains("sluice-retain-volumes"), keeps_all, "{rbac}");
        let bin = plane.read(&format!("{site}/rules/bin.yaml"));
        assert_eq!(bin.contains("\n  retainVolumes: true"), keeps_all, "{bin}");
    }
    let cache = plane.read("second/rules/cache.yaml");
    contains(&cache, &["automatic: true", "exclude: [secrets]"]);
    assert!(!cache.contains("- secrets"));
    let renewed = plane.sluice(&format!("init --renew --out second {SERVER_CA}"), 0);
    contains(&renewed, &["Renewed second/tls/gateway.crt"]);
    contains(&printed, &["accepts only tokens"]);
    a_renewal_adds_client_certificates(plane).await;
    until_status(&plane.client(site.port, Some(&plane.admin)), "/api", 200).await;
    site
}

async fn a_renewal_adds_client_certificates(plane: &K3sLikeCluster) {
    let renewed = plane.sluice(
        &format!("init --renew --out second {SERVER_CA} {CLIENT_CA}"),
        0,
    );
    let settings = renewed
        .lines()
        .filter(|line| line.starts_with("    clientCA"));
    let cluster = plane.read("second/rules/cluster.yaml") + &Vec::from_iter(settings).join("\n");
    fs::write(plane.path("second/rules/cluster.yaml"), cluster).unwrap();
    let rbac = plane.sluice("check --config second/sluice.yaml --print-rbac it", 0);
    plane.kubectl.ok_with(&["apply", "-f", "-"], &rbac);
    let report = plane.check("second", 0).await;
    assert!(!report.contains("warning"), "{report}");

    // A probe that tests no trusted CA is replaced, and one that does stays.
    let renew = format!("init --renew --out second {SERVER_CA} {CLIENT_CA}");
    assert!(!plane.sluice(&renew, 0).contains("probe"));
    plane.copy("second/tls/operator.crt", "second/tls/client-ca-probe.crt");
    contains(&plane.sluice(&renew, 0), &["Issued a probe"]);
    let report = plane.check("second", 0).await;
    assert!(!report.contains("warning"), "{report}");
}

/// No CA key, a DNS name, and an administrator who logs in with a plugin.
async fn managed(plane: &K3sLikeCluster, token: &str) {
    plane.kubectl("create serviceaccount operator");
    plane.kubectl("create clusterrolebinding operator --clusterrole=cluster-admin --serviceaccount=default:operator");
    plane.kubectl("create serviceaccount gateway");
    fs::write(plane.path("token"), plane.kubectl("create token gateway")).unwrap();
    let version = "client.authentication.k8s.io/v1";
    let login = json!({"apiVersion": version, "kind": "ExecCredential",
        "status": {"token": plane.kubectl("create token operator")}});
    let server = format!("https://localhost:{}", plane.apiserver.port);
    let clusters = json!({
        "current-context": "",
        "clusters": [{"name": "it", "cluster": {"server": server, "certificate-authority": "cluster-ca.crt"}}],
    });
    fs::write(plane.path("clusters"), clusters.to_string()).unwrap();
    let log_in_with = |script: &str| {
        let exec = json!({"apiVersion": version, "command": "sh", "args": ["-c", script],
            "provideClusterInfo": true, "env": [{"name": "LOGIN", "value": login.to_string()}]});
        let users = json!({"current-context": "it", "users": [{"name": "it", "user": {"exec": exec}}],
            "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}]});
        fs::write(plane.path("users"), users.to_string()).unwrap();
    };
    let options = "--kubeconfig clusters:missing:users --identity passThrough --token-file token";
    for (script, error) in [
        ("exit 3", "exit status: 3"),
        ("echo hunter2", "did not print an ExecCredential"),
        ("yes", "more than 2 MiB"),
    ] {
        log_in_with(script);
        let printed = plane.sluice(&format!("init {options}"), 1);
        contains(&printed, &[error]);
        assert!(!printed.contains("hunter2"), "{printed}");
    }
    log_in_with(r#"echo "$KUBERNETES_EXEC_INFO" | grep -q localhost && echo "$LOGIN""#);
    let (site, printed) = plane.set_up("managed", options).await;
    contains(&printed, &["the gateway's token expires at"]);
    contains(&printed, &["do not put the gateways behind"]);
    assert!(!plane.path("managed/direct.kubeconfig").exists());
    let cluster = plane.read("managed/rules/cluster.yaml");
    contains(&cluster, &[&server]);
    assert!(!cluster.contains("discovery"), "{cluster}");
    contains(
        &plane.read("managed/rules/cache.yaml"),
        &["authorization: {local: false}"],
    );
    let pod = Client::new(site.port, &plane.path("managed/tls/server-ca.crt"), None);
    let user = who_am_i(&pod.with_token(token)).await;
    assert_eq!(user["username"], "system:serviceaccount:default:app");

    let expires = site
        .gateway
        .metric("sluice_token_expiration_timestamp_seconds");
    let issued = site.gateway.metric("sluice_token_issued_timestamp_seconds");
    assert_eq!(expires.await - issued.await, 3600.0);
    // The claims are {"exp":1}.
    fs::write(
        plane.path("managed/tls/gateway.token"),
        "e30.eyJleHAiOjF9.c2ln",
    )
    .unwrap();
    contains(
        &plane.check("managed", 1).await,
        &["tokenFile", "expired at 1970"],
    );
}

async fn renewal_keeps_names_and_rules(plane: &K3sLikeCluster, site: &RunningGateway) {
    let kept = ["rules/cluster.yaml", "tls/admin-ca.crt", "tls/server.key"];
    let read = || kept.map(|it| plane.read(&format!("first/{it}")));
    let before = read();
    let certificate = plane.read("first/tls/server.crt");
    let renew = format!("init --renew --out first --days 700 {SERVER_CA}");
    contains(&plane.sluice(&renew, 1), &["gateway.crt was not signed"]);
    assert_eq!(plane.read("first/tls/server.crt"), certificate);

    let series =
        r#"sluice_certificate_expiration_timestamp_seconds{cluster="",key="listen.tls.certFile"}"#;
    let old = site.gateway.metric(series).await;
    let printed = plane.sluice(&format!("{renew} {CLIENT_CA}"), 0);
    assert_eq!(printed.matches("Renewed").count(), 4, "{printed}");
    assert_eq!(read(), before);
    site.until_metric(series, |new| new > old + 300.0 * 86_400.0)
        .await;
    let admin = plane.client(site.port, Some(&plane.admin));
    let user = who_am_i(&admin.with_server_name("gateway.example")).await;
    assert_eq!(user["username"], "root");
    plane.sluice("breaker list --kubeconfig first/admin.kubeconfig", 0);
    plane.check("first", 0).await;
}

async fn an_untrusted_certificate_is_reported(plane: &K3sLikeCluster) {
    // The administrator's certificate is from the client CA.
    plane.copy("root.crt", "foreign/tls/server.crt");
    plane.copy("root.key", "foreign/tls/server.key");
    contains(
        &plane.check("foreign", 1).await,
        &["error: cluster it: clients that"],
    );
    let cluster = plane.read("foreign/rules/cluster.yaml");
    let undeclared = cluster.replace("servingCAFile", "# servingCAFile");
    fs::write(plane.path("foreign/rules/cluster.yaml"), undeclared).unwrap();
    contains(
        &plane.check("foreign", 0).await,
        &["warning: cluster it: clients that"],
    );
}

async fn lockouts_are_visible(plane: &K3sLikeCluster, site: &RunningGateway, token: &str) {
    for series in [REJECTED, UNREVIEWED, ERRORS] {
        site.until_metric(series, |it| it == 0.0).await;
    }
    until_status_exits(plane, 0, "1 of 1 ready").await;
    plane.kubectl("delete clusterrolebinding sluice-impersonates");
    until_status(&plane.client(site.port, Some(&plane.admin)), "/api", 403).await;
    tokens_need_no_impersonation(plane, site, token).await;
    site.until_metric(REJECTED, |it| it == 1.0).await;
    site.until_metric(ERRORS, |it| it == 1.0).await;

    plane.kubectl("delete clusterrolebinding sluice-gateway");
    site.until_metric(UNREVIEWED, |it| it == 1.0).await;
    contains(
        &plane.check("first", 1).await,
        &["impersonate users", "create tokenreviews"],
    );
    until_status_exits(plane, 1, "create tokenreviews").await;

    let rbac = plane.path("first/rbac.yaml");
    plane.kubectl.ok(&["apply", "-f", rbac.to_str().unwrap()]);
    for series in [REJECTED, UNREVIEWED, ERRORS] {
        site.until_metric(series, |it| it == 0.0).await;
    }
    until_status_exits(plane, 0, "1 of 1 ready").await;
}

async fn until_status_exits(plane: &K3sLikeCluster, code: i32, text: &str) {
    eventually(text, LIMIT, || async {
        let (actual, status) = plane.try_sluice("status --kubeconfig first/admin.kubeconfig");
        (actual == Some(code) && status.contains(text))
            .then_some(())
            .ok_or(status)
    })
    .await;
}

async fn tokens_need_no_impersonation(plane: &K3sLikeCluster, site: &RunningGateway, token: &str) {
    let pod = plane.client(site.port, None).with_token(token);
    let name = "system:serviceaccount:default:app";
    assert_eq!(who_am_i(&pod).await["username"], name);
    // A tunnel has its own connection, which must not present the gateway's certificate either.
    let request = pod.request("GET", "/api/v1/namespaces/default/pods/a/exec");
    let request = request
        .header("host", "localhost")
        .header("connection", "Upgrade");
    let request = request
        .header("upgrade", "SPDY/3.1")
        .body(Default::default());
    let mut connection = pod.http1().await.unwrap();
    let response = connection.send_request(request.unwrap()).await.unwrap();
    let body = http_body_util::BodyExt::collect(response.into_body()).await;
    contains(
        &String::from_utf8_lossy(&body.unwrap().to_bytes()),
        &[name, "pods/exec"],
    );
}
