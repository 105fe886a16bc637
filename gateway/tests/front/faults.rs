//! Upstream failures, which the gateway hides from clients where that is safe.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Response, StatusCode};
use parking_lot::Mutex;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_proxy::forward::{self, Identity, forward};
use sluice_proxy::upstream::{CallOptions, Cluster, ClusterSpec, EjectionState};

use crate::fake::{Fake, Options, answer, content, fine, script};
use crate::rig::{Rig, alice, get, post, text, until};
use crate::threshold::at_most;

const PODS: &str = "/api/v1/namespaces/n/pods";
/// Its creates are balanced, unlike those in a namespace.
const NODES: &str = "/api/v1/nodes";

/// An address on which nothing listens.
fn nowhere() -> String {
    format!("http://127.0.0.1:{}", sluice_testkit::ports::free())
}

/// No request gets a response until half of them have arrived, which needs several connections at
/// once.
#[tokio::test]
async fn streams_beyond_the_limit_get_further_connections() {
    // The process's budget of wide windows divides these lists between two pools.
    if !sluice_testkit::process::in_own_process() {
        return;
    }
    let there = Arc::new(AtomicUsize::new(0));
    let may_answer = Arc::new(tokio::sync::Semaphore::new(0));
    let counted = Arc::clone(&there);
    let gate = Arc::clone(&may_answer);
    let waiting = script(move |exchange| {
        let counted = Arc::clone(&counted);
        let gate = Arc::clone(&gate);
        async move {
            counted.fetch_add(1, Ordering::Relaxed);
            gate.acquire().await.unwrap().forget();
            answer(exchange, StatusCode::OK, "{}").await;
        }
    });
    let options = Options {
        streams_max: 10,
        ..Options::default()
    };
    let fake = Fake::start(options, waiting).await;
    let rig = Rig::of([fake.url()]).await;
    let client = rig.http2().await;
    let all = (0..100).map(|_| {
        let mut client = client.clone();
        tokio::spawn(async move { client.get(PODS).await.status() })
    });
    let all = all.collect::<Vec<_>>();
    until(|| there.load(Ordering::Relaxed) >= 50).await;
    may_answer.add_permits(100);
    for one in all {
        assert_eq!(one.await.unwrap(), StatusCode::OK);
    }
    let opened = rig.cluster.endpoints()[0].connections_opened;
    assert!((5..=20).contains(&opened), "{opened} connections");
}

#[tokio::test]
async fn watches_do_not_crowd_out_short_requests() {
    let endless = script(|mut exchange| async move {
        if exchange.request.uri().query().is_none() {
            return answer(exchange, StatusCode::OK, "{}").await;
        }
        let response = Response::builder().body(()).unwrap();
        let mut stream = exchange.respond.send_response(response, false).unwrap();
        std::future::poll_fn(|cx| stream.poll_reset(cx))
            .await
            .unwrap();
    });
    let fake = Fake::start(Options::default(), endless).await;
    let rig = Rig::of([fake.url()]).await;
    let mut watches = Vec::new();
    let mut client = rig.http2().await;
    for n in 0..450 {
        if n % 200 == 0 {
            client = rig.http2().await; // the gateway's own limit
        }
        watches.push(client.get("/api/v1/pods?watch=true").await);
    }
    let mut client = rig.http2().await;
    let begun = clock::now();
    for _ in 0..100 {
        assert_eq!(text(client.get(PODS).await).await, "{}");
    }
    at_most("100 lists", clock::since(begun), Duration::from_secs(5));
    let view = &rig.cluster.endpoints()[0];
    assert_eq!((view.long_running, view.in_flight), (450, 0));
    assert!(view.connections >= 5, "{} connections", view.connections);
    drop(watches);
    until(|| rig.cluster.endpoints()[0].long_running == 0).await;
}

