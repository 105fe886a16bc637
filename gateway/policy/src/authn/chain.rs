//! Validates a client's certificate chain by the rules of Go's `crypto/x509`, as kube-apiserver does.
//!
//! webpki's rules differ in both directions: it ignores what a root says about itself, and rejects
//! version 1, a leaf that is a CA, `anyExtendedKeyUsage` and critical policies. Signatures and name
//! constraints are still checked by rustls. Policy trees are not evaluated, so a chain that requires
//! an explicit policy is rejected.

use std::sync::Arc;
use std::time::Duration;

use rustls::crypto::aws_lc_rs::default_provider;
use rustls::server::WebPkiClientVerifier;
use rustls::{CertificateError, RootCertStore};
use rustls_pki_types::{CertificateDer, UnixTime};
use sluice_core::net::certificate::{may_sign, parse_shallow};
use x509_parser::der_parser::asn1_rs::Any;
use x509_parser::extensions::{GeneralName, ParsedExtension, X509Extension};
use x509_parser::parse_x509_certificate;
use x509_parser::prelude::{FromDer as _, X509Certificate, X509Version};

use super::crl::Revoked;

/// The most signatures checked for one chain, as in Go.
const SIGNATURES_MAX: usize = 100;

/// Checks that a path from the leaf to one of `roots` is valid for a client at `unix_now`.
pub(super) fn verify(
    chain: &[CertificateDer<'_>],
    roots: &[CertificateDer<'_>],
    revoked: &Revoked,
    unix_now: Duration,
) -> Result<(), CertificateError> {
    let chain: Option<Vec<_>> = chain.iter().map(|der| parse_shallow(der)).collect();
    let chain = chain.unwrap_or_default();
    let (leaf, intermediates) = chain.split_first().ok_or(CertificateError::BadEncoding)?;
    let roots: Vec<_> = roots.iter().filter_map(|der| parse_shallow(der)).collect();
    let mut search = Search {
        roots: &roots,
        intermediates,
        revoked,
        unix_now,
        signatures: 0,
    };
    search.complete(&[leaf])
}

struct Search<'a> {
    roots: &'a [X509Certificate<'a>],
    intermediates: &'a [X509Certificate<'a>],
    revoked: &'a Revoked,
    unix_now: Duration,
    /// How many have been checked.
    signatures: usize,
}

impl<'a> Search<'a> {
    /// Extends `path`, which begins with the leaf, until it is valid and ends in a root.
    fn complete(&mut self, path: &[&'a X509Certificate<'a>]) -> Result<(), CertificateError> {
        let last = path.last().ok_or(CertificateError::BadEncoding)?;
        if self.roots.iter().any(|root| root.as_raw() == last.as_raw()) {
            return self.validate(path);
        }
        let mut error = CertificateError::UnknownIssuer;
        for issuer in self.roots.iter().chain(self.intermediates) {
            let is_used = path.iter().any(|used| used.as_raw() == issuer.as_raw());
            if is_used || issuer.subject().as_raw() != last.issuer().as_raw() {
                continue;
            }
            // The client chooses the intermediates, and many with the same name would multiply the
            // paths to try. The count covers the whole search.
            self.signatures += 1;
            if self.signatures <= SIGNATURES_MAX && has_signed(issuer, last) == Some(true) {
                match self.complete(&[path, &[issuer]].concat()) {
                    Ok(()) => return Ok(()),
                    Err(cause) => error = cause,
                }
            }
        }
        Err(error)
    }

