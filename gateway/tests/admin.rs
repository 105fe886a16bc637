//! The admin API over its own TLS listener, moved by the command line and by hand-made requests.

#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

#[path = "admin/merging.rs"]
mod merging;

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::Router;
use clap::{CommandFactory as _, FromArgMatches as _};
use http::{HeaderMap, Method, StatusCode};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use serde_json::{Value, json};
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_ctl::breaker::{self, BreakerArgs};
use sluice_ctl::{AdminClient, AdminClientError, AdminConnection};
use sluice_gateway::admin::{
    Access, AdminChange, AdminHandles, AuditSink, ConfigView, Control, HealthChecks, Probe, Roles,
    router, serve,
};
use sluice_observe::profile::{RowDetail, RowsByClient};
use sluice_policy::breakers::{
    BreakerError, BreakerFilter, BreakerRow, BreakerTerms, Breakers, EndpointBreakers, Heartbeats,
    Manual, Scope,
};
use sluice_policy::rules::{ClientRequest, FlowTable, KeyField, LiveState, RateRule, RateSpec};
use sluice_ratelimit::{Quota, Ramp};
use sluice_testkit::pki;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// An authority, and certificates by it, as files.
struct Pki {
    dir: tempfile::TempDir,
    authority: pki::Authority,
}

impl Pki {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = pki::Authority::new(dir.path(), "ca");
        Pki { dir, authority }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn issue(&self, name: &str, groups: &[&str]) {
        let _files = self.authority.issue(name, groups, &[]);
    }

    fn server(&self) -> ServerConfig {
        use rustls_pki_types::pem::PemObject as _;
        use rustls_pki_types::{CertificateDer, PrivateKeyDer};
        let mut roots = RootCertStore::empty();
        let ca = CertificateDer::from_pem_file(self.path("ca.crt")).unwrap();
        roots.add(ca).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone())
                .allow_unauthenticated()
                .build()
                .unwrap();
        let chain = vec![CertificateDer::from_pem_file(self.path("server.crt")).unwrap()];
        let key = PrivateKeyDer::from_pem_file(self.path("server.key")).unwrap();
        ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key)
            .unwrap()
    }
}

/// What the process would be.
#[derive(Default)]
struct Process {
    changes: Mutex<Vec<AdminChange>>,
    endpoint_moves: Mutex<Vec<String>>,
    generation: AtomicU64,
    fault: Mutex<Option<String>>,
    drained: CancellationToken,
}

impl AuditSink for Process {
    fn record(&self, change: &AdminChange) {
        self.changes.lock().unwrap().push(change.clone());
    }
}

impl Control for Process {
    fn config(&self) -> ConfigView {
        ConfigView {
            generation: self.generation.load(Ordering::SeqCst),
            last_error: self.fault.lock().unwrap().clone(),
            rules_digest: "0f".to_owned(),
            loaded_at: 7,
            restart_needed: false,
        }
    }

    fn reload(&self) -> Result<ConfigView, String> {
        if let Some(fault) = self.fault.lock().unwrap().clone() {
            return Err(fault);
        }
        self.generation.fetch_add(1, Ordering::SeqCst);
        Ok(self.config())
    }

    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    fn unmatchable_term(&self, verbs: &[String], resources: &[String]) -> Option<String> {
        sluice_config::unmatchable_term(verbs, resources)
    }

    fn unavailable_clusters(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    fn drain(&self) {
        self.drained.cancel();
    }

    fn clusters(&self) -> Vec<String> {
        vec!["prod".to_owned(), "staging".to_owned()]
    }
}

impl EndpointBreakers for Process {
    fn list(&self) -> Vec<BreakerRow> {
        Vec::new()
    }

    fn trip(
        &self,
        name: &str,
        reason: &str,
        lasting: Option<Duration>,
        by: &str,
    ) -> Result<Vec<String>, BreakerError> {
        let mut moves = self.endpoint_moves.lock().unwrap();
        moves.push(format!("trip {name} {reason} {lasting:?} {by}"));
        Ok(Vec::new())
    }