/// A write whose stream is refused is retried on another endpoint with its whole body.
#[tokio::test]
async fn refused_stream_is_retried_elsewhere_with_its_body() {
    let refusing = script(|mut exchange| async move {
        // The delay lets the gateway start sending the body.
        tokio::time::sleep(Duration::from_millis(20)).await;
        exchange.respond.send_reset(h2::Reason::REFUSED_STREAM);
    });
    let echoing = script(|mut exchange| async move {
        let body = content(&mut exchange.request).await;
        let head = Response::builder().body(()).unwrap();
        let mut stream = exchange.respond.send_response(head, false).unwrap();
        stream.send_data(body.into(), true).unwrap();
    });
    let refuser = Fake::start(Options::default(), refusing).await;
    let taker = Fake::start(Options::default(), echoing).await;
    let rig = Rig::of([refuser.url(), taker.url()]).await;
    let mut client = rig.http2().await;
    let body = "x".repeat(200_000);
    for _ in 0..6 {
        let response = client.send(post(NODES, body.clone())).await.unwrap();
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(text(response).await, body);
    }
    assert!(refuser.requests() >= 2, "some went to the refuser first");
    assert_eq!(taker.requests(), 6);
}

#[tokio::test]
async fn body_too_large_to_buffer_is_not_sent_twice() {
    let refusing = script(|mut exchange| async move {
        let mut seen = 0;
        while seen < 4 * 1024 * 1024 {
            let data = exchange.request.body_mut().data().await.unwrap().unwrap();
            seen += data.len();
            let _ = exchange
                .request
                .body_mut()
                .flow_control()
                .release_capacity(data.len());
        }
        exchange.respond.send_reset(h2::Reason::REFUSED_STREAM);
    });
    let refuser = Fake::start(Options::default(), refusing).await;
    let taker = Fake::start(Options::default(), refuser_like()).await;
    let rig = Rig::of([refuser.url(), taker.url()]).await;
    let mut client = rig.http2().await;
    let response = client
        .send(post(PODS, vec![0; 5 * 1024 * 1024]))
        .await
        .unwrap();
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(response.headers()["retry-after"], "1");
    assert_eq!(response.headers()["x-sluice-origin"], "forward");
    assert_eq!(refuser.requests() + taker.requests(), 1);
}

fn refuser_like() -> crate::fake::Script {
    script(|mut exchange| async move {
        while let Some(Ok(data)) = exchange.request.body_mut().data().await {
            let _ = exchange
                .request
                .body_mut()
                .flow_control()
                .release_capacity(data.len());
        }
        exchange.respond.send_reset(h2::Reason::REFUSED_STREAM);
    })
}

/// Each connection gets GOAWAY after forty requests, while eight clients read and write. No request
/// fails, and no write is executed twice.
#[tokio::test(flavor = "multi_thread")]
async fn goaways_fail_no_request() {
    let done = Arc::new(Mutex::new(Vec::<String>::new()));
    let counts = Arc::new(Mutex::new(std::collections::HashMap::<usize, usize>::new()));
    let kept = Arc::clone(&done);
    let counted = Arc::clone(&counts);
    let leaving = script(move |mut exchange| {
        let kept = Arc::clone(&kept);
        let counted = Arc::clone(&counted);
        async move {
            let served = {
                let mut counted = counted.lock();
                let served = counted.entry(exchange.connection.number).or_default();
                *served += 1;
                *served
            };
            if served == 40 {
                exchange.connection.goaway.cancel();
            }
            let body = content(&mut exchange.request).await;
            kept.lock().push(String::from_utf8(body).unwrap());
            answer(exchange, StatusCode::OK, "{}").await;
        }
    });
    let fake = Fake::start(Options::default(), leaving).await;
    let rig = Rig::of([fake.url()]).await;
    let mut workers = Vec::new();
    for worker in 0..8 {
        let mut client = rig.http2().await;
        workers.push(tokio::spawn(async move {
            for n in 0..250 {
                let request = if n % 2 == 0 {
                    post(PODS, format!("{worker}/{n}"))
                } else {
                    get(PODS)
                };
                let response = client.send(request).await.unwrap();
                assert_eq!(response.status(), StatusCode::OK, "{worker}/{n}");
                text(response).await;
            }
        }));
    }
    for worker in workers {
        worker.await.unwrap();
    }
    let mut writes: Vec<String> = done
        .lock()
        .iter()
        .filter(|b| !b.is_empty())
        .cloned()
        .collect();
    assert_eq!(writes.len(), 1_000);
    writes.sort();
    writes.dedup();
    assert_eq!(writes.len(), 1_000, "each once");
    assert!(
        fake.connections() > 25,
        "{} connections",
        fake.connections()
    );
    assert_eq!(
        rig.cluster.endpoints()[0].failed,
        0,
        "a GOAWAY is no failure"
    );
}

