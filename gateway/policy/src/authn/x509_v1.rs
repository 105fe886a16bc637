//! Verifies X.509 version 1 client certificates, which webpki rejects and kube-apiserver accepts.
//!
//! `openssl x509 -req` creates them before OpenSSL 3.2, so they are common. They have no
//! extensions, and intermediates are not supported here. That leaves the signature, the validity
//! period and revocation to check.

use std::time::Duration;

use rustls::CertificateError;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::prelude::X509Certificate;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// Checks that one of `roots` signed `leaf`, and that it is valid at `unix_now` and not revoked.
/// The signatures of `lists` were verified when they were loaded.
pub(super) fn verify(
    leaf: &X509Certificate<'_>,
    roots: &[CertificateDer<'_>],
    lists: &[CertificateRevocationListDer<'_>],
    unix_now: Duration,
) -> Result<(), CertificateError> {
    // Version 1 allows no extensions, and RFC 5280 requires both algorithm fields to match.
    if !leaf.extensions().is_empty() || leaf.signature_algorithm != leaf.tbs_certificate.signature {
        return Err(CertificateError::BadEncoding);
    }
    // x509-parser accepts SHA-1 signatures, but Go has rejected them since 1.18.
    if [OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(&leaf.signature_algorithm.algorithm) {
        return Err(CertificateError::BadSignature);
    }
    let mut roots = roots
        .iter()
        .filter_map(|root| parse_x509_certificate(root).ok());
    if !roots.any(|(_, root)| has_signed(&root, leaf)) {
        return Err(CertificateError::UnknownIssuer);
    }
    let now = i64::try_from(unix_now.as_secs()).unwrap_or(i64::MAX);
    if now < leaf.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > leaf.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    for list in lists {
        let (_, list) =
            parse_x509_crl(list).map_err(|_| CertificateError::UnknownRevocationStatus)?;
        let mut revoked = list.iter_revoked_certificates();
        if list.issuer() == leaf.issuer() && revoked.any(|it| *it.serial() == leaf.serial) {
            return Err(CertificateError::Revoked);
        }
    }
    Ok(())
}

/// Whether `root` signed `leaf`. Name constraints are not evaluated here, so a CA that has any is
/// never accepted.
fn has_signed(root: &X509Certificate<'_>, leaf: &X509Certificate<'_>) -> bool {
    root.subject() == leaf.issuer()
        && matches!(root.name_constraints(), Ok(None))
        && leaf.verify_signature(Some(root.public_key())).is_ok()
}
