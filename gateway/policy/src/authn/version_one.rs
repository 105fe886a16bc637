//! Client certificates of X.509 version 1, which webpki refuses and kube-apiserver takes.
//!
//! `openssl x509 -req` makes them before OpenSSL 3.2, so many a cluster's people have one. They have no
//! extensions, and here no intermediates: what is left to judge is one signature, two dates and a list.

use std::time::Duration;

use rustls::CertificateError;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::prelude::X509Certificate;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// Whether one of `roots` has signed it, and it holds at `wall`. The lists were checked when loaded.
pub(super) fn verify(
    leaf: &X509Certificate<'_>,
    roots: &[CertificateDer<'_>],
    lists: &[CertificateRevocationListDer<'_>],
    wall: Duration,
) -> Result<(), CertificateError> {
    if !leaf.extensions().is_empty() || leaf.signature_algorithm != leaf.tbs_certificate.signature {
        return Err(CertificateError::BadEncoding);
    }
    // The parser would take these; Go does not since 1.18.
    if [OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(&leaf.signature_algorithm.algorithm) {
        return Err(CertificateError::BadSignature);
    }
    let mut roots = roots
        .iter()
        .filter_map(|root| parse_x509_certificate(root).ok());
    if !roots.any(|(_, root)| has_signed(&root, leaf)) {
        return Err(CertificateError::UnknownIssuer);
    }
    let now = i64::try_from(wall.as_secs()).unwrap_or(i64::MAX);
    if now < leaf.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > leaf.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    for list in lists {
        let (_, list) =
            parse_x509_crl(list).map_err(|_| CertificateError::UnknownRevocationStatus)?;
        let mut named = list.iter_revoked_certificates();
        if list.issuer() == leaf.issuer() && named.any(|it| *it.serial() == leaf.serial) {
            return Err(CertificateError::Revoked);
        }
    }
    Ok(())
}

/// Constraints on names are not followed here, so an authority that has any has signed nothing.
fn has_signed(root: &X509Certificate<'_>, leaf: &X509Certificate<'_>) -> bool {
    root.subject() == leaf.issuer()
        && matches!(root.name_constraints(), Ok(None))
        && leaf.verify_signature(Some(root.public_key())).is_ok()
}