#[tokio::test]
async fn unsent_request_is_retried_on_another_endpoint() {
    let gone = Fake::start(Options::default(), fine()).await;
    let stays = Fake::start(Options::default(), fine()).await;
    let mut spec = ClusterSpec::new("test", [gone.url(), stays.url()]);
    // Requests must detect the failure before probes do.
    spec.health.fall = NonZeroU32::MAX;
    spec.ejection.base_time = Duration::from_secs(3600);
    let rig = Rig::with(spec, alice()).await;
    rig.probed().await;
    gone.kill();
    let mut client = rig.http2().await;
    for n in 0..20 {
        let response = client.send(post(NODES, "{}")).await.unwrap();
        assert_eq!(response.status(), StatusCode::OK, "request {n}");
    }
    assert_eq!(stays.requests(), 20);
    assert_eq!(rig.cluster.counters().retries.load(Ordering::Relaxed), 5);
    assert_eq!(rig.cluster.endpoints()[0].gate, EjectionState::Ejected);
}

#[tokio::test]
async fn unreachable_endpoints_give_503_with_a_short_retry_after() {
    let rig = Rig::of([nowhere(), nowhere()]).await;
    let response = rig.http2().await.get(PODS).await;
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(response.headers()["retry-after"], "1");
    let status: serde_json::Value = serde_json::from_str(&text(response).await).unwrap();
    assert_eq!(
        (&status["kind"], &status["code"]),
        (&"Status".into(), &503.into())
    );
}

#[tokio::test]
async fn sent_write_that_breaks_is_not_replayed_but_a_read_is() {
    let breaking = script(|exchange| async move { exchange.connection.cut.cancel() });
    let breaker = Fake::start(Options::default(), breaking).await;
    let healthy = Fake::start(Options::default(), fine()).await;
    let rig = Rig::of([breaker.url(), healthy.url()]).await;
    let mut client = rig.http2().await;
    // Ties alternate, so within four requests of a kind the breaker has had one first.
    let mut answers = Vec::new();
    while breaker.requests() == 0 {
        let response = client.send(post(NODES, "{}")).await.unwrap();
        answers.push((
            response.status(),
            response.headers().contains_key("retry-after"),
        ));
    }
    assert_eq!(answers.last(), Some(&(StatusCode::GATEWAY_TIMEOUT, false)));
    assert_eq!(healthy.requests(), answers.len() - 1);
    while breaker.requests() == 1 {
        let response = client.get(PODS).await;
        assert_eq!(response.status(), StatusCode::OK);
    }
    assert!(rig.cluster.counters().retries.load(Ordering::Relaxed) >= 1);
}

/// Breaks its connection during a response, at the point that the query names.
fn breaking_in_a_response() -> crate::fake::Script {
    script(|mut exchange| async move {
        let place = exchange
            .request
            .uri()
            .query()
            .unwrap_or_default()
            .to_owned();
        let mut head = Response::builder();
        if place == "in-told-content" || place == "in-its-end" {
            head = head.header("content-length", 4);
        }
        let head = head.body(()).unwrap();
        let mut stream = exchange.respond.send_response(head, false).unwrap();
        let content: &[u8] = match place.as_str() {
            "after-head" => b"",
            "in-its-end" => b"{} \n",
            "in-much" => &[b'x'; 65_000],
            _ => b"{",
        };
        if !content.is_empty() {
            let rounds = if place == "in-much" { 4 } else { 1 };
            for _ in 0..rounds {
                stream.reserve_capacity(content.len());
                while stream.capacity() < content.len() {
                    let _ = std::future::poll_fn(|cx| stream.poll_capacity(cx)).await;
                }
                stream
                    .send_data(Bytes::copy_from_slice(content), false)
                    .unwrap();
            }
        }
        // Long enough for what was sent to arrive.
        tokio::time::sleep(Duration::from_millis(150)).await;
        exchange.connection.kill();
    })
}