    fn reset(&self, name: &str) -> Result<(), BreakerError> {
        Err(BreakerError::NotFound(format!("no endpoint {name}")))
    }

    fn ramp(&self, name: &str, ramp: Ramp, _by: &str) -> Result<(), BreakerError> {
        let mut moves = self.endpoint_moves.lock().unwrap();
        moves.push(format!("ramp {name} {} {:?}", ramp.from.get(), ramp.over));
        Ok(())
    }
}

struct Fixture {
    pki: Pki,
    address: SocketAddr,
    process: Arc<Process>,
    table: Arc<FlowTable>,
    breakers: Arc<Breakers>,
    health: Arc<HealthChecks>,
    stop: CancellationToken,
    server: tokio::task::JoinHandle<()>,
}

impl Fixture {
    async fn start() -> Self {
        let pki = Pki::new();
        pki.issue("server", &[]);
        pki.issue("oncall", &["system:masters"]);
        pki.issue("intern", &["interns"]);
        let live = LiveState::new(clock::now(), 3);
        let rule = RateRule {
            rate: Some(RateSpec {
                is_global: false,
                wait: Duration::ZERO,
                quota: Quota::per_second(NonZeroU32::MIN, NonZeroU32::MIN).unwrap(),
                key: vec![KeyField::User],
            }),
            ..RateRule::new("default/lists")
        };
        let table = Arc::new(FlowTable::new(&[rule], "prod", &live).unwrap());
        let process = Arc::new(Process::default());
        let health = Arc::new(HealthChecks::new());
        let shown = Arc::clone(&table);
        let breakers = live.breakers_handle();
        let handles = AdminHandles {
            roles: Arc::new(Roles {
                operators: Access {
                    allowed_groups: vec!["system:masters".to_owned()],
                    allowed_users: Vec::new(),
                },
                ..Roles::default()
            }),
            manual: Manual::open(live.breakers_handle(), Some(pki.dir.path()), false).unwrap(),
            live,
            endpoint_breakers: Arc::clone(&process) as Arc<dyn EndpointBreakers>,
            flows: Arc::new(move || shown.flows()),
            endpoints: Arc::new(|| json!([{"name": "https://10.0.0.1:6443"}])),
            profiles: Arc::new(|| {
                let row = |verb: &str, rate_per_second| RowDetail {
                    verb: verb.to_owned(),
                    resource: "leases".to_owned(),
                    rate_per_second,
                    ..RowDetail::default()
                };
                RowsByClient::from([
                    ("alice".to_owned(), Vec::new()),
                    (
                        "leader".to_owned(),
                        vec![row("update", 0.5), row("list", 50.0)],
                    ),
                    ("flooder".to_owned(), vec![row("update", 50.0)]),
                ])
            }),
            metrics: Arc::new(|| "sluice_up 1\n".to_owned()),
            health: Arc::clone(&health),
            control: Arc::clone(&process) as Arc<dyn Control>,
            audit: Arc::clone(&process) as Arc<dyn AuditSink>,
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let tls = Arc::new(pki.server());
        let stop = CancellationToken::new();
        let server = tokio::spawn(serve(
            listener,
            Arc::new(move || Arc::clone(&tls)),
            router(handles, Router::new()),
            stop.clone(),
        ));
        Fixture {
            pki,
            address,
            process,
            table,
            breakers,
            health,
            stop,
            server,
        }
    }

    fn client(&self, name: &str) -> AdminClient {
        AdminClient::open(&AdminConnection {
            server: format!("https://{}", self.address),
            certificate_authority: self.pki.path("ca.crt"),
            client_certificate: self.pki.path(&format!("{name}.crt")),
            client_key: self.pki.path(&format!("{name}.key")),
        })
        .unwrap()
    }

    /// `sluice breaker <args>`, as the admin `oncall`.
    async fn breaker(&self, args: &[&str]) -> Result<String, String> {
        let file = |name| self.pki.path(name).display().to_string();
        let server = format!("https://{}", self.address);
        let ca = file("ca.crt");
        let cert = file("oncall.crt");
        let key = file("oncall.key");
        let mut line = vec!["breaker"];
        line.extend(args);
        line.extend(["--server", &server, "--certificate-authority", &ca]);
        line.extend(["--client-certificate", &cert, "--client-key", &key]);
        // A user's SLUICE_SERVICE or SLUICE_KUBECONFIG must not reach the command.
        let parser = Command::command().mut_args(|arg| arg.env(None));
        let matches = parser.try_get_matches_from(line);
        let command = matches.and_then(|matches| Command::from_arg_matches(&matches));
        let command = command.map_err(|fault| fault.to_string())?;
        let mut out = Vec::new();
        match breaker::run(command.args, &mut out).await {
            Ok(()) => Ok(String::from_utf8(out).unwrap()),
            Err(fault) => Err(fault.to_string()),
        }
    }

    fn passes(&self, user: &str) -> bool {
        self.passes_at(user, clock::now())
    }

    fn passes_at(&self, user: &str, now: Instant) -> bool {
        let uri = "/api/v1/pods".parse().unwrap();
        let info = RequestInfo::parse(&Method::GET, &uri, &HeaderMap::new()).unwrap();
        let user = UserInfo {
            name: user.to_owned(),
            ..UserInfo::default()
        };
        self.table
            .enter(&ClientRequest::new(&info, &user), now)
            .is_ok()
    }

    fn last_change(&self) -> AdminChange {
        self.process.changes.lock().unwrap().last().unwrap().clone()
    }
}

#[derive(clap::Parser)]
struct Command {
    #[command(flatten)]
    args: BreakerArgs,
}

fn refused(outcome: Result<Value, AdminClientError>) -> (StatusCode, String, String) {
    match outcome {
        Err(AdminClientError::Refused {
            code,
            reason,
            message,
        }) => (code, reason, message),
        other => panic!("not refused: {other:?}"),
    }
}

/// One request without a client certificate, by HTTP/1.1 in its plainest form.
async fn bare(fixture: &Fixture, path: &str) -> String {
    use rustls_pki_types::pem::PemObject as _;
    use rustls_pki_types::{CertificateDer, ServerName};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let mut roots = RootCertStore::empty();
    let ca = CertificateDer::from_pem_file(fixture.pki.path("ca.crt")).unwrap();
    roots.add(ca).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let tcp = tokio::net::TcpStream::connect(fixture.address)
        .await
        .unwrap();
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let mut stream = connector.connect(name, tcp).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: admin\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.unwrap();
    String::from_utf8(answer).unwrap()
}

#[tokio::test]
async fn one_client_is_stopped_now_and_let_go_again() {
    let fixture = Fixture::start().await;
    assert_eq!(
        fixture.breaker(&["list"]).await.unwrap(),
        "all breakers are closed\n"
    );
    let trip = ["trip", "client", "ci-bot", "--reason", "runaway loop"];
    let done = fixture.breaker(&trip).await.unwrap();
    assert_eq!(done, "tripped client/ci-bot until reset\n");
    assert!(!fixture.passes("ci-bot") && fixture.passes("alice"));
    let change = fixture.last_change();
    assert_eq!(
        (&*change.who.name, change.action),
        ("oncall", "breaker.trip")
    );
    assert_eq!(
        (&*change.target, &*change.reason),
        ("client/ci-bot", "runaway loop")
    );
    assert_eq!(change.outcome, Ok(()));

    let shown = fixture.breaker(&["list"]).await.unwrap();
    let lines: Vec<&str> = shown.lines().collect();
    let words = |line: &str| {
        line.split_whitespace()
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    assert_eq!(words(lines[0])[..4], ["SCOPE", "NAME", "PHASE", "ADMITS"]);
    assert_eq!(words(lines[1])[..4], ["client", "ci-bot", "open", "0%"]);
    assert!(lines[1].ends_with("oncall  runaway loop"), "{shown}");
    let json: Value =
        serde_json::from_str(&fixture.breaker(&["list", "-o", "json"]).await.unwrap()).unwrap();
    assert_eq!(json["items"][0]["refused"], 1);
    let yaml = fixture.breaker(&["list", "-o", "yaml"]).await.unwrap();
    assert!(yaml.contains("name: ci-bot"), "{yaml}");

    fixture
        .breaker(&["reset", "client", "ci-bot"])
        .await
        .unwrap();
    assert!(fixture.passes("ci-bot"));
    let again = fixture.breaker(&["reset", "client", "ci-bot"]).await;
    assert_eq!(
        again.unwrap_err(),
        "NotFound: no breaker of client ci-bot is open"
    );
    let outcome = fixture.last_change().outcome;
    assert!(outcome.is_err(), "refused changes are written down too");
    assert_eq!(fixture.last_change().code, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn a_filter_is_audited_listed_and_checked() {
    let fixture = Fixture::start().await;
    let trip = ["trip", "client", "alice", "--reason", "x", "--verb"];
    let trip = async |verbs| fixture.breaker(&[&trip[..], &[verbs]].concat()).await;
    trip("create,delete").await.unwrap();
    assert!(fixture.passes("alice"));
    let how = fixture.last_change().how;
    assert_eq!(how, "until reset (verb=create,delete)");
    let shown = fixture.breaker(&["list"]).await.unwrap();
    assert!(shown.contains("  verb=create,delete  "), "{shown}");
    let typo = trip("lsit").await.unwrap_err();
    assert!(typo.contains("\"lsit\" is not a verb"), "{typo}");

    let client = fixture.client("oncall");
    for (name, warning) in [
        (
            "alice",
            "by oncall (until reset, verb=create,delete): \"x\"",
        ),
        ("alcie", "did you mean \"alice\"?"),
    ] {
        let body = json!({"scope": "client", "name": name, "reason": "x"});
        let done = client.post("/admin/v1/breakers/trip", &body).await.unwrap();
        let said = done["warnings"][0].as_str().unwrap();
        assert!(said.ends_with(warning), "{said}");
    }
}

#[tokio::test]
async fn a_trip_warns_of_the_same_misspellings_as_a_rule() {
    let fixture = Fixture::start().await;
    let body = json!({"scope": "client", "name": "alice", "reason": "x", "userAgents": ["kubectl", "oc, helm"]});
    let client = fixture.client("oncall");
    let done = client.post("/admin/v1/breakers/trip", &body).await.unwrap();
    let expected = r#""oc, helm" is one entry, not a list; write ["oc", "helm"]"#;
    assert_eq!(done["warnings"], json!([expected]));
    assert_eq!(done["saved"], true);
}

#[tokio::test]
async fn a_trip_warns_if_it_spares_a_flood_of_leases() {
    let fixture = Fixture::start().await;
    let client = fixture.client("oncall");
    for (name, heartbeats, is_warned) in [
        ("leader", "spare", false),
        ("flood*", "spare", true),
        ("flooder", "stop", false),
    ] {
        let body =
            json!({"scope": "client", "name": name, "reason": "x", "heartbeats": heartbeats});
        let done = client.post("/admin/v1/breakers/trip", &body).await.unwrap();
        let warnings = done["warnings"].to_string();
        assert_eq!(
            warnings.contains("--stop-heartbeats"),
            is_warned,
            "{name}: {warnings}"
        );
    }
}

#[tokio::test]
async fn an_impossible_namespace_replaces_no_trip() {
    let fixture = Fixture::start().await;
    let client = fixture.client("oncall");
    let trip = async |namespace: &str| {
        let mut body = json!({"scope": "client", "name": "alice", "reason": "x"});
        body["namespaces"] = json!([namespace]);
        client.post("/admin/v1/breakers/trip", &body).await
    };
    for valid in ["", "*", "team-*", "*-dev", "-kube-system", "!a", "demo"] {
        trip(valid).await.unwrap();
    }
    for invalid in ["Demo", "a b", "a,b", "a.b", "a-", "-A*", &"a".repeat(64)] {
        assert_eq!(refused(trip(invalid).await).0, 400, "{invalid}");
    }
    let shown = fixture.breaker(&["list"]).await.unwrap();
    assert!(shown.contains("namespace=demo "), "{shown}");
}

#[tokio::test]
async fn a_ramp_takes_an_automatic_breaker_over() {
    let fixture = Fixture::start().await;
    let filter = BreakerFilter::default();
    let mut terms = BreakerTerms::new("overload", "sluice", Heartbeats::Spare, filter);
    terms.is_automatic = true;
    let breakers = &fixture.breakers;
    let tripped = breakers.open(Scope::Client, "alice", &terms, None, clock::now());
    tripped.unwrap();
    let ramp = ["ramp", "client", "alice", "--over", "1h"];
    fixture.breaker(&ramp).await.unwrap();
    let shown = fixture.breaker(&["list"]).await.unwrap();
    assert!(shown.ends_with("oncall  overload\n"), "{shown}");
}

#[tokio::test]
async fn clusters_rules_and_endpoints_are_moved_by_name() {
    let fixture = Fixture::start().await;
    let typo = ["trip", "cluster", "prdo", "--reason", "x"];
    assert_eq!(
        fixture.breaker(&typo).await.unwrap_err(),
        "NotFound: there is no cluster \"prdo\"; there are 2: prod, staging"
    );
    let typo = ["ramp", "rule", "lists", "--over", "1m"];
    assert_eq!(
        fixture.breaker(&typo).await.unwrap_err(),
        "NotFound: there is no rule \"lists\"; the only one is default/lists"
    );
    let ramp = [
        "ramp",
        "rule",
        "default/lists",
        "--from",
        "0",
        "--over",
        "1h",
    ];
    assert_eq!(
        fixture.breaker(&ramp).await.unwrap_err(),
        "NotFound: no breaker of rule default/lists is open"
    );
    assert_eq!(fixture.last_change().code, StatusCode::NOT_FOUND);
    assert!(fixture.passes("bob"));
    let trip = ["trip", "rule", "default/lists", "--reason", "x"];
    fixture.breaker(&trip).await.unwrap();
    // The admitted share grows with time. An earlier instant counts as the start, at 0%.
    let before = clock::now();
    fixture.breaker(&ramp).await.unwrap();
    assert!(!fixture.passes_at("alice", before));
    assert_eq!(fixture.last_change().how, "from 0% over 1h");
    let lasting = ["--reason", "x", "--duration", "1h30m"];
    let trip = [&["trip", "cluster", "prod"][..], &lasting].concat();
    fixture.breaker(&trip).await.unwrap();
    let rows = fixture
        .client("oncall")
        .get("/admin/v1/breakers")
        .await
        .unwrap();
    let remaining = rows["items"][1]["remainingSeconds"].as_u64().unwrap();
    assert!((5300..=5400).contains(&remaining), "{remaining}");

    let trip = [&["trip", "endpoint", "https://10.0.0.1:6443"][..], &lasting].concat();
    fixture.breaker(&trip).await.unwrap();
    let moves = fixture.process.endpoint_moves.lock().unwrap().clone();
    assert_eq!(moves, ["trip https://10.0.0.1:6443 x Some(5400s) oncall"]);
    let reset = fixture.breaker(&["reset", "endpoint", "x"]).await;
    assert_eq!(reset.unwrap_err(), "NotFound: no endpoint x");
}

#[tokio::test]
async fn bad_bodies_are_refused_by_name() {
    let fixture = Fixture::start().await;
    let client = fixture.client("oncall");
    let ask = async |path: &str, body: Value| {
        let path = format!("/admin/v1/breakers/{path}");
        let (code, reason, message) = refused(client.post(&path, &body).await);
        assert_eq!((code, &*reason), (StatusCode::BAD_REQUEST, "BadRequest"));
        message
    };
    let typo = json!({"scope": "client", "name": "a", "reason": "x", "duraton": "1m"});
    assert!(ask("trip", typo).await.contains("unknown field `duraton`"));
    let missing = json!({"scope": "client", "name": "a"});
    assert!(
        ask("trip", missing)
            .await
            .contains("missing field `reason`")
    );
    let empty = json!({"scope": "client", "name": "a", "reason": " "});
    assert!(
        ask("trip", empty)
            .await
            .starts_with("reason: must not be empty")
    );
    let scope = json!({"scope": "node", "name": "a", "reason": "x"});
    assert!(ask("trip", scope).await.contains("unknown variant `node`"));
    for bad in ["1 fortnight", "-1m", "0s", "2000000h", ""] {
        let body = json!({"scope": "client", "name": "a", "reason": "x", "duration": bad});
        let message = ask("trip", body).await;
        assert!(message.starts_with("duration: "), "{bad}: {message}");
    }
    let share = json!({"scope": "client", "name": "a", "from": 101, "over": "1m"});
    assert!(ask("ramp", share).await.starts_with("from: "));
    assert!(fixture.passes("a"), "nothing was moved");
}

#[tokio::test]
async fn only_the_named_may_call() {
    let fixture = Fixture::start().await;
    let intern = fixture.client("intern");
    let (code, reason, _) = refused(intern.get("/admin/v1/breakers").await);
    assert_eq!((code, &*reason), (StatusCode::FORBIDDEN, "Forbidden"));
    let body = json!({"scope": "client", "name": "alice", "reason": "x"});
    let (code, ..) = refused(intern.post("/admin/v1/breakers/trip", &body).await);
    assert_eq!(code, StatusCode::FORBIDDEN);
    assert!(fixture.passes("alice"));
    let change = fixture.last_change();
    assert_eq!((&*change.who.name, change.code), ("intern", code));
    assert_eq!(
        (change.action, &*change.target),
        ("breaker.trip", "client/alice")
    );
    for path in ["/metrics", "/admin/v1/flows", "/nothing", "/livezz", "/"] {
        let answer = bare(&fixture, path).await;
        assert!(answer.starts_with("HTTP/1.1 401 "), "{path}: {answer}");
        assert!(answer.contains("\"kind\":\"Status\""), "{answer}");
    }
    let stranger = Pki::new();
    stranger.issue("oncall", &["system:masters"]);
    let foreign = AdminClient::open(&AdminConnection {
        server: format!("https://{}", fixture.address),
        certificate_authority: fixture.pki.path("ca.crt"),
        client_certificate: stranger.path("oncall.crt"),
        client_key: stranger.path("oncall.key"),
    });
    let outcome = foreign.unwrap().get("/admin/v1/flows").await;
    assert!(
        matches!(outcome, Err(AdminClientError::Reach { .. })),
        "{outcome:?}"
    );
}

#[tokio::test]
async fn health_is_for_everybody_and_reasons_are_not() {
    let fixture = Fixture::start().await;
    let answer = bare(&fixture, "/readyz").await;
    assert!(
        answer.starts_with("HTTP/1.1 200 ") && answer.ends_with("ok"),
        "{answer}"
    );
    fixture
        .health
        .register("engine", Probe::LiveAndReady, || Ok(()));
    let secret = || Err("10.1.2.3 refused".to_owned());
    fixture.health.register("upstreams", Probe::Ready, secret);
    let answer = bare(&fixture, "/livez?verbose").await;
    let expected = "[+]ping ok\n[+]engine ok\nlivez check passed\n";
    assert!(answer.ends_with(expected), "{answer}");
    let answer = bare(&fixture, "/readyz").await;
    assert!(answer.starts_with("HTTP/1.1 500 "), "{answer}");
    let expected = "[-]upstreams failed: reason withheld\nreadyz check failed\n";
    assert!(answer.ends_with(expected), "{answer}");
    let answer = bare(&fixture, "/readyz?exclude=upstreams").await;
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    assert!(bare(&fixture, "/readyz/engine").await.ends_with("ok"));
    assert!(
        bare(&fixture, "/livez/upstreams")
            .await
            .starts_with("HTTP/1.1 404 ")
    );
    let (_, _, message) = refused(fixture.client("oncall").get("/readyz").await);
    assert!(message.contains("10.1.2.3 refused"), "{message}");
}

#[tokio::test]
async fn the_process_is_shown_and_moved() {
    let fixture = Fixture::start().await;
    let client = fixture.client("oncall");
    let now = clock::now();
    assert!(fixture.passes_at("alice", now) && !fixture.passes_at("alice", now));
    let flows = client.get("/admin/v1/flows").await.unwrap();
    let flow = &flows["items"][0];
    assert_eq!(
        (&flow["rule"], &flow["cluster"]),
        (&json!("default/lists"), &json!("prod"))
    );
    assert_eq!(
        (&flow["admitted"], &flow["refusedRate"]),
        (&json!(1), &json!(1))
    );
    assert_eq!(flow["rate"], "one each 1s, 1 in a burst, for each user");
    let endpoints = client.get("/admin/v1/endpoints").await.unwrap();
    assert_eq!(endpoints["items"][0]["name"], "https://10.0.0.1:6443");
    let (code, ..) = refused(client.get("/admin/v1/profiles").await);
    assert_eq!(code, StatusCode::NOT_FOUND);
    assert_eq!(client.get("/metrics").await.unwrap(), "sluice_up 1");

    let nothing = json!({});
    let config = client.post("/admin/v1/reload", &nothing).await.unwrap();
    let version = config["version"].as_str().unwrap();
    assert!(version.starts_with(env!("CARGO_PKG_VERSION")), "{version}");
    let expected = json!({
        "generation": 1, "rulesDigest": "0f", "loadedAt": 7, "restartNeeded": false,
        "version": version,
    });
    assert_eq!(config, expected);
    let fault = "rules/a.yaml:3:5: unknown field `rat`".to_owned();
    *fixture.process.fault.lock().unwrap() = Some(fault.clone());
    let (code, reason, message) = refused(client.post("/admin/v1/reload", &nothing).await);
    assert_eq!(
        (code, &*reason),
        (StatusCode::UNPROCESSABLE_ENTITY, "Invalid")
    );
    assert!(message.ends_with(&fault), "{message}");
    assert_eq!(fixture.last_change().outcome, Err(fault));
    let config = client.get("/admin/v1/config").await.unwrap();
    assert_eq!(config["generation"], 1);

    let (code, reason, _) = refused(client.get("/admin/v1/reload").await);
    assert_eq!(
        (code, &*reason),
        (StatusCode::METHOD_NOT_ALLOWED, "MethodNotAllowed")
    );
    let (code, reason, _) = refused(client.get("/admin/v1/nothing").await);
    assert_eq!((code, &*reason), (StatusCode::NOT_FOUND, "NotFound"));
    client.post("/admin/v1/drain", &nothing).await.unwrap();
    assert!(fixture.process.drained.is_cancelled());
    assert_eq!(fixture.last_change().action, "drain");
    assert_eq!(fixture.last_change().code, StatusCode::ACCEPTED);

    fixture.stop.cancel();
    fixture.server.await.unwrap();
    let closed = client.get("/admin/v1/flows").await;
    assert!(
        matches!(closed, Err(AdminClientError::Reach { .. })),
        "{closed:?}"
    );
}

#[test]
fn faults_of_the_connection_say_what_to_do() {
    let open = |server: &str, file: &str| {
        let fault = AdminClient::open(&AdminConnection {
            server: server.to_owned(),
            certificate_authority: PathBuf::from(file),
            client_certificate: PathBuf::from(file),
            client_key: PathBuf::from(file),
        });
        fault.err().unwrap().to_string()
    };
    let missing = "/nonexistent/ca.crt";
    for bad in ["http://a:1", "a b", "https://a/path", ":"] {
        assert!(
            open(bad, missing).contains("write https://<host>:<port>"),
            "{bad}"
        );
    }
    let fault = open("https://a:1", missing);
    assert!(
        fault.starts_with("--certificate-authority /nonexistent/ca.crt: "),
        "{fault}"
    );
}
