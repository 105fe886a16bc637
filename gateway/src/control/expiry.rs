//! Detects expired leaf certificates, at startup and for `sluice check`.
//!
//! They do not prevent a start, because a running gateway picks up the renewed certificate by
//! itself. Files that cannot be read or parsed are reported by the code that loads them.

use std::time::Duration;

use sluice_config::{GatewayConfig, RuleSet};
use x509_parser::parse_x509_certificate;

use super::certificates::{WEBHOOK_KEY, of_cluster, of_listeners, of_others};
use crate::live::certificates::{CertificateFile, Usage, parse};

/// A warning for each listener's certificate that has expired at `wall`, the time since the Unix
/// epoch. That of the guards' webhook is left to the live checks, which log it at each reload.
#[must_use]
pub fn expired(config: &GatewayConfig, wall: Duration) -> Vec<String> {
    let files = of_listeners(config).into_iter();
    let files = files.filter(|file| file.key != WEBHOOK_KEY);
    files.filter_map(|file| warning(&file, wall)).collect()
}

/// As [`expired`], for every leaf certificate. With `is_live`, without those that the live checks
/// report as errors.
pub(crate) fn expired_leaves(
    config: &GatewayConfig,
    rules: &RuleSet,
    is_live: bool,
    wall: Duration,
) -> Vec<String> {
    let mut files = of_others(config);
    if !is_live {
        files.extend(of_listeners(config));
        files.extend(
            rules
                .clusters
                .iter()
                .flat_map(|cluster| of_cluster(cluster)),
        );
    }
    let warnings = files.iter().filter_map(|file| warning(file, wall));
    warnings.collect()
}

fn warning(certificate: &CertificateFile, wall: Duration) -> Option<String> {
    let CertificateFile { key, file, usage } = certificate;
    let peers = match usage {
        Usage::Server => "clients",
        Usage::Client => "servers",
        Usage::Authorities | Usage::Token => return None,
    };
    let chain = parse(&file.read().ok()?);
    let (_, leaf) = parse_x509_certificate(chain.first()?).ok()?;
    let path = file.location().display();
    let not_after = leaf.validity().not_after;
    let seconds = u64::try_from(not_after.timestamp()).unwrap_or(0);
    (Duration::from_secs(seconds) < wall).then(|| {
        format!("{key}: the certificate in {path} has expired at {not_after}; {peers} reject it until it is renewed")
    })
}