/// The apiserver is killed just after its response has begun. Nothing has reached the client, so
/// the read is retried on another endpoint.
#[tokio::test]
async fn response_that_breaks_early_is_retried_elsewhere() {
    for place in ["after-head", "in-content", "in-told-content"] {
        let breaker = Fake::start(Options::default(), breaking_in_a_response()).await;
        let healthy = Fake::start(Options::default(), fine()).await;
        let rig = Rig::of([breaker.url(), healthy.url()]).await;
        rig.probed().await;
        let mut client = rig.http2().await;
        while breaker.requests() == 0 {
            let response = client.get(&format!("{PODS}?{place}")).await;
            assert_eq!(response.status(), StatusCode::OK, "{place}");
            assert_eq!(text(response).await, "{}", "{place}");
        }
        let view = &rig.cluster.endpoints()[0];
        assert_eq!(view.failed, 1, "{place}");
        until(|| rig.cluster.endpoints()[0].in_flight == 0).await;
    }
}

/// A body that has reached its Content-Length is complete even if the end of the stream is lost. A
/// partly forwarded body is reset, and the request is not retried.
#[tokio::test]
async fn response_that_breaks_later_is_reset_and_not_retried() {
    use http_body_util::BodyExt as _;
    let breaker = Fake::start(Options::default(), breaking_in_a_response()).await;
    let rig = Rig::of([breaker.url()]).await;
    let mut client = rig.http2().await;
    let whole = client.get(&format!("{PODS}?in-its-end")).await;
    assert_eq!(text(whole).await, "{} \n");
    // That connection is about to break, and must not take the next request with it.
    until(|| rig.cluster.endpoints()[0].connections == 0).await;
    let much = client.get(&format!("{PODS}?in-much")).await;
    assert_eq!(much.status(), StatusCode::OK);
    assert!(much.into_body().collect().await.is_err());
    until(|| rig.cluster.endpoints()[0].connections == 0).await;
    let write = post(&format!("{PODS}?in-much"), "{}");
    let write = client.send(write).await.unwrap();
    assert!(write.into_body().collect().await.is_err());
    assert_eq!(breaker.requests(), 3, "each once");
    until(|| rig.cluster.endpoints()[0].connections == 0).await;
    // With no other endpoint, the client gets the gateway's error instead of a broken response.
    let alone = client.get(&format!("{PODS}?after-head")).await;
    assert_eq!(alone.status(), StatusCode::GATEWAY_TIMEOUT);
}

#[tokio::test]
async fn missing_response_is_504_and_a_watch_may_wait() {
    let silent = script(|mut exchange| async move {
        if exchange.request.uri().query().is_some() {
            tokio::time::sleep(Duration::from_millis(400)).await;
            return answer(exchange, StatusCode::OK, "{}\n").await;
        }
        let _ = std::future::poll_fn(|cx| exchange.respond.poll_reset(cx)).await;
    });
    let fake = Fake::start(Options::default(), silent).await;
    let mut spec = ClusterSpec::new("test", [fake.url()]);
    spec.timeouts.head = Duration::from_millis(100);
    let rig = Rig::with(spec, alice()).await;
    let mut client = rig.http2().await;
    let response = client.get(PODS).await;
    assert_eq!(response.status(), StatusCode::GATEWAY_TIMEOUT);
    assert!(!response.headers().contains_key("retry-after"));
    let watch = client.get("/apis/example.com/v1/gadgets?watch=1").await;
    assert_eq!(text(watch).await, "{}\n", "an aggregated server's");
}

