//! Certificates as files, and connections that show them.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use hyper_util::rt::TokioIo;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    SigningKey as _,
};
use rustls::crypto::aws_lc_rs;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use sluice_metastore::etcd::{EtcdTls, load_identity};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};
use x509_parser::asn1_rs::{Any, FromDer as _, Sequence, ToDer as _};

/// A certificate authority and what it signs, as files.
pub(crate) struct Authority {
    dir: tempfile::TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub(crate) fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(
            dir.path().join("ca.pem"),
            params.self_signed(&key).unwrap().pem(),
        )
        .unwrap();
        Authority {
            dir,
            issuer: Issuer::new(params, key),
        }
    }

    /// A certificate with this common name.
    pub(crate) fn sign(&self, name: &str, usage: ExtendedKeyUsagePurpose) -> (PathBuf, PathBuf) {
        let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        params.extended_key_usages = vec![usage];
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        let (cert_file, key_file) = (
            self.file(&format!("{name}.pem")),
            self.file(&format!("{name}.key")),
        );
        std::fs::write(
            &cert_file,
            params.signed_by(&key, &self.issuer).unwrap().pem(),
        )
        .unwrap();
        std::fs::write(&key_file, key.serialize_pem()).unwrap();
        (cert_file, key_file)
    }

    /// An X.509 version 1 certificate. rcgen writes version 3, so the version field is removed
    /// and the rest is signed again.
    pub(crate) fn sign_v1(
        &self,
        name: &str,
        adjust: impl FnOnce(&mut CertificateParams),
    ) -> (PathBuf, PathBuf) {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        adjust(&mut params);
        let key = KeyPair::generate().unwrap();
        let v3 = params.signed_by(&key, &self.issuer).unwrap();
        let sequence = |content: &[u8]| Sequence::new(content.into()).to_der_vec().unwrap();
        let (rest, fields) = Any::from_der(Any::from_der(v3.der()).unwrap().1.data).unwrap();
        let algorithm = sequence(Any::from_der(rest).unwrap().1.data);
        let (fields, _version) = Any::from_der(fields.data).unwrap();
        let signed = sequence(fields);
        let signature = self.issuer.key().sign(&signed).unwrap();
        let bit_string = vec![3, u8::try_from(signature.len() + 1).unwrap(), 0];
        let der = sequence(&[signed, algorithm, bit_string, signature].concat());
        let text = base64::engine::general_purpose::STANDARD.encode(der);
        let files = (
            self.file(&format!("{name}.pem")),
            self.file(&format!("{name}.key")),
        );
        let pem = format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n");
        std::fs::write(&files.0, pem).unwrap();
        std::fs::write(&files.1, key.serialize_pem()).unwrap();
        files
    }

    /// A revocation list that names one serial number.
    pub(crate) fn revoke(&self, serial: u64) -> PathBuf {
        let params = rcgen::CertificateRevocationListParams {
            this_update: rcgen::date_time_ymd(2020, 1, 1),
            next_update: rcgen::date_time_ymd(2999, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![rcgen::RevokedCertParams {
                serial_number: serial.into(),
                revocation_time: rcgen::date_time_ymd(2020, 1, 1),
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        let pem = params.signed_by(&self.issuer).unwrap().pem().unwrap();
        std::fs::write(self.file("crl.pem"), pem).unwrap();
        self.file("crl.pem")
    }

    /// The listener's side: a serving certificate, and clients of this authority.
    pub(crate) fn serving(&self) -> EtcdTls {
        let (cert_file, key_file) = self.sign("server", ExtendedKeyUsagePurpose::ServerAuth);
        EtcdTls {
            cert_file,
            key_file,
            client_ca_file: Some(self.file("ca.pem")),
            ..EtcdTls::default()
        }
    }

    /// A channel that shows a certificate with this common name.
    pub(crate) async fn channel(&self, address: SocketAddr, name: &str) -> Channel {
        let client = self.sign(name, ExtendedKeyUsagePurpose::ClientAuth);
        let ca = self.file("ca.pem");
        let connector = tower::service_fn(move |_| {
            let (ca, client) = (ca.clone(), client.clone());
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
