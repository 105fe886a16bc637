//! What the gateway takes over from the apiservers because TLS ends at its listeners.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rustls::{ClientConfig, Error, RootCertStore, crypto, version};
use sluice_e2e::metrics::Metrics;
use sluice_e2e::ports;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::upstream::{Fixture, QUICK};

/// Whether a handshake gets as far as the server's certificate.
async fn accepts_tls12(port: u16) -> bool {
    let config = ClientConfig::builder_with_provider(crypto::aws_lc_rs::default_provider().into())
        .with_protocol_versions(&[&version::TLS12])
        .unwrap()
        .with_root_certificates(RootCertStore::empty());
    let connector = TlsConnector::from(Arc::new(config.with_no_client_auth()));
    let tcp = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let result = connector
        .connect("localhost".try_into().unwrap(), tcp)
        .await;
    match result.unwrap_err().downcast().unwrap() {
        Error::InvalidCertificate(_) => true,
        Error::AlertReceived(_) => false,
        other => panic!("{other}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_listener_can_be_limited_to_tls_13_also_across_a_renewal() {
    for (setting, accepts) in [("", true), ("tlsMinVersion: VersionTLS13\n", false)] {
        let [etcd, webhook] = [ports::free(), ports::free()];
        let tls = "tls: {certFile: sluice.crt, keyFile: sluice.key, clientCAFile: own.crt}";
        let fixture = Fixture::of(&format!(
            "{setting}guardWebhook: {{address: '127.0.0.1:{webhook}', {tls}}}\n\
             metastore: {{dataDir: data, etcd: {{address: '127.0.0.1:{etcd}', {tls}}}}}\n"
        ))
        .await;
        let site = &fixture.site;
        let mut gateway = site.gateway();
        gateway.start();
        gateway.ready().await;
        for _ in 0..2 {
            for port in [site.ports[0], site.ports[1], etcd, webhook] {
                assert_eq!(accepts_tls12(port).await, accepts, "{port}");
            }
            let _ = site.own.issue("sluice", &[], &[]);
            let reloaded = gateway.admin.once("POST", "/admin/v1/reload", "").await;
            assert_eq!(reloaded.unwrap().status, 200);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_request_counts_the_time_left_on_its_certificate() {
    let fixture = Fixture::of("").await;
    let site = &fixture.site;
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    let now = rcgen::date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed().unwrap();
    let hours = Duration::from_secs(20 * 3600);
    for (end, status) in [(now + hours, 200), (now - hours, 401)] {
        let leaf = site
            .users
            .issue_with("agent", &[], &[], |params| params.not_after = end);
        let client = site.client(Some(&leaf));
        for _ in 0..2 {
            assert_eq!(client.once("GET", QUICK, "").await.unwrap().status, status);
        }
    }
    for client in [site.client(None), site.superuser_client()] {
        client.once("GET", QUICK, "").await.unwrap();
    }
    let metrics = Metrics::fetch(&gateway.admin).await;
    for (bound, count) in [("0", 2), ("43200", 2), ("86400", 4), ("+Inf", 5)] {
        let series = format!("sluice_client_certificate_expiration_seconds_bucket{{le=\"{bound}\"");
        assert_eq!(metrics.value::<u64>(&series, &[]), count, "{bound}");
    }
}