/// One of two endpoints returns 503 to every read. It is ejected, and clients see no error. Errors
/// of an aggregated API do not count against it.
#[tokio::test]
async fn failing_endpoint_is_ejected_and_others_serve() {
    let failing = script(|exchange| answer(exchange, StatusCode::SERVICE_UNAVAILABLE, "{}"));
    let sick = Fake::start(Options::default(), failing).await;
    let healthy = Fake::start(Options::default(), fine()).await;
    let rig = Rig::of([sick.url(), healthy.url()]).await;
    rig.probed().await;
    let mut client = rig.http2().await;
    for _ in 0..6 {
        let aggregated = client.get("/apis/metrics.k8s.io/v1beta1/nodes").await;
        text(aggregated).await;
    }
    assert_eq!(rig.cluster.endpoints()[0].failed, 0);
    let before = sick.requests();
    for _ in 0..40 {
        assert_eq!(client.get(PODS).await.status(), StatusCode::OK);
    }
    let endpoint = &rig.cluster.endpoints()[0];
    assert_eq!(endpoint.gate, EjectionState::Ejected);
    assert_eq!(
        sick.requests() - before,
        5,
        "it is ejected after five failures in a row"
    );
}

#[tokio::test]
async fn ejected_endpoint_is_used_when_no_other_is_left() {
    let is_sick = Arc::new(AtomicBool::new(true));
    let sick = Arc::clone(&is_sick);
    let flapping = script(move |exchange| {
        let status = if sick.load(Ordering::SeqCst) {
            StatusCode::INTERNAL_SERVER_ERROR
        } else {
            StatusCode::OK
        };
        answer(exchange, status, "{}")
    });
    let fake = Fake::start(Options::default(), flapping).await;
    let rig = Rig::of([fake.url()]).await;
    let mut client = rig.http2().await;
    for _ in 0..10 {
        let status = client.get(PODS).await.status();
        assert_eq!(
            status,
            StatusCode::INTERNAL_SERVER_ERROR,
            "the upstream's own response"
        );
    }
    assert_eq!(rig.cluster.endpoints()[0].gate, EjectionState::Ejected);
    is_sick.store(false, Ordering::SeqCst);
    assert_eq!(client.get(PODS).await.status(), StatusCode::OK);
}

/// An endpoint is killed under load, and brought back: no read fails, and it gets its share again.
#[tokio::test(flavor = "multi_thread")]
async fn killed_endpoint_costs_no_read() {
    let slowish = || {
        script(|exchange| async move {
            tokio::time::sleep(Duration::from_millis(2)).await;
            answer(exchange, StatusCode::OK, "{}").await;
        })
    };
    let victim = Fake::start(Options::default(), slowish()).await;
    let stays = Fake::start(Options::default(), slowish()).await;
    let mut spec = ClusterSpec::new("test", [victim.url(), stays.url()]);
    spec.health.interval = Duration::from_millis(50);
    spec.ejection.base_time = Duration::from_millis(100);
    let rig = Rig::with(spec, alice()).await;
    rig.probed().await;
    let is_over = Arc::new(AtomicBool::new(false));
    let total = Arc::new(AtomicUsize::new(0));
    let client = rig.http2().await;
    let workers = (0..32).map(|_| {
        let mut client = client.clone();
        let is_over = Arc::clone(&is_over);
        let total = Arc::clone(&total);
        tokio::spawn(async move {
            let mut failed = Vec::new();
            while !is_over.load(Ordering::Relaxed) {
                let response = client.get(PODS).await;
                total.fetch_add(1, Ordering::Relaxed);
                let status = response.status();
                let body = text(response).await;
                if status != StatusCode::OK {
                    failed.push(body);
                }
            }
            failed
        })
    });
    let workers: Vec<_> = workers.collect();
    until(|| total.load(Ordering::Relaxed) > 500).await;
    let address = victim.kill();
    let then = total.load(Ordering::Relaxed);
    until(|| total.load(Ordering::Relaxed) > then + 500).await;
    let options = Options {
        address: Some(address),
        ..Options::default()
    };
    let back = Fake::start(options, slowish()).await;
    until(|| back.requests() > 200).await;
    is_over.store(true, Ordering::Relaxed);
    for worker in workers {
        assert_eq!(worker.await.unwrap(), Vec::<String>::new());
    }
}

