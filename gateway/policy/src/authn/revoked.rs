//! Revocation lists, held against their authorities when they are loaded.
//!
//! The verifier finds a list by its issuer's name, looks at the first alone, refuses every certificate
//! of an issuer whose list is badly signed, and asks nothing about its roots. What would go wrong so,
//! at each request and in silence, is seen to here. Bounded by what operators write.

use std::collections::HashSet;

use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use sluice_core::net::material::Material;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// The lists of a file; the intermediates that they name are taken out of `roots`. Blocking.
pub(super) fn read(
    from: &Material,
    roots: &mut Vec<CertificateDer<'static>>,
) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    let pem = from.read().map_err(|e| e.to_string())?;
    let authorities = roots.clone();
    let (mut lists, mut issuers) = (Vec::new(), HashSet::new());
    for der in CertificateRevocationListDer::pem_slice_iter(&pem) {
        let der = der.map_err(|e| e.to_string())?;
        let (_, list) = parse_x509_crl(&der).map_err(|e| e.to_string())?;
        let issuer = list.issuer();
        if !issuers.insert(issuer.to_string()) {
            return Err(format!("it contains two revocation lists from {issuer}"));
        }
        let mut is_signed = false;
        for root in &authorities {
            let (_, ca) = parse_x509_certificate(root).map_err(|e| e.to_string())?;
            if ca.subject() == issuer {
                let verified = list.verify_signature(ca.public_key());
                verified.map_err(|_| {
                    format!("the revocation list is not signed by client CA {issuer}")
                })?;
                is_signed = true;
                continue;
            }
            let mut named = list.iter_revoked_certificates();
            if ca.issuer() == issuer && named.any(|it| it.raw_serial() == ca.raw_serial()) {
                roots.retain(|it| it != root);
            }
        }
        if !is_signed {
            return Err(format!("{issuer} is not one of the client CAs"));
        }
        lists.push(der);
    }
    // An emptied file must not let the revoked in again.
    if lists.is_empty() {
        return Err("it contains no revocation list".to_owned());
    }
    Ok(lists)
}
