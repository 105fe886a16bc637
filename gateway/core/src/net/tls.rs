//! TLS client configurations from PEM files. Only the configured CAs are trusted, and every error
//! names its file.
//!
//! Two things that Go accepts and webpki does not are accepted here: a server certificate that is
//! itself in the CA file, and a client certificate of X.509 version 1. As in Go, only a CA in that
//! file may sign.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, InconsistentKeys, OtherError,
    RootCertStore, SignatureScheme,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};

use super::certificate;

/// The contents of a PEM file.
#[derive(Clone, Copy)]
pub struct Pem<'a> {
    /// The name to use in errors.
    pub file: &'a Path,
    /// The contents.
    pub text: &'a [u8],
}

/// A PEM file that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{}: {reason}", file.display())]
pub struct PemError {
    /// The file.
    pub file: PathBuf,
    /// What is wrong with it.
    pub reason: String,
}

impl Pem<'_> {
    fn error(self, reason: impl Display) -> PemError {
        PemError {
            file: self.file.to_owned(),
            reason: reason.to_string(),
        }
    }

    fn certificates(self) -> Result<Vec<CertificateDer<'static>>, PemError> {
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(self.text).collect();
        match found {
            Ok(found) if found.is_empty() => Err(self.error("it contains no PEM certificate")),
            found => found.map_err(|error| self.error(error)),
        }
    }

    /// Reads it as a bundle of CA certificates.
    ///
    /// # Errors
    /// It has no certificate, or a malformed one.
    pub fn roots(self) -> Result<RootCertStore, PemError> {
        let mut roots = RootCertStore::empty();
        for root in self.certificates()? {
            let added = roots.add(root);
            added.map_err(|error| self.error(format!("malformed certificate ({error})")))?;
        }
        Ok(roots)
    }
}

/// A configuration that trusts the certificates in `ca`, and presents `identity`: a certificate chain
/// and its key.
///
/// # Errors
/// A file is malformed, or the key does not belong to the certificate.
pub fn client_config(
    ca: Pem<'_>,
    identity: Option<(Pem<'_>, Pem<'_>)>,
) -> Result<ClientConfig, PemError> {
    let provider = Arc::new(crypto::aws_lc_rs::default_provider());
    // Reports a malformed certificate, which would be skipped below.
    ca.roots()?;
    let certificates = ca.certificates()?;
    let mut roots = RootCertStore::empty();
    let signers = certificates.iter().filter(|der| certificate::may_sign(der));
    roots.add_parsable_certificates(signers.cloned());
    let verifier = Verifier {
        file: ca.file.to_owned(),
        roots,
        certificates,
        algorithms: provider.signature_verification_algorithms,
    };
    let builder = builder()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    Ok(match identity {
        Some((chain, key)) => {
            let certified = SingleCertAndKey::from(certified_key(chain, key, &provider)?);
            builder.with_client_cert_resolver(Arc::new(certified))
        }
        None => builder.with_no_client_auth(),
    })
}

pub(super) fn builder() -> rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier> {
    ClientConfig::builder_with_provider(Arc::new(crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("aws-lc-rs supports the default TLS versions")
}

fn certified_key(
    chain: Pem<'_>,
    key: Pem<'_>,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, PemError> {
    let der = PrivateKeyDer::from_pem_slice(key.text)
        .map_err(|error| key.error(format!("it contains no PEM private key ({error})")))?;
    let signer = provider.key_provider.load_private_key(der);
    let signer = signer.map_err(|error| key.error(error))?;
    let certified = CertifiedKey::new(chain.certificates()?, signer);
    let leaf = certified.cert.first();
    let matches = match leaf.and_then(|leaf| certificate::parse_shallow(leaf)) {
        Some(leaf) => {
            let public = certified.key.public_key();
            public.is_none_or(|public| public.as_ref() == leaf.public_key().raw)
        }
        None => match certified.keys_match() {
            Ok(()) | Err(Error::InconsistentKeys(InconsistentKeys::Unknown)) => true,
            Err(Error::InconsistentKeys(_)) => false,
            Err(error) => return Err(chain.error(format!("malformed certificate ({error})"))),
        },
    };
    if !matches {
        let chain = chain.file.display();
        return Err(key.error(format!("the key does not match the certificate in {chain}")));
    }
    Ok(certified)
}

/// The standard verification, except that a certificate from the CA file needs no chain.
#[derive(Debug)]
struct Verifier {
    file: PathBuf,
    roots: RootCertStore,
    certificates: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Debug, thiserror::Error)]
#[error("{error}: the server's certificate is not signed by a CA in {}", file.display())]
struct Untrusted {
    error: Error,
    file: PathBuf,
}

/// Whether a handshake with a [`client_config`] failed because no configured CA signed the server's
/// certificate.
#[must_use]
pub fn is_untrusted(error: &Error) -> bool {
    matches!(error, Error::Other(OtherError(cause)) if cause.is::<Untrusted>())
}

impl Verifier {
    fn name_file(&self, error: Error) -> Error {
        // `Other` is how a self-signed CA certificate that is not in the file fails.
        use CertificateError::{BadSignature, Other, UnknownIssuer};
        match error {
            Error::InvalidCertificate(UnknownIssuer | BadSignature | Other(_)) => {
                let file = self.file.clone();
                Error::Other(OtherError(Arc::new(Untrusted { error, file })))
            }
            error => error,
        }
    }
}

/// The checks that remain for a certificate that is trusted as it is.
fn verify_trusted(der: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(der).map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < parsed.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > parsed.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    match parsed.extended_key_usage() {
        Ok(None) => Ok(()),
        Ok(Some(usage)) if usage.value.any || usage.value.server_auth => Ok(()),
        _ => Err(CertificateError::InvalidPurpose),
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(leaf)?;
        if self.certificates.iter().any(|trusted| trusted == leaf) {
            verify_trusted(leaf, now)?;
        } else {
            let roots = &self.roots;
            let all = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, all)
                .map_err(|error| self.name_file(error))?;
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, leaf, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, leaf, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