#[tokio::test]
async fn unread_response_applies_backpressure_to_the_upstream() {
    const BYTES: usize = 16 << 20;
    let sent = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&sent);
    let flood = script(move |mut exchange| {
        let counted = Arc::clone(&counted);
        async move {
            if exchange.request.uri().path() != PODS {
                return answer(exchange, StatusCode::OK, "{}").await;
            }
            let head = Response::builder().body(()).unwrap();
            let mut stream = exchange.respond.send_response(head, false).unwrap();
            let mut rest = Bytes::from(vec![b'x'; BYTES]);
            stream.reserve_capacity(BYTES);
            while let Some(Ok(bytes)) = std::future::poll_fn(|cx| stream.poll_capacity(cx)).await {
                let chunk = rest.split_to(bytes);
                stream.send_data(chunk, rest.is_empty()).unwrap();
                counted.fetch_add(bytes, Ordering::SeqCst);
            }
        }
    });
    let fake = Fake::start(Options::default(), flood).await;
    let rig = Rig::of([fake.url()]).await;
    let mut client = rig.http2().await;
    let unread = client.get(PODS).await;
    let sent = || sent.load(Ordering::SeqCst);
    until(|| sent() >= 1 << 20).await; // the client's window
    // Everything runs on one thread, so the list could have moved whenever another request did.
    let mut last = 0;
    while sent() > last {
        last = sent();
        for _ in 0..50 {
            assert_eq!(text(client.get("/version").await).await, "{}");
        }
    }
    assert!(last < BYTES / 2, "{last} of {BYTES} bytes are under way");
    let body = tokio::time::timeout(Duration::from_secs(120), text(unread)).await;
    assert_eq!(body.expect("the list continues").len(), BYTES);
}

#[tokio::test]
async fn reload_keeps_the_connections_of_remaining_endpoints() {
    let first = Fake::start(Options::default(), fine()).await;
    let second = Fake::start(Options::default(), fine()).await;
    let rig = Rig::of([first.url()]).await;
    let mut client = rig.http2().await;
    client.get(PODS).await;
    rig.probed().await;
    let urls = [first.url(), second.url()];
    rig.cluster.apply(ClusterSpec::new("test", urls)).unwrap();
    let kept = &rig.cluster.endpoints()[0];
    assert_eq!(
        (kept.served, kept.connections),
        (1, 1),
        "the endpoint that stayed"
    );
    rig.probed().await;
    for _ in 0..10 {
        client.get(PODS).await;
    }
    let before = first.requests();
    let after = second.requests();
    assert!(
        before + after == 11 && (5..=6).contains(&after),
        "no flood to make up: {before}, {after}"
    );
    let only = ClusterSpec::new("test", [second.url()]);
    rig.cluster.apply(only).unwrap();
    for _ in 0..5 {
        client.get(PODS).await;
    }
    assert_eq!(first.requests(), before);
    let wrong = ClusterSpec::new("test", ["https://[::1".to_owned()]);
    assert!(rig.cluster.apply(wrong).is_err());
    assert_eq!(
        client.get(PODS).await.status(),
        StatusCode::OK,
        "nothing has changed"
    );
}

