//! Traces of requests: a collector that takes OTLP over HTTP sees them, the apiserver behind is told
//! whose part its work is, and a collector that is not there costs no request anything.
#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::TokioIo;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use parking_lot::Mutex;
use prost::Message as _;
use sluice_e2e::client::{Client, Http2};
use sluice_e2e::fake::{self, Fake};
use sluice_e2e::process::eventually;
use sluice_e2e::site::Site;
use sluice_e2e::sluice::Gateway;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const LIMIT: Duration = Duration::from_secs(60);
/// Requests of which some go to each of two endpoints, however slow one seemed at its first answer.
const TRIES: usize = 50;
const PODS: &str = "/api/v1/namespaces/n/pods";
const SLOW: &str = "/api/v1/namespaces/n/pods?slow";
const SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const UNSAMPLED: &str = "00-1af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";

const RULES: &str = "apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: { name: limits }\nspec:\n\
                     \x20 cluster: main\n  rules:\n\
                     \x20 - { name: one, inFlight: { max: 1, key: [], queue: { max: 9, wait: 30s } } }\n";

struct Stage {
    site: Site,
    gateway: Gateway,
    upstream: Fake,
    taken: Arc<Mutex<Vec<Span>>>,
    collector: Option<Fake>,
}

/// What an apiserver does.
async fn serve(mut request: http::Request<hyper::body::Incoming>) -> fake::Answer {
    match request.uri().query() {
        Some("slow") => tokio::time::sleep(Duration::from_millis(300)).await,
        Some("out") => return fake::answer(503, "{}"),
        _ => {}
    }
    if !request.headers().contains_key("upgrade") {
        return fake::answer(200, "{}");
    }
    let upgrading = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let stream = TokioIo::new(upgrading.await.unwrap());
        let (mut from, mut to) = tokio::io::split(stream);
        // A side that breaks off is the case's business.
        let _ = tokio::io::copy(&mut from, &mut to).await;
        let _ = to.shutdown().await;
    });
    let mut answer = fake::answer(101, "");
    let headers = answer.headers_mut();
    headers.insert("connection", HeaderValue::from_static("Upgrade"));
    headers.insert("upgrade", HeaderValue::from_static("websocket"));
    answer
}

async fn stage() -> Stage {
    let site = Site::make();
    let leaf = site.own.issue("upstream", &[], &[]);
    let script = serve;
    let upstream = Fake::start(0, &leaf, script).await;
    let taken = Arc::<Mutex<Vec<Span>>>::default();
    let kept = Arc::clone(&taken);
    let collector = Fake::start(0, &leaf, move |request| take(request, Arc::clone(&kept))).await;
    let tracing = format!(
        "tracing:\n  endpoint: https://127.0.0.1:{}/v1/traces\n  caFile: own.crt\n  samplesPerMillion: 0\n",
        collector.port
    );
    let audit = "audit: { path: audit.log }\n";
    let front = site.front().replace("level: info", "level: debug");
    site.write("sluice.yaml", &format!("{front}{tracing}{audit}"));
    site.cluster("main", upstream.port, "own.crt", "  default: true\n");
    site.write("rules/limits.yaml", RULES);
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    Stage {
        site,
        gateway,
        upstream,
        taken,
        collector: Some(collector),
    }
}

/// What a collector does.
async fn take(
    request: http::Request<hyper::body::Incoming>,
    kept: Arc<Mutex<Vec<Span>>>,
) -> fake::Answer {
    assert_eq!(request.uri().path(), "/v1/traces");
    assert_eq!(request.headers()["content-type"], "application/x-protobuf");
    let body = request.into_body().collect().await.unwrap().to_bytes();
    let all = ExportTraceServiceRequest::decode(body).unwrap();
    for resource in all.resource_spans {
        let facts = resource.resource.unwrap().attributes;
        let named = facts.iter().find(|fact| fact.key == "service.name");
        let name = named.unwrap().value.clone().unwrap().value;
        assert_eq!(name, Some(Value::StringValue("sluice".to_owned())));
        for scope in resource.scope_spans {
            kept.lock().extend(scope.spans);
        }
    }
    fake::answer(200, "")
}

async fn ask(client: &Client, connection: &Http2, path: &str, parent: Option<&str>) -> u16 {
    let mut request = client.request("GET", path);
    if let Some(parent) = parent {
        request = request.header("traceparent", parent);
    }
    let request = request.body(Full::default()).unwrap();
    connection.exchange(request).await.unwrap().status.as_u16()
}

