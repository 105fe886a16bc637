//! Finds the operating system's CA certificates.

use std::path::PathBuf;

/// Where Debian and Alpine, Red Hat, SUSE, and the BSDs keep them.
const BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The file that `SSL_CERT_FILE` names, or else the installed bundle, if there is one.
#[must_use]
pub fn system_ca_bundle() -> Option<PathBuf> {
    let named = std::env::var_os("SSL_CERT_FILE").filter(|it| !it.is_empty());
    let installed = || BUNDLES.iter().map(PathBuf::from).find(|it| it.exists());
    named.map(PathBuf::from).or_else(installed)
}