#[tokio::test]
async fn own_calls_carry_the_gateways_credential_and_fail_over() {
    let dir = tempfile::tempdir().unwrap();
    let token = dir.path().join("token");
    std::fs::write(&token, "own").unwrap();
    let checking = script(|mut exchange| async move {
        let headers = exchange.request.headers().clone();
        let body = content(&mut exchange.request).await;
        let is_right = headers["authorization"] == "Bearer own"
            && headers["content-type"] == "application/json"
            && !headers.contains_key("impersonate-user")
            && body == b"{\"review\":1}";
        let status = if is_right {
            StatusCode::CREATED
        } else {
            StatusCode::BAD_REQUEST
        };
        answer(exchange, status, "{\"ok\":true}").await;
    });
    let fake = Fake::start(Options::default(), checking).await;
    let mut spec = ClusterSpec::new("test", [nowhere(), fake.url()]);
    spec.credentials.token_file = Some(token.clone().into());
    let cluster = Cluster::spawn(spec).unwrap();
    let path = "/apis/authentication.k8s.io/v1/tokenreviews";
    for _ in 0..4 {
        let json = Bytes::from_static(b"{\"review\":1}");
        let (status, body) = cluster
            .call(path, json, CallOptions::default())
            .await
            .unwrap();
        assert_eq!(status, StatusCode::CREATED);
        assert_eq!(body, "{\"ok\":true}");
    }
    std::fs::write(&token, "rotated").unwrap();
    cluster.refresh().unwrap();
    let json = Bytes::from_static(b"{\"review\":1}");
    let (status, _) = cluster
        .call(path, json, CallOptions::default())
        .await
        .unwrap();
    assert_eq!(status, StatusCode::BAD_REQUEST, "the new token is in use");
}

#[tokio::test]
async fn served_is_reported_to_the_pipeline() {
    use sluice_core::context::{Connection, RequestContext, RequestId};
    let fake = Fake::start(Options::default(), fine()).await;
    let cluster = Cluster::spawn(ClusterSpec::new("test", [fake.url()])).unwrap();
    let peer = "192.0.2.1:1".parse().unwrap();
    let ctx = RequestContext {
        connection: Arc::new(Connection::new(peer, peer, clock::now())),
        client: peer,
        id: RequestId(1),
        trace: None,
        received: clock::now(),
        user: Arc::new(alice()),
        impersonator: None,
        cancellation: None,
    };
    let request = http::Request::get(PODS)
        .body(sluice_core::body::Body::Empty)
        .unwrap();
    let info = RequestInfo::parse(request.method(), request.uri(), request.headers()).unwrap();
    let mut served = None;
    let options = forward::Options::new(Identity::CheckedByGateway);
    forward(&cluster, &ctx, &info, options, request, &mut served)
        .await
        .unwrap();
    let served = served.unwrap();
    assert_eq!(
        (&*served.endpoint, served.attempts),
        (fake.url().as_str(), 1)
    );
}

