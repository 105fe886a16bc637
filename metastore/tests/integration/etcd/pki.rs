//! Certificates as files, and connections that show them.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hyper_util::rt::TokioIo;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose};
use rustls::crypto::aws_lc_rs;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use sluice_metastore::etcd::{EtcdTls, load_identity};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

use crate::pki;

/// A certificate authority and what it signs, as files.
pub(crate) struct Authority {
    dir: tempfile::TempDir,
    issuer: pki::Authority,
}

impl Authority {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let issuer = pki::Authority::new(dir.path(), "ca");
        Authority { dir, issuer }
    }

    /// A certificate with this common name.
    pub(crate) fn sign(&self, name: &str, usage: ExtendedKeyUsagePurpose) -> (PathBuf, PathBuf) {
        let leaf = self.issuer.issue_with(name, &[], &[], |params| {
            params.extended_key_usages = vec![usage];
        });
        (leaf.cert, leaf.key)
    }

    /// An X.509 version 1 certificate.
    pub(crate) fn sign_v1(
        &self,
        name: &str,
        adjust: impl FnOnce(&mut CertificateParams),
    ) -> (PathBuf, PathBuf) {
        let leaf = self.issuer.issue_version_one(name, adjust);
        (leaf.cert, leaf.key)
    }

    /// A revocation list that names one serial number.
    pub(crate) fn revoke(&self, serial: u64) -> PathBuf {
        let pem = self.issuer.revoke(&[serial]);
        std::fs::write(self.file("crl.pem"), pem).unwrap();
        self.file("crl.pem")
    }

    /// The listener's side: a serving certificate, and clients of this authority.
    pub(crate) fn serving(&self) -> EtcdTls {
        let (cert_file, key_file) = self.sign("server", ExtendedKeyUsagePurpose::ServerAuth);
        EtcdTls {
            cert_file,
            key_file,
            client_ca_file: Some(self.file("ca.crt")),
            ..EtcdTls::default()
        }
    }

    /// A channel that shows a certificate with this common name.
    pub(crate) async fn channel(&self, address: SocketAddr, name: &str) -> Channel {
        let client = self.sign(name, ExtendedKeyUsagePurpose::ClientAuth);
        let ca = self.file("ca.crt");
        let connector = tower::service_fn(move |_| {
            let ca = ca.clone();
            let client = client.clone();
            async move {
                let stream = connect_tls(address, &ca, Some(&client), b"h2").await?;
                Ok::<_, std::io::Error>(TokioIo::new(stream))
            }
        });
        let endpoint = Endpoint::from_static("http://localhost");
        endpoint.connect_with_connector(connector).await.unwrap()
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

pub(crate) async fn connect_tls(
    address: SocketAddr,
    ca: &Path,
    client: Option<&(PathBuf, PathBuf)>,
    alpn: &[u8],
) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let identity = client.map(|(cert, key)| load_identity(cert, key).unwrap());
    connect_as(address, ca, identity, alpn).await
}

pub(crate) async fn connect_as(
    address: SocketAddr,
    ca: &Path,
    identity: Option<Arc<rustls::sign::SingleCertAndKey>>,
    alpn: &[u8],
) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(ca).unwrap())
        .unwrap();
    let builder =
        rustls::ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(identity) => builder.with_client_cert_resolver(identity),
    };
    config.alpn_protocols = vec![alpn.to_vec()];
    let stream = TcpStream::connect(address).await?;
    let name = ServerName::try_from("localhost").unwrap();
    tokio_rustls::TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
}