    /// Checks a path whose signatures are valid. Only now are extensions parsed.
    fn validate(&self, path: &[&X509Certificate<'_>]) -> Result<(), CertificateError> {
        let mut has_names = false;
        let mut has_constrained_names = false;
        for (depth, certificate) in path.iter().enumerate() {
            let parsed = parse_x509_certificate(certificate.as_raw());
            let (_, parsed) = parsed.map_err(|_| CertificateError::BadEncoding)?;
            let is_root = depth + 1 == path.len();
            check_certificate(&parsed, is_root, self.unix_now)?;
            if depth > 0 && !may_issue(&parsed, is_root, depth - 1) {
                return Err(CertificateError::UnknownIssuer);
            }
            if let Some(issuer) = path.get(depth + 1)
                && self.revoked.contains(issuer, &parsed)
            {
                return Err(CertificateError::Revoked);
            }
            // A CA's constraints apply only to the certificates below it, so its own names are
            // noted afterwards.
            has_constrained_names |= has_names && !matches!(parsed.name_constraints(), Ok(None));
            has_names |= !matches!(parsed.subject_alternative_name(), Ok(None));
        }
        if has_constrained_names && passes_webpki(path, self.unix_now) != Some(true) {
            return Err(CertificateError::NotValidForName);
        }
        Ok(())
    }
}

/// The contents of one field of a DER sequence.
fn field(sequence: &[u8], index: usize) -> Option<&[u8]> {
    let (_, sequence) = Any::from_der(sequence).ok()?;
    let mut rest = sequence.data;
    for _ in 0..index {
        (rest, _) = Any::from_der(rest).ok()?;
    }
    let (_, field) = Any::from_der(rest).ok()?;
    Some(field.data)
}

/// `None` if rustls does not support the algorithm, such as SHA-1.
fn has_signed(issuer: &X509Certificate<'_>, child: &X509Certificate<'_>) -> Option<bool> {
    let key = issuer.public_key();
    let key_id = field(key.raw, 0)?;
    let signature_id = field(child.as_raw(), 1)?;
    let supported = default_provider().signature_verification_algorithms.all;
    let algorithm = supported.iter().find(|algorithm| {
        algorithm.public_key_alg_id().as_ref() == key_id
            && algorithm.signature_alg_id().as_ref() == signature_id
    })?;
    let verified = algorithm.verify_signature(
        &key.subject_public_key.data,
        child.tbs_certificate.as_ref(),
        &child.signature_value.data,
    );
    Some(verified.is_ok())
}

/// The rules for every certificate of a path, including the root.
fn check_certificate(
    parsed: &X509Certificate<'_>,
    is_root: bool,
    unix_now: Duration,
) -> Result<(), CertificateError> {
    if parsed.signature_algorithm != parsed.tbs_certificate.signature
        || parsed.extensions_map().is_err()
        || (parsed.version() != X509Version::V3 && !parsed.extensions().is_empty())
        || parsed.basic_constraints().is_err()
        || parsed
            .raw_serial()
            .first()
            .is_none_or(|byte| byte.cast_signed() < 0)
    {
        return Err(CertificateError::BadEncoding);
    }
    let now = i64::try_from(unix_now.as_secs()).unwrap_or(i64::MAX);
    if now < parsed.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > parsed.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    let needs_no_policy = parsed.policy_constraints().is_ok_and(|constraints| {
        is_root || constraints.is_none_or(|found| found.value.require_explicit_policy.is_none())
    });
    if !needs_no_policy || parsed.extensions().iter().any(is_unhandled) {
        return Err(CertificateError::UnhandledCriticalExtension);
    }
    match parsed.extended_key_usage() {
        Ok(None) => Ok(()),
        Ok(Some(usage)) if usage.value.any || usage.value.client_auth => Ok(()),
        _ => Err(CertificateError::InvalidPurpose),
    }
}

/// Whether an extension is critical, and Go does not accept it as such.
fn is_unhandled(extension: &X509Extension<'_>) -> bool {
    use GeneralName::{DNSName, IPAddress, RFC822Name, URI};
    let is_known =
        |name: &GeneralName<'_>| matches!(name, DNSName(_) | IPAddress(_) | RFC822Name(_) | URI(_));
    let is_handled = match extension.parsed_extension() {
        ParsedExtension::SubjectAlternativeName(names) => names.general_names.iter().any(is_known),
        ParsedExtension::NameConstraints(names) => {
            let lists = names
                .permitted_subtrees
                .iter()
                .chain(&names.excluded_subtrees);
            lists.flatten().all(|subtree| is_known(&subtree.base))
        }
        ParsedExtension::BasicConstraints(_)
        | ParsedExtension::CertificatePolicies(_)
        | ParsedExtension::CRLDistributionPoints(_)
        | ParsedExtension::ExtendedKeyUsage(_)
        | ParsedExtension::InhibitAnyPolicy(_)
        | ParsedExtension::KeyUsage(_)
        | ParsedExtension::PolicyConstraints(_)
        | ParsedExtension::PolicyMappings(_) => true,
        _ => false,
    };
    extension.critical && !is_handled
}

/// Whether a CA may have this many intermediates below it. Only a root may be of version 1.
fn may_issue(parsed: &X509Certificate<'_>, is_root: bool, intermediates: usize) -> bool {
    let constraints = parsed.basic_constraints().ok().flatten();
    let most = constraints.and_then(|found| found.value.path_len_constraint);
    may_sign(parsed.as_raw())
        && (is_root || parsed.is_ca())
        && most.is_none_or(|most| intermediates <= most as usize)
}

/// Verifies the path with webpki, which evaluates name constraints.
fn passes_webpki(path: &[&X509Certificate<'_>], unix_now: Duration) -> Option<bool> {
    let path: Vec<CertificateDer<'_>> = path.iter().map(|parsed| parsed.as_raw().into()).collect();
    let [leaf, intermediates @ .., root] = path.as_slice() else {
        return None;
    };
    let mut roots = RootCertStore::empty();
    roots.add(root.clone()).ok()?;
    let builder =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::new(default_provider()));
    let verifier = builder.build().ok()?;
    let now = UnixTime::since_unix_epoch(unix_now);
    Some(
        verifier
            .verify_client_cert(leaf, intermediates, now)
            .is_ok(),
    )
}