/// A client that sends its body too slowly gets 408, which does not count against the endpoint.
#[tokio::test]
async fn slow_body_gets_408_and_is_no_endpoint_failure() {
    let reading = script(|mut exchange| async move {
        content(&mut exchange.request).await;
        answer(exchange, StatusCode::OK, "{}").await;
    });
    let fake = Fake::start(Options::default(), reading).await;
    let mut spec = ClusterSpec::new("test", [fake.url()]);
    spec.timeouts.head = Duration::from_secs(2);
    let rig = Rig::with(spec, alice()).await;
    let mut stream = rig.tls(&[b"http/1.1"]).await;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let head = format!(
        "POST {PODS} HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n9\r\nab"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut answered = [0; 64];
    let count = stream.read(&mut answered).await.unwrap();
    let text = String::from_utf8_lossy(&answered[..count]);
    assert!(text.starts_with("HTTP/1.1 408 "), "{text}");
    assert_eq!(rig.cluster.endpoints()[0].failed, 0);
}

/// A response that stalls is reset, and counts against its endpoint. A followed log may be silent,
/// and its client sees an error when the gateway has to close it.
#[tokio::test]
async fn stalled_response_times_out_and_a_silent_log_does_not() {
    use http_body_util::BodyExt as _;
    let stalling = script(|mut exchange| async move {
        let head = Response::builder().body(()).unwrap();
        let mut stream = exchange.respond.send_response(head, false).unwrap();
        let chunk = Bytes::from(vec![b'x'; 65_000]);
        let is_log = exchange.request.uri().path().ends_with("/log");
        let rounds = if is_log { 1 } else { 2 };
        for _ in 0..rounds {
            stream.send_data(chunk.clone(), false).unwrap();
        }
        let _ = std::future::poll_fn(|cx| stream.poll_reset(cx)).await;
    });
    let fake = Fake::start(Options::default(), stalling).await;
    let mut spec = ClusterSpec::new("test", [fake.url()]);
    spec.timeouts.head = Duration::from_secs(2);
    let rig = Rig::with(spec, alice()).await;
    let mut client = rig.http2().await;
    let stalled = client.get(PODS).await;
    assert_eq!(stalled.status(), StatusCode::OK);
    assert!(stalled.into_body().collect().await.is_err());
    assert_eq!(rig.cluster.endpoints()[0].failed, 1);
    let log = client.get(&format!("{PODS}/p/log?follow=true")).await;
    let mut log = log.into_body();
    let mut seen = 0;
    while seen < 65_000 {
        seen += log
            .frame()
            .await
            .unwrap()
            .unwrap()
            .into_data()
            .unwrap()
            .len();
    }
    let silence = tokio::time::timeout(Duration::from_secs(5), log.frame()).await;
    assert!(silence.is_err(), "a log may be silent");
    let drain = rig.drain.clone();
    tokio::spawn(async move { drain.finish(Duration::from_millis(50)).await });
    assert!(log.frame().await.unwrap().is_err(), "not a silent end");
    assert_eq!(rig.cluster.endpoints()[0].failed, 1);
}

#[tokio::test]
async fn a_write_whose_response_breaks_after_its_headers_gets_504() {
    let dying = script(|mut exchange| async move {
        content(&mut exchange.request).await;
        let head = Response::builder().status(201).body(()).unwrap();
        let _stream = exchange.respond.send_response(head, false).unwrap();
        // The headers must be sent before the connection closes.
        tokio::time::sleep(Duration::from_millis(50)).await;
        exchange.connection.cut.cancel();
    });
    let fake = Fake::start(Options::default(), dying).await;
    let rig = Rig::of([fake.url()]).await;
    let told = rig.http2().await.send(post(PODS, "{}")).await.unwrap();
    assert_eq!(told.status(), StatusCode::GATEWAY_TIMEOUT);
    assert!(text(told).await.contains("may have been executed"));
    assert_eq!(fake.requests(), 1);
}

#[tokio::test]
async fn a_broken_lease_update_is_retried_and_is_504_unless_that_succeeds() {
    let lease = "/apis/coordination.k8s.io/v1/namespaces/n/leases/l";
    let pod = "/api/v1/namespaces/n/pods/p";
    for (method, path, second, expected, requests) in [
        (Method::PUT, lease, StatusCode::OK, 200, 2),
        (Method::PUT, lease, StatusCode::CONFLICT, 504, 2),
        (Method::PATCH, lease, StatusCode::OK, 504, 1),
        (Method::PUT, pod, StatusCode::OK, 504, 1),
    ] {
        let has_broken = Arc::new(AtomicBool::new(false));
        let breaks_once = script(move |mut exchange| {
            let has_broken = has_broken.swap(true, Ordering::Relaxed);
            async move {
                assert_eq!(content(&mut exchange.request).await, b"renewal");
                if has_broken {
                    answer(exchange, second, "{}").await;
                } else {
                    exchange.connection.cut.cancel();
                }
            }
        });
        let one = Fake::start(Options::default(), Arc::clone(&breaks_once)).await;
        let other = Fake::start(Options::default(), breaks_once).await;
        let rig = Rig::of([one.url(), other.url()]).await;
        let mut request = post(path, "renewal");
        *request.method_mut() = method.clone();
        let response = rig.http2().await.send(request).await.unwrap();
        assert_eq!(response.status(), expected, "{method} {path}");
        assert_eq!(one.requests() + other.requests(), requests);
    }
}