fn word(span: &Span, key: &str) -> Option<String> {
    let fact = span.attributes.iter().find(|fact| fact.key == key)?;
    match fact.value.as_ref()?.value.as_ref()? {
        Value::StringValue(text) => Some(text.clone()),
        Value::IntValue(number) => Some(number.to_string()),
        other => panic!("{other:?}"),
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Stage {
    /// The audit's lines about the request of this span, once there are so many.
    async fn audited(&self, server: &Span, count: usize) -> Vec<serde_json::Value> {
        let id = word(server, "sluice.audit_id").unwrap();
        let path = self.site.path("audit.log");
        let lines = || -> Vec<serde_json::Value> {
            let text = std::fs::read_to_string(&path).unwrap_or_default();
            let lines = text.lines().map(|line| serde_json::from_str(line).unwrap());
            let of_it = lines.filter(|line: &serde_json::Value| line["auditID"] == *id);
            of_it.collect()
        };
        eventually("the audit's lines", LIMIT, || async {
            let there = lines();
            if there.len() < count {
                return Err(format!("{there:?}"));
            }
            Ok(())
        })
        .await;
        lines()
    }

    /// The log's lines about that request.
    fn logged(&self, server: &Span) -> Vec<String> {
        let id = word(server, "sluice.audit_id").unwrap();
        let text = std::fs::read_to_string(self.site.path("sluice.log")).unwrap();
        let of_it = text.lines().filter(|line| line.contains(&id));
        of_it.map(str::to_owned).collect()
    }

    /// The spans of a server, once there are so many.
    async fn servers(&self, count: usize) -> Vec<Span> {
        let servers = || -> Vec<Span> {
            let taken = self.taken.lock();
            let servers = taken.iter().filter(|span| span.kind == 2);
            servers.cloned().collect()
        };
        eventually(&format!("{count} spans of a server"), LIMIT, || async {
            let there = servers().len();
            if there < count {
                return Err(there.to_string());
            }
            Ok(())
        })
        .await;
        assert_eq!(servers().len(), count);
        servers()
    }

    fn parts(&self, of: &Span) -> Vec<Span> {
        let taken = self.taken.lock();
        let below = taken.iter().filter(|it| it.parent_span_id == of.span_id);
        below.cloned().collect()
    }

    /// The parts of this name, once there are so many, in their order.
    async fn parts_named(&self, of: &Span, name: &str, count: usize) -> Vec<Span> {
        let named = || -> Vec<Span> {
            let parts = self.parts(of).into_iter();
            let mut named: Vec<Span> = parts.filter(|it| it.name == name).collect();
            named.sort_by_key(|it| it.start_time_unix_nano);
            named
        };
        eventually(&format!("{count} parts {name}"), LIMIT, || async {
            let there = named().len();
            if there < count {
                return Err(there.to_string());
            }
            Ok(())
        })
        .await;
        named()
    }

    /// What the apiserver was told last.
    fn told(&self) -> Option<String> {
        let seen = self.upstream.seen();
        let header = seen.last().unwrap().headers.get("traceparent")?.clone();
        Some(header.to_str().unwrap().to_owned())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a25_a_request_is_a_span_with_its_parts_and_goes_on_upstream() {
    let mut stage = stage().await;
    let user = stage.site.user();
    let connection = user.http2().await.unwrap();
    assert_eq!(ask(&user, &connection, PODS, Some(SAMPLED)).await, 200);
    let told = stage.told().unwrap();
    let server = stage.servers(1).await.remove(0);
    assert_eq!(hex(&server.trace_id), SAMPLED[3..35]);
    assert_eq!(hex(&server.parent_span_id), SAMPLED[36..52]);
    let (trace, span) = (hex(&server.trace_id), hex(&server.span_id));
    assert_eq!(told, format!("00-{trace}-{span}-01"));
    let seen = stage.upstream.seen();
    assert!(!seen[0].headers.contains_key("tracestate"));
    assert_eq!(server.name, "list pods");
    let facts = [
        ("sluice.cluster", "main"),
        ("sluice.rule", "limits/one"),
        ("sluice.attempts", "1"),
        ("http.response.status_code", "200"),
        ("k8s.namespace.name", "n"),
    ];
    for (key, value) in facts {
        assert_eq!(word(&server, key).as_deref(), Some(value), "{key}");
    }
    let audit = word(&server, "sluice.audit_id").unwrap();
    assert_eq!(audit.len(), 36, "{audit}");
    let parts = stage.parts(&server);
    let names: BTreeSet<&str> = parts.iter().map(|it| it.name.as_str()).collect();
    let audited = stage.audited(&server, 1).await;
    assert_eq!(audited[0]["annotations"]["sluice.io/trace-id"], *trace);
    let expected = ["authn", "body", "connect", "match", "upstream"];
    assert_eq!(names, BTreeSet::from(expected));
    for part in &parts {
        assert_eq!(part.trace_id, server.trace_id);
        let within = server.start_time_unix_nano..=server.end_time_unix_nano;
        assert!(within.contains(&part.start_time_unix_nano), "{}", part.name);
        assert!(within.contains(&part.end_time_unix_nano), "{}", part.name);
    }

    // Nobody asks for these to be traced, and so they go on as they came.
    assert_eq!(ask(&user, &connection, PODS, None).await, 200);
    assert_eq!(stage.told(), None);
    let text = std::fs::read_to_string(stage.site.path("audit.log")).unwrap();
    assert_eq!(text.matches("sluice.io/trace-id").count(), 1);
    assert_eq!(ask(&user, &connection, PODS, Some(UNSAMPLED)).await, 200);
    assert_eq!(stage.told().as_deref(), Some(UNSAMPLED));

    // One has to wait for its turn; what is left when the process ends is sent before.
    let slow = |path| ask(&user, &connection, path, Some(SAMPLED));
    let (first, second) = tokio::join!(slow(SLOW), slow(SLOW));
    assert_eq!((first, second), (200, 200));
    let process = stage.gateway.process().unwrap();
    assert!(process.terminate(LIMIT).success());
    let servers = stage.servers(3).await;
    let waits = servers.iter().flat_map(|it| stage.parts(it));
    let waits: Vec<Span> = waits.filter(|it| it.name == "limit wait").collect();
    assert_eq!(waits.len(), 1);
    let waited = waits[0].end_time_unix_nano - waits[0].start_time_unix_nano;
    assert!(waited > 100_000_000, "{waited} ns");
}

/// Each attempt that fails says where and why, and the log's lines about the request say whose part
/// they are.
#[tokio::test(flavor = "multi_thread")]
async fn attempts_that_fail_are_spans_that_say_why() {
    let stage = stage().await;
    let leaf = stage.site.own.issue("second", &[], &[]);
    let second = Fake::start(0, &leaf, serve).await;
    let rules = stage.site.path("rules/main.yaml");
    let text = std::fs::read_to_string(&rules).unwrap();
    let first = format!("https://127.0.0.1:{}", stage.upstream.port);
    let both = format!("{first}\" }}, {{ url: \"https://127.0.0.1:{}", second.port);
    // Probed seldom, so that an endpoint is dead for a while and nobody knows.
    let text = text.replace(&first, &both).replace("100ms", "1h");
    std::fs::write(&rules, text).unwrap();
    let admin = &stage.gateway.admin;
    eventually("two good endpoints", LIMIT, || async {
        let answer = admin.once("GET", "/admin/v1/endpoints", "").await;
        let all = answer.map_err(|error| error.to_string())?.json();
        let items = all["items"].as_array().cloned().unwrap_or_default();
        let ready = items.iter().filter(|it| it["probe"] == "ready");
        match ready.count() {
            2 => Ok(()),
            _ => Err(all.to_string()),
        }
    })
    .await;
    let user = stage.site.user();
    let connection = user.http2().await.unwrap();
    let out = "/api/v1/namespaces/n/pods/p?out";
    assert_eq!(ask(&user, &connection, out, Some(SAMPLED)).await, 503);
    let server = stage.servers(1).await.remove(0);
    assert_eq!(word(&server, "sluice.attempts").as_deref(), Some("2"));
    let upstream = stage.parts_named(&server, "upstream", 2).await;
    let about = |span: &Span, key| word(span, key).unwrap_or_default();
    assert_eq!(about(&upstream[0], "http.response.status_code"), "503");
    assert_eq!(about(&upstream[0], "error.type"), "503");
    assert_eq!(about(&upstream[0], "http.request.resend_count"), "");
    let status = upstream[0].status.clone().unwrap();
    assert_eq!(status.code, 2, "an error");
    assert!(
        status.message.contains("retried on another endpoint"),
        "{status:?}"
    );
    assert_eq!(about(&upstream[1], "http.request.resend_count"), "1");
    assert_eq!(about(&upstream[1], "error.type"), "");
    let endpoints = upstream.iter().map(|it| about(it, "sluice.endpoint"));
    let endpoints: BTreeSet<String> = endpoints.collect();
    assert_eq!(endpoints.len(), 2);

    // Nobody is there any more.
    let gone = second.port;
    second.stop().await;
    for _ in 0..TRIES {
        let status = ask(&user, &connection, PODS, Some(SAMPLED)).await;
        assert_eq!(status, 200, "asked elsewhere");
    }
    let mut servers = stage.servers(1 + TRIES).await.into_iter();
    let (server, refused) = servers
        .find_map(|server| {
            let parts = stage.parts(&server).into_iter();
            let mut connects = parts.filter(|it| it.name == "connect");
            let refused = connects.find(|it| !about(it, "error.type").is_empty());
            Some((server, refused?))
        })
        .expect("somebody has tried the one that is gone");
    assert_eq!(about(&refused, "error.type"), "connect");
    let gone = format!("https://127.0.0.1:{gone}");
    assert_eq!(about(&refused, "sluice.endpoint"), gone);
    let trace = hex(&server.trace_id);
    let logged = stage.logged(&server);
    assert!(
        logged.iter().any(|it| it.contains("attempt failed")),
        "{logged:?}"
    );
    for line in logged {
        assert!(line.contains(&format!("trace_id={trace}")), "{line}");
    }
}

/// A tunnel's request is a span until its end; what got it there is told when it stands.
#[tokio::test(flavor = "multi_thread")]
async fn a_tunnel_is_a_span_to_its_end() {
    let stage = stage().await;
    let user = stage.site.user();
    let mut connection = user.http1().await.unwrap();
    let request = user
        .request("GET", "/api/v1/namespaces/n/pods/p/attach")
        .header("traceparent", SAMPLED)
        .header("connection", "Upgrade")
        .header("upgrade", "websocket")
        .body(Full::default())
        .unwrap();
    let answer = connection.send_request(request).await.unwrap();
    assert_eq!(answer.status(), 101);
    let mut tunnel = TokioIo::new(hyper::upgrade::on(answer).await.unwrap());
    tunnel.write_all(b"12345").await.unwrap();
    let mut echoed = [0; 5];
    tunnel.read_exact(&mut echoed).await.unwrap();
    eventually("the attempt, while the tunnel stands", LIMIT, || async {
        let taken = stage.taken.lock();
        match taken.iter().any(|it| it.name == "upstream") {
            true => Ok(()),
            false => Err(format!("{taken:?}")),
        }
    })
    .await;
    assert!(stage.taken.lock().iter().all(|it| it.kind != 2));
    tunnel.shutdown().await.unwrap();
    let server = stage.servers(1).await.remove(0);
    assert_eq!(server.name, "get pods/attach");
    assert_eq!(server.events[0].name, "tunnel ready");
    let tunnel = stage.parts_named(&server, "tunnel", 1).await.remove(0);
    for (key, value) in [
        ("sluice.tunnel.bytes_up", "5"),
        ("sluice.tunnel.bytes_down", "5"),
        ("sluice.tunnel.end", "closed"),
    ] {
        assert_eq!(word(&tunnel, key).as_deref(), Some(value), "{key}");
    }
    let trace = hex(&server.trace_id);
    let audited = stage.audited(&server, 2).await;
    let traces = audited
        .iter()
        .map(|it| &it["annotations"]["sluice.io/trace-id"]);
    assert!(traces.into_iter().all(|it| *it == *trace), "{audited:?}");
    assert_eq!(audited[1]["annotations"]["sluice.io/tunnel-end"], "closed");
    let logged = stage.logged(&server);
    assert!(
        logged.iter().any(|it| it.contains("tunnel closed")),
        "{logged:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_collector_that_is_gone_costs_no_request_anything() {
    let mut stage = stage().await;
    stage.collector.take().unwrap().stop().await;
    let user = stage.site.user();
    let connection = user.http2().await.unwrap();
    for _ in 0..3_000 {
        assert_eq!(ask(&user, &connection, PODS, Some(SAMPLED)).await, 200);
    }
    let process = stage.gateway.process().unwrap();
    assert!(process.terminate(LIMIT).success());
    assert!(stage.taken.lock().is_empty());
}
