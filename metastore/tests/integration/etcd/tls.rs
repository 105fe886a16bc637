//! Certificates that change while the listener serves.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use sluice_metastore::engine::memory::Memory;
use sluice_metastore::etcd::client::etcdserverpb as pb;
use sluice_metastore::etcd::{EtcdOptions, EtcdTls, ListenError, Listener, TlsVersions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::sync::CancellationToken;

use super::fixture::*;
use super::pki::{Authority, connect_as, connect_tls};
use pb::kv_client::KvClient;

async fn serve(tls: EtcdTls) -> (SocketAddr, CancellationToken) {
    let options = EtcdOptions {
        tls: Some(tls),
        ..EtcdOptions::new(SocketAddr::from(([127, 0, 0, 1], 0)))
    };
    let listener = Listener::bind(options).await.unwrap();
    let address = listener.local_addr();
    let shutdown = CancellationToken::new();
    tokio::spawn(listener.serve(open(Memory::new()).await, shutdown.clone()));
    (address, shutdown)
}

/// Whether a client is let in: in TLS 1.3 a refusal comes with the first read.
async fn is_let_in(address: SocketAddr, ca: &Path, client: &(PathBuf, PathBuf)) -> bool {
    is_served(connect_tls(address, ca, Some(client), b"http/1.1").await).await
}

async fn is_served(
    connected: std::io::Result<tokio_rustls::client::TlsStream<tokio::net::TcpStream>>,
) -> bool {
    let Ok(mut stream) = connected else {
        return false;
    };
    let ask = b"GET /version HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
    let mut answer = String::new();
    let asked = stream.write_all(ask).await;
    asked.is_ok() && stream.read_to_string(&mut answer).await.is_ok() && answer.contains("3.7")
}

async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let begun = Instant::now();
    while !holds().await {
        assert!(begun.elapsed() < TIMEOUT, "{what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn new_certificates_are_used_for_new_clients_and_old_ones_stay() {
    let old = Authority::new();
    let new = Authority::new();
    let serving = old.serving();
    let (address, shutdown) = serve(serving.clone()).await;
    let open = old.channel(address, "client").await;
    let put = async || {
        let request = pb::PutRequest {
            key: text("k"),
            value: text("v"),
            ..Default::default()
        };
        KvClient::new(open.clone()).put(request).await.unwrap();
    };
    put().await;
    let by_old = old.sign("client", ClientAuth);
    let by_new = new.sign("client", ClientAuth);
    assert!(!is_let_in(address, &new.file("ca.crt"), &by_new).await);

    // Half a change: what cannot be used leaves what there was.
    std::fs::write(&serving.cert_file, "-----BEGIN CERTIFICATE-----\nhalf").unwrap();
    tokio::time::sleep(Duration::from_millis(1100)).await;
    assert!(is_let_in(address, &old.file("ca.crt"), &by_old).await);

    let renewed = new.sign("server", ServerAuth);
    std::fs::copy(renewed.0, &serving.cert_file).unwrap();
    std::fs::copy(renewed.1, &serving.key_file).unwrap();
    let ca_file = serving.client_ca_file.unwrap();
    let old_ca = old.file("ca-before.pem");
    std::fs::copy(&ca_file, &old_ca).unwrap();
    std::fs::copy(new.file("ca.crt"), &ca_file).unwrap();
    eventually("new certificates are used", async || {
        is_let_in(address, &new.file("ca.crt"), &by_new).await
    })
    .await;
    assert!(
        !is_let_in(address, &old_ca, &by_old).await,
        "by certificate of the server"
    );
    assert!(
        !is_let_in(address, &new.file("ca.crt"), &by_old).await,
        "by certificate of the client"
    );
    put().await;
    shutdown.cancel();
}

#[tokio::test]
async fn versions_and_suites_are_those_asked_for() {
    let authority = Authority::new();
    let client = authority.sign("client", ClientAuth);
    let ca = authority.file("ca.crt");
    let shown = async |tls: EtcdTls| {
        let (address, shutdown) = serve(tls).await;
        let stream = connect_tls(address, &ca, Some(&client), b"h2")
            .await
            .unwrap();
        let session = stream.get_ref().1;
        let suite = session.negotiated_cipher_suite().unwrap();
        shutdown.cancel();
        (
            format!("{:?}", session.protocol_version().unwrap()),
            format!("{:?}", suite.suite()),
        )
    };
    let only12 = EtcdTls {
        versions: TlsVersions::Only12,
        // The second is one of Go's that is not sound enough to offer.
        cipher_suites: vec![
            "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256".to_owned(),
            "TLS_RSA_WITH_AES_128_CBC_SHA".to_owned(),
        ],
        ..authority.serving()
    };
    let suite = "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256";
    assert_eq!(
        shown(only12).await,
        ("TLSv1_2".to_owned(), suite.to_owned())
    );
    let go_names = EtcdTls {
        versions: TlsVersions::Only12,
        cipher_suites: vec!["TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305".to_owned()],
        ..authority.serving()
    };
    assert_eq!(shown(go_names).await.1, suite);
    let go_names = EtcdTls {
        cipher_suites: vec!["TLS_AES_128_GCM_SHA256".to_owned()],
        ..authority.serving()
    };
    assert_eq!(shown(go_names).await.0, "TLSv1_3");
    assert_eq!(shown(authority.serving()).await.0, "TLSv1_3");
    let unknown = EtcdTls {
        cipher_suites: vec!["TLS_RSA_WITH_RC4_128_SHA".to_owned()],
        ..authority.serving()
    };
    let options = EtcdOptions {
        tls: Some(unknown),
        ..EtcdOptions::new(SocketAddr::from(([127, 0, 0, 1], 0)))
    };
    let refused = Listener::bind(options).await.err().expect("a refusal");
    assert!(
        refused
            .to_string()
            .contains("choose from TLS13_AES_256_GCM_SHA384"),
        "{refused}"
    );
}

#[tokio::test]
async fn clients_without_a_certificate_come_in_only_by_an_explicit_setting() {
    let authority = Authority::new();
    let anonymous = EtcdTls {
        client_ca_file: None,
        ..authority.serving()
    };
    let options = EtcdOptions {
        tls: Some(anonymous),
        ..EtcdOptions::new(SocketAddr::from(([127, 0, 0, 1], 0)))
    };
    let refused = Listener::bind(options.clone())
        .await
        .err()
        .expect("a refusal");
    assert!(matches!(refused, ListenError::NoClientCa), "{refused}");
    let allowed = EtcdOptions {
        insecure_anonymous: true,
        ..options
    };
    Listener::bind(allowed).await.unwrap();
}

#[tokio::test]
async fn version_1_client_certificates_are_verified() {
    let authority = Authority::new();
    let other = Authority::new();
    let ca = authority.file("ca.crt");
    let valid = authority.sign_v1("valid", |_| {});
    let invalid = [
        // The same issuer name, but another key.
        other.sign_v1("foreign", |_| {}),
        authority.sign_v1("expired", |params| {
            params.not_after = rcgen::date_time_ymd(2001, 1, 1)
        }),
        authority.sign_v1("early", |params| {
            params.not_before = rcgen::date_time_ymd(2999, 1, 1)
        }),
        authority.sign_v1("revoked", |it| it.serial_number = Some(7.into())),
    ];
    let wrong_key = PrivateKeyDer::from_pem_file(other.sign("any", ClientAuth).1).unwrap();
    let wrong_key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&wrong_key).unwrap();
    for versions in [TlsVersions::Only12, TlsVersions::Only13] {
        let (address, shutdown) = serve(EtcdTls {
            versions,
            client_crl_file: Some(authority.revoke(7)),
            ..authority.serving()
        })
        .await;
        assert!(is_let_in(address, &ca, &valid).await, "{versions:?}");
        for client in &invalid {
            assert!(
                !is_let_in(address, &ca, client).await,
                "{versions:?} {client:?}"
            );
        }
        let chain = vec![CertificateDer::from_pem_file(&valid.0).unwrap()];
        let mismatched = CertifiedKey::new(chain, wrong_key.clone());
        let identity = Some(std::sync::Arc::new(mismatched.into()));
        let connected = connect_as(address, &ca, identity, b"http/1.1").await;
        assert!(!is_served(connected).await, "{versions:?} without the key");
        shutdown.cancel();
    }
}

#[tokio::test]
async fn certificate_errors_name_the_file() {
    let authority = Authority::new();
    let v3 = authority.sign("v3", ServerAuth);
    let v1 = authority.sign_v1("v1", |_| {});
    let junk = |name: &str, label: &str| {
        let pem = format!("-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n");
        std::fs::write(authority.file(name), pem).unwrap();
        authority.file(name)
    };
    let bad_cert = junk("bad.pem", "CERTIFICATE");
    let bad_key = junk("bad.key", "PRIVATE KEY");
    for (cert, key, named) in [
        (&v3.0, &v1.1, &["v3.crt", "v1.key"][..]),
        (&v1.0, &v3.1, &["v1.crt", "v3.key"]),
        (&bad_cert, &v3.1, &["bad.pem"]),
        (&v3.0, &bad_key, &["bad.key"]),
    ] {
        let options = EtcdOptions {
            tls: Some(EtcdTls {
                cert_file: cert.clone(),
                key_file: key.clone(),
                ..authority.serving()
            }),
            ..EtcdOptions::new(SocketAddr::from(([127, 0, 0, 1], 0)))
        };
        let error = Listener::bind(options)
            .await
            .err()
            .expect("an error")
            .to_string();
        assert!(named.iter().all(|name| error.contains(name)), "{error}");
    }
}
