//! X.509 version 1 certificates, which etcd accepts and webpki does not.
//!
//! `openssl x509 -req` without extensions writes them before OpenSSL 3.2. They have no extensions,
//! so verifying one means checking its signature, its dates and the revocation lists. It must be
//! signed directly by a certificate in the CA file.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use x509_parser::certificate::{X509Certificate, X509CertificateParser};
use x509_parser::nom::Parser as _;
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::x509::X509Version;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// Parses a certificate, if it is of version 1.
#[must_use]
pub fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    let mut parser = X509CertificateParser::new().with_deep_parse_extensions(false);
    let (rest, parsed) = parser.parse(der).ok()?;
    (rest.is_empty() && parsed.version() == X509Version::V1).then_some(parsed)
}

/// Verifies version 1 client certificates, and leaves all others to webpki.
#[derive(Debug)]
pub(super) struct Verifier {
    pub(super) webpki: Arc<dyn ClientCertVerifier>,
    pub(super) roots: Vec<CertificateDer<'static>>,
    pub(super) crls: Vec<CertificateRevocationListDer<'static>>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

/// Checks the signature and the dates of a version 1 certificate.
///
/// # Errors
/// When none of `roots` has signed it, or it is not valid at `now`.
pub fn verify_certificate(
    leaf: &X509Certificate<'_>,
    roots: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<(), CertificateError> {
    let algorithm = &leaf.signature_algorithm;
    if !leaf.extensions().is_empty() || *algorithm != leaf.tbs_certificate.signature {
        return Err(CertificateError::BadEncoding);
    }
    // x509-parser verifies SHA-1 signatures; Go rejects them.
    if [OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(&algorithm.algorithm) {
        return Err(CertificateError::BadSignature);
    }
    if !roots.iter().any(|root| is_issuer(root, leaf)) {
        return Err(CertificateError::UnknownIssuer);
    }
    verify_dates(leaf, now)
}

/// Checks the dates of a certificate of any version.
///
/// # Errors
/// When it is not valid at `now`.
pub fn verify_dates(leaf: &X509Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < leaf.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > leaf.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    Ok(())
}

/// Checks a TLS 1.2 handshake signature against a certificate of any version.
///
/// # Errors
/// When the certificate's key has not made it.
pub fn verify_tls12_signature(
    message: &[u8],
    leaf: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let Some(leaf) = parse(leaf) else {
        return rustls::crypto::verify_tls12_signature(message, leaf, signed, algorithms);
    };
    let key = &leaf.public_key().subject_public_key.data;
    // In TLS 1.2 a scheme does not fix the curve, so it stands for several algorithms.
    let is_valid = algorithms
        .mapping
        .iter()
        .filter(|(scheme, _)| *scheme == signed.scheme)
        .flat_map(|(_, algorithms)| algorithms.iter())
        .any(|algorithm| {
            algorithm
                .verify_signature(key, message, signed.signature())
                .is_ok()
        });
    if !is_valid {
        return Err(CertificateError::BadSignature.into());
    }
    Ok(HandshakeSignatureValid::assertion())
}

/// As [`verify_tls12_signature`], for TLS 1.3.
///
/// # Errors
/// When the certificate's key has not made it.
pub fn verify_tls13_signature(
    message: &[u8],
    leaf: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let Some(leaf) = parse(leaf) else {
        return rustls::crypto::verify_tls13_signature(message, leaf, signed, algorithms);
    };
    let key = leaf.public_key().raw.into();
    verify_tls13_signature_with_raw_key(message, &key, signed, algorithms)
}

impl Verifier {
    fn verify(&self, leaf: &X509Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
        verify_certificate(leaf, &self.roots, now)?;
        for crl in &self.crls {
            let (_, crl) =
                parse_x509_crl(crl).map_err(|_| CertificateError::UnknownRevocationStatus)?;
            let mut revoked = crl.iter_revoked_certificates();
            if crl.issuer() == leaf.issuer() && revoked.any(|it| *it.serial() == leaf.serial) {
                return Err(CertificateError::Revoked);
            }
        }
        Ok(())
    }
}

/// Name constraints are not evaluated, so a CA that has any is not accepted as the issuer.
fn is_issuer(root: &[u8], leaf: &X509Certificate<'_>) -> bool {
    parse_x509_certificate(root).is_ok_and(|(_, root)| {
        root.subject() == leaf.issuer()
            && (root.is_ca() || root.version() == X509Version::V1)
            && matches!(root.name_constraints(), Ok(None))
            && leaf.verify_signature(Some(root.public_key())).is_ok()
    })
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.webpki.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let Some(leaf) = parse(leaf) else {
            return self.webpki.verify_client_cert(leaf, intermediates, now);
        };
        self.verify(&leaf, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, leaf, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}
