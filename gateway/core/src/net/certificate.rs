//! Parses X.509 version 1 certificates, which webpki rejects. The listener and `authn` share this
//! parser so that both see the same key. It verifies nothing.

use x509_parser::certificate::{X509Certificate, X509CertificateParser};
use x509_parser::nom::Parser as _;
use x509_parser::x509::X509Version;

pub use crate::compat::of_version_one;

/// Parses `der` if it is a version 1 certificate. The input is unauthenticated, so extensions are
/// not parsed.
pub fn parse_v1(der: &[u8]) -> Option<X509Certificate<'_>> {
    let mut parser = X509CertificateParser::new().with_deep_parse_extensions(false);
    let (rest, parsed) = parser.parse(der).ok()?;
    (rest.is_empty() && parsed.version() == X509Version::V1).then_some(parsed)
}
