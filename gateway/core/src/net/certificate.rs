//! Reads the certificates that webpki does not, for the listener and for `authn` alike: both have to see
//! the same key in the same bytes. It judges nothing.

use x509_parser::certificate::{X509Certificate, X509CertificateParser};
use x509_parser::nom::Parser as _;
use x509_parser::x509::X509Version;

/// It, if it is of X.509 version 1. These are a stranger's bytes: no extension is looked into.
pub fn of_version_one(der: &[u8]) -> Option<X509Certificate<'_>> {
    let mut parser = X509CertificateParser::new().with_deep_parse_extensions(false);
    let (rest, parsed) = parser.parse(der).ok()?;
    (rest.is_empty() && parsed.version() == X509Version::V1).then_some(parsed)
}
