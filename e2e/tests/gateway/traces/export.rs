//! What a collector receives, and what happens without one.

use std::process::Command;

use sluice_e2e::parts::Parts;
use sluice_e2e::process::Process;

use super::*;

const DROPPED: &str = "sluice_spans_dropped_total";
const SPANS_PER_REQUEST: u32 = 6;

impl Fixture {
    async fn send_sampled(&self, requests: u32) {
        let user = self.site.superuser_client();
        let connection = user.http2().await.unwrap();
        for _ in 0..requests {
            assert_eq!(
                get_status(&user, &connection, PODS, Some(SAMPLED)).await,
                200
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn standard_variables_apply_unless_the_file_has_a_key() {
    let mut fixture = unstarted().await;
    let variables = format!(
        "export OTEL_SERVICE_NAME=edge OTEL_RESOURCE_ATTRIBUTES=service.name=a,host.name=b,zone=c \
         OTEL_EXPORTER_OTLP_HEADERS=authorization=Bearer%20d OTEL_TRACES_SAMPLER=always_off \
         OTEL_EXPORTER_OTLP_COMPRESSION=gzip OTEL_EXPORTER_OTLP_PROTOCOL=grpc \
         OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=https://127.0.0.1:{}",
        fixture.upstream.port
    );
    fixture.start(&variables).await;
    fixture.send_sampled(1).await;
    let server = fixture.server_spans(1).await.remove(0);
    for (key, value) in [("service.name", "edge"), ("host.name", "b"), ("zone", "c")] {
        assert_eq!(attribute(&server, key).as_deref(), Some(value), "{key}");
    }
    let exports = fixture.collector.as_ref().unwrap().seen();
    assert_eq!(exports[0].headers["authorization"], "Bearer d");
    assert!(fixture.gateway.metric(DROPPED).await < 0.5);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_collector_fails_no_request_and_every_lost_span_is_counted() {
    let mut fixture = unstarted().await;
    fixture.collector.take().unwrap().stop().await;
    // Some spans overflow the queue, and the rest fail in several batches.
    fixture
        .start("export OTEL_BSP_MAX_QUEUE_SIZE=40 OTEL_BSP_MAX_EXPORT_BATCH_SIZE=20")
        .await;
    let started = std::time::Instant::now();
    fixture.send_sampled(200).await;
    eventually("all spans to be counted", LIMIT, || async {
        let missing = f64::from(200 * SPANS_PER_REQUEST) - fixture.gateway.metric(DROPPED).await;
        (missing.abs() < 0.5)
            .then_some(())
            .ok_or(missing.to_string())
    })
    .await;
    fixture.send_sampled(10).await;
    fixture.flush();
    let log = std::fs::read_to_string(fixture.site.path("sluice.log")).unwrap();
    let warnings = log.matches("cannot send spans").count() as u64;
    assert!(
        (1..=1 + started.elapsed().as_secs() / 60).contains(&warnings),
        "{warnings}"
    );
    assert!(!log.contains("ExportError"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "builds the OpenTelemetry Collector"]
async fn a_real_collector_with_the_manuals_configuration_gets_the_trace() {
    let parts = Parts::require(&["otelcol"]);
    let mut fixture = unstarted().await;
    let port = sluice_e2e::ports::free();
    let dir = fixture.site.dir.path();
    let page = include_str!("../../../../docs/tracing.md").replace("4318", &port.to_string());
    fixture
        .site
        .write("collector.yaml", page.split("EOF\n").nth(1).unwrap());
    let mut command = Command::new(parts.path("otelcol"));
    command
        .args(["--config", "collector.yaml"])
        .current_dir(dir);
    let collector = Process::start("otelcol", dir, &mut command);
    let until_logged = async |text: &str| {
        eventually(text, LIMIT, || async {
            let log = std::fs::read_to_string(&collector.log).unwrap();
            log.contains(text).then_some(()).ok_or(log)
        })
        .await;
    };
    until_logged("Everything is ready").await;
    let tracing = page[page.find("tracing:\n").unwrap()..].split("```").next();
    let config = fixture.site.proxy_config() + tracing.unwrap();
    fixture.site.write("sluice.yaml", &config);
    fixture.start("true").await;
    fixture.send_sampled(1).await;
    for text in [
        &SAMPLED[3..35],
        ": list pods\n",
        ": upstream\n",
        "service.name: Str(sluice)",
        "http.request.method: Str(GET)",
    ] {
        until_logged(text).await;
    }
    assert!(fixture.gateway.metric(DROPPED).await < 0.5);
}
