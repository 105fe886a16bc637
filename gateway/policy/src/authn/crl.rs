//! Loads certificate revocation lists (CRLs), and validates them against the client CAs.
//!
//! rustls finds a CRL by its issuer's name and uses only the first. It rejects every certificate of
//! an issuer whose CRL has a bad signature, and never checks whether a root is revoked. These cases
//! are handled at load time, where the operator can get a clear error.

use std::collections::HashSet;

use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use sluice_core::net::file_or_inline::FileOrInline;
use x509_parser::error::X509Error;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// Why a CRL file cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum CrlError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Pem(#[from] rustls_pki_types::pem::Error),
    #[error(transparent)]
    Der(#[from] x509_parser::nom::Err<X509Error>),
    #[error("it contains two revocation lists from {0}")]
    DuplicateIssuer(String),
    #[error("the revocation list is not signed by client CA {0}")]
    BadSignature(String),
    #[error("{0} is not one of the client CAs")]
    UnknownIssuer(String),
    #[error("it contains no revocation list")]
    Empty,
}

/// Reads the CRLs in `from`, and removes the intermediate CAs that they revoke from `roots`.
/// Blocks.
pub(super) fn read(
    from: &FileOrInline,
    roots: &mut Vec<CertificateDer<'static>>,
) -> Result<Vec<CertificateRevocationListDer<'static>>, CrlError> {
    let pem = from.read()?;
    let authorities = roots.clone();
    let (mut lists, mut issuers) = (Vec::new(), HashSet::new());
    for der in CertificateRevocationListDer::pem_slice_iter(&pem) {
        let der = der?;
        let (_, list) = parse_x509_crl(&der)?;
        let issuer = list.issuer();
        if !issuers.insert(issuer.to_string()) {
            return Err(CrlError::DuplicateIssuer(issuer.to_string()));
        }
        let mut is_signed = false;
        for root in &authorities {
            let (_, ca) = parse_x509_certificate(root)?;
            if ca.subject() == issuer {
                let verified = list.verify_signature(ca.public_key());
                verified.map_err(|_| CrlError::BadSignature(issuer.to_string()))?;
                is_signed = true;
                continue;
            }
            // An intermediate in the CA bundle is a root to rustls, so it must be removed here.
            let mut revoked = list.iter_revoked_certificates();
            if ca.issuer() == issuer && revoked.any(|it| it.raw_serial() == ca.raw_serial()) {
                roots.retain(|it| it != root);
            }
        }
        if !is_signed {
            return Err(CrlError::UnknownIssuer(issuer.to_string()));
        }
        lists.push(der);
    }
    // A truncated file must not make revoked certificates valid again.
    if lists.is_empty() {
        return Err(CrlError::Empty);
    }
    Ok(lists)
}
