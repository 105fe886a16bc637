//! Validity periods and key usages of the configured certificates.

use std::net::IpAddr;
use std::time::Duration;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::server::ParsedCertificate;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, UnixTime};
use sha2::{Digest as _, Sha256};
use sluice_core::net::FileOrInline;
use sluice_core::net::certificate::parse_shallow;
use sluice_core::net::tls::{Pem, client_config};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

use super::{Finding, token};

/// Enough notice to renew a certificate by hand. Short-lived ones get a tenth of their lifetime.
pub(crate) const NOTICE_SECONDS: i64 = 30 * 86_400;

/// What a certificate file is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    Server,
    Client,
    /// A bundle, in which one valid certificate is enough.
    Authorities,
    /// Not a certificate, but the gateway's bearer token.
    Token,
}

/// A configured certificate file.
#[derive(PartialEq)]
pub(crate) struct CertificateFile {
    /// The configuration key that names it.
    pub(crate) key: String,
    pub(crate) file: FileOrInline,
    pub(crate) usage: Usage,
}

/// A certificate file and the file of its private key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CertificateAndKey {
    pub(crate) certificate: FileOrInline,
    pub(crate) key: FileOrInline,
}

/// The well-formed certificates of a PEM text.
pub(crate) fn parse(pem: &[u8]) -> Vec<CertificateDer<'static>> {
    let all = CertificateDer::pem_slice_iter(pem);
    all.map_while(Result::ok).collect()
}

/// The reverse of [`parse`].
pub(crate) fn to_pem(certificates: &[CertificateDer<'_>]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    let block = |it: &CertificateDer<'_>| pem::Pem::new("CERTIFICATE", it.as_ref());
    let blocks: Vec<_> = certificates.iter().map(block).collect();
    pem::encode_many_config(&blocks, config)
}

/// The common name of the first certificate.
pub(crate) fn common_name(file: &FileOrInline) -> Option<String> {
    let all = parse(&file.read().ok()?);
    let (_, leaf) = parse_x509_certificate(all.first()?).ok()?;
    let name = leaf.subject().iter_common_name().next()?;
    name.as_str().ok().map(str::to_owned)
}

/// The DNS names and IP addresses for which a certificate is valid.
pub(crate) fn names_in(certificate: &X509Certificate<'_>) -> Vec<String> {
    let extension = certificate.subject_alternative_name().ok().flatten();
    let names = extension.iter().flat_map(|it| &it.value.general_names);
    let names = names.filter_map(|name| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let ip = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            ip.ok().map(|it| it.to_string())
        }
        _ => None,
    });
    names.collect()
}

/// The subject and a short SHA-256 fingerprint, since successive CAs often have the same name.
pub(crate) fn describe(certificate: &CertificateDer<'_>) -> String {
    let parsed = parse_x509_certificate(certificate);
    let subject = parsed.map(|(_, it)| it.subject().to_string());
    let digest = Sha256::digest(certificate);
    let digest: Vec<_> = digest
        .iter()
        .take(4)
        .map(|it| format!("{it:02X}"))
        .collect();
    format!("{:?} ({})", subject.unwrap_or_default(), digest.join(":"))
}

/// Whether one of `cas` is `ca`, or a reissued or cross-signed copy of it.
pub(crate) fn has_copy(cas: &[CertificateDer<'_>], ca: &CertificateDer<'_>) -> bool {
    let key = |der: &[u8]| Some(parse_shallow(der)?.public_key().raw.to_vec());
    cas.iter().any(|other| key(other) == key(ca))
}

/// Whether `ca` has signed one of `cas`, other than a copy of itself.
pub(crate) fn is_parent(ca: &CertificateDer<'_>, cas: &[CertificateDer<'_>]) -> bool {
    parse_shallow(ca).is_some_and(|ca| {
        let key = ca.public_key();
        let mut children = cas.iter().filter_map(|der| parse_shallow(der));
        children.any(|child| child.public_key() != key && child.verify_signature(Some(key)).is_ok())
    })
}

/// Whether the files hold a certificate and its key.
pub(super) fn is_pair(certificate: &FileOrInline, key: &FileOrInline) -> bool {
    let (Ok(certificate_text), Ok(key_text)) = (certificate.read(), key.read()) else {
        return false;
    };
    let pem = |file, text| Pem { file, text };
    let certificate = pem(certificate.location(), &certificate_text);
    client_config(
        certificate,
        Some((certificate, pem(key.location(), &key_text))),
    )
    .is_ok()
}

/// Why a client with these CAs rejects a serving certificate. Unreadable files give `None`.
pub(crate) fn distrust(
    certificate: &FileOrInline,
    authorities: &FileOrInline,
    wall: Duration,
) -> Option<rustls::Error> {
    let chain = parse(&certificate.read().ok()?);
    let (leaf, intermediates) = chain.split_first()?;
    let file = authorities.location();
    let text = &authorities.read().ok()?;
    // Go trusts a certificate that is itself among the CAs.
    if parse(text).contains(leaf) {
        return None;
    }
    let roots = Pem { file, text }.roots().ok()?;
    let leaf = ParsedCertificate::try_from(leaf).ok()?;
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let algorithms = provider.signature_verification_algorithms.all;
    let now = UnixTime::since_unix_epoch(wall);
    verify_server_cert_signed_by_trust_anchor(&leaf, &roots, intermediates, now, algorithms).err()
}

