//! Finds the path from a version 1 certificate to a root. webpki cannot start from such a leaf.

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};
use sluice_metastore::etcd::x509_v1;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::parse_x509_certificate;
use x509_parser::x509::X509Version;

/// As in webpki. The search checks at most the square of this many signatures.
const INTERMEDIATES_MAX: usize = 6;

/// Verifies a server's version 1 certificate. Of the CAs that could have signed a certificate, only
/// the first is followed.
pub(super) fn verify(
    leaf: &X509Certificate<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<(), CertificateError> {
    match x509_v1::verify_certificate(leaf, roots, now) {
        Err(CertificateError::UnknownIssuer) => {}
        result => return result,
    }
    let intermediates = intermediates
        .get(..INTERMEDIATES_MAX)
        .unwrap_or(intermediates);
    x509_v1::verify_certificate(leaf, intermediates, now)?;
    let intermediates = parse_all(intermediates);
    let roots = parse_all(roots);
    let mut subject = leaf;
    for (below, _) in (0..).zip(&intermediates) {
        let mut issuers = intermediates.iter().filter(|it| it.is_ca());
        let Some(issuer) = issuers.find(|it| has_signed(it, subject, below)) else {
            break;
        };
        x509_v1::verify_dates(issuer, now)?;
        let is_root = |it: &&X509Certificate<'_>| it.is_ca() || it.version() == X509Version::V1;
        let mut roots = roots.iter().filter(is_root);
        if roots.any(|it| has_signed(it, issuer, below + 1)) {
            return Ok(());
        }
        subject = issuer;
    }
    Err(CertificateError::UnknownIssuer)
}

fn parse_all<'a>(all: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
    let parsed = all.iter().filter_map(|it| parse_x509_certificate(it).ok());
    parsed.map(|(_rest, certificate)| certificate).collect()
}

/// `below` counts the CAs between `issuer` and the leaf. A constraint that is not evaluated here
/// rejects the issuer.
fn has_signed(issuer: &X509Certificate<'_>, subject: &X509Certificate<'_>, below: u32) -> bool {
    let mut extensions = issuer.extensions().iter();
    let is_permitted = extensions.all(|extension| match extension.parsed_extension() {
        ParsedExtension::BasicConstraints(it) => {
            it.path_len_constraint.is_none_or(|max| below <= max)
        }
        ParsedExtension::KeyUsage(it) => it.key_cert_sign(),
        ParsedExtension::ExtendedKeyUsage(it) => it.server_auth,
        ParsedExtension::NameConstraints(_) | ParsedExtension::ParseError { .. } => false,
        _ => !extension.critical,
    });
    let algorithm = &subject.signature_algorithm.algorithm;
    is_permitted
        && issuer.subject() == subject.issuer()
        && ![OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(algorithm)
        && subject.verify_signature(Some(issuer.public_key())).is_ok()
}
