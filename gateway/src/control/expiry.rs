//! Detects expired certificates of the gateway's own listeners.
//!
//! They are reported at startup and by `sluice check`, but do not prevent a start, because a
//! running gateway picks up the renewed certificate by itself. Files that cannot be read or parsed
//! are reported by the code that loads them.

use std::path::Path;
use std::time::Duration;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use sluice_config::GatewayConfig;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;

/// A warning for each certificate that has expired at `wall`, the time since the Unix epoch.
#[must_use]
pub fn expired(config: &GatewayConfig, wall: Duration) -> Vec<String> {
    let mut files = vec![("listen", config.listen.tls.cert_file.as_path())];
    let admin = config.admin.as_ref();
    files.extend(admin.map(|admin| ("admin", admin.tls.cert_file.as_path())));
    let etcd = config.metastore.as_ref().and_then(|store| {
        let etcd = store.value.etcd.as_ref()?;
        let tls = etcd.value.tls.as_ref()?;
        Some(("metastore.etcd", tls.cert_file.as_path()))
    });
    files.extend(etcd);
    files
        .into_iter()
        .filter_map(|(listener, file)| {
            let not_after = expired_at(file, wall)?;
            Some(format!(
                "{listener}.tls.certFile: the certificate in {} has expired at {not_after}; clients reject it until it is renewed",
                file.display()
            ))
        })
        .collect()
}

/// The expiry time of the file's leaf certificate, if it has passed.
fn expired_at(file: &Path, wall: Duration) -> Option<String> {
    let leaf = CertificateDer::from_pem_file(file).ok()?;
    let (_, leaf) = X509Certificate::from_der(&leaf).ok()?;
    let not_after = leaf.validity().not_after;
    let seconds = u64::try_from(not_after.timestamp()).unwrap_or(0);
    (Duration::from_secs(seconds) < wall).then(|| not_after.to_string())
}