/// Verifies the gateway's certificate as a cluster's clients do. Unless their CAs are `declared`,
/// they are assumed to be the apiservers', and a failure is only a warning.
pub(crate) fn check_trust(
    cluster: &str,
    certificate: &FileOrInline,
    declared: Option<&FileOrInline>,
    of_apiservers: Option<&FileOrInline>,
    wall: Duration,
) -> Option<Finding> {
    let authorities = declared.or(of_apiservers)?;
    let error = distrust(certificate, authorities, wall)?;
    let file = certificate.location().display();
    let ca = authorities.location().display();
    Some(Finding {
        is_error: declared.is_some(),
        subject: format!("cluster {cluster}"),
        problem: format!("clients that use {ca} would not trust {file}: {error}"),
        fix: "issue it from the CA in the clients' kubeconfigs, and name that CA in spec.clients.servingCAFile".to_owned(),
    })
}

/// `wall` is the time since the Unix epoch. Unreadable files are reported by whatever uses them.
pub(crate) fn check_all(files: &[CertificateFile], wall: Duration) -> Vec<Finding> {
    let now = i64::try_from(wall.as_secs()).unwrap_or(i64::MAX);
    files.iter().flat_map(|it| check(it, now)).collect()
}

fn check(file: &CertificateFile, now: i64) -> Vec<Finding> {
    if file.usage == Usage::Token {
        return Vec::from_iter(token::check(&file.key, &file.file, now));
    }
    let all = parse(&file.file.read().unwrap_or_default());
    let parsed = all.iter().filter_map(|it| parse_x509_certificate(it).ok());
    let mut parsed = parsed.map(|(_, it)| it);
    let certificate = match file.usage {
        Usage::Authorities => parsed.max_by_key(|it| it.validity().not_after.timestamp()),
        _ => parsed.next(),
    };
    let Some(certificate) = certificate else {
        return Vec::new();
    };
    let name = format!("the certificate in {}", file.file.location().display());
    let key = &file.key;
    let validity = certificate.validity();
    let from = validity.not_before;
    let until = validity.not_after;
    let notice = NOTICE_SECONDS.min((until.timestamp() - from.timestamp()) / 10);
    let renew = "renew it, in a site with `sluice init --renew` and `sluice push`; a running gateway picks up the new file";
    let mut findings = Vec::new();
    if until.timestamp() < now {
        let problem = format!("{name} expired at {until}");
        findings.push(Finding::error(key, problem, renew));
    } else if from.timestamp() > now {
        let problem = format!("{name} is not valid before {from}");
        let fix = "correct the clock of this host, or issue the certificate again";
        findings.push(Finding::error(key, problem, fix));
    } else if until.timestamp() - now < notice {
        let problem = format!("{name} expires at {until}");
        findings.push(Finding::warning(key, problem, renew));
    }
    if let Some(usage) = missing_usage(&certificate, file.usage) {
        let problem = format!("{name} lacks the usage {usage}");
        let fix = format!("issue it with extendedKeyUsage={usage}");
        findings.push(Finding::error(key, problem, fix));
    }
    findings
}

/// A certificate without the extension has every usage.
fn missing_usage(certificate: &X509Certificate<'_>, usage: Usage) -> Option<&'static str> {
    let has = certificate.extended_key_usage().ok()??.value;
    match usage {
        Usage::Server if !has.any && !has.server_auth => Some("serverAuth"),
        Usage::Client if !has.any && !has.client_auth => Some("clientAuth"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, KeyPair, date_time_ymd};

    use super::*;

    fn client_certificate(from: i32, until: i32) -> String {
        let mut params = CertificateParams::default();
        params.not_before = date_time_ymd(from, 1, 1);
        params.not_after = date_time_ymd(until, 1, 1);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        params.self_signed(&key).unwrap().pem()
    }

    #[test]
    fn dates_and_usages_are_reported() {
        let now = date_time_ymd(2030, 12, 20).unix_timestamp();
        let old = client_certificate(2020, 2021);
        let good = client_certificate(2030, 2040);
        let early = client_certificate(2035, 2040);
        let ending = client_certificate(2030, 2031);
        let both = format!("{old}{good}");
        for (pem, usage, expected) in [
            (&good, Usage::Client, None),
            (&both, Usage::Authorities, None),
            (&both, Usage::Client, Some((true, "expired at"))),
            (&good, Usage::Server, Some((true, "serverAuth"))),
            (&early, Usage::Client, Some((true, "not valid before"))),
            (&ending, Usage::Client, Some((false, "expires at"))),
        ] {
            let file = CertificateFile {
                key: "key".to_owned(),
                file: FileOrInline::inline("a.crt".into(), pem.as_bytes().into()),
                usage,
            };
            match (check(&file, now).as_slice(), expected) {
                ([], None) => {}
                ([it], Some((is_error, words)))
                    if it.is_error == is_error && it.problem.contains(words) => {}
                (found, _) => panic!("{found:?}, not {expected:?}"),
            }
        }
    }
}
