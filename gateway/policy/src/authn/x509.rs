//! Verifies client certificates against one cluster's CAs.
//!
//! The result is cached on the connection, so later requests need no cryptography. As in
//! kube-apiserver, the subject's CN is the user name, each O is a group, and an optional attribute
//! holds the UID. Subject alternative names are ignored.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use rustls::RootCertStore;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use sha2::{Digest as _, Sha256};
use sluice_core::context::KnownCaller;
use sluice_core::identity::{UserInfo, add_authenticated_group};
use sluice_core::net::certificate;
use sluice_core::net::file_or_inline::FileOrInline;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{crl, x509_v1};

/// How long the rejection of a certificate is cached.
const REJECTION_LIFETIME: Duration = Duration::from_secs(60);

/// The most characters kept of a rejection's reason, which can quote a certificate at any length.
const REASON_MAX: usize = 400;

/// The subject attribute that carries a UID.
const UID_ATTRIBUTE: &str = "1.3.6.1.4.1.57683.2";

/// Numbers the loaded CA bundles, so that results cached before a reload are not reused.
static NEXT_GENERATION: AtomicU64 = AtomicU64::new(1);

/// Why the client CAs could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum ClientAuthorityError {
    /// The file cannot be read, or contains no usable PEM certificates.
    #[error("cannot read client CA certificates from {path}: {reason}")]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// The file of revocation lists cannot be used.
    #[error(
        "cannot use {path}: {reason}; give each client CA's own revocation list, version 2, PEM"
    )]
    Revocations {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
}

/// Why a client certificate is rejected.
#[derive(Debug, thiserror::Error)]
pub(super) enum CertificateRejection {
    #[error("the client certificate is not trusted by this cluster: {0}")]
    Untrusted(rustls::Error),
    #[error("the client certificate cannot be read: {0}")]
    Unreadable(String),
    #[error("the client certificate has no user name: its subject has no common name")]
    NoCommonName,
}

/// The CAs whose client certificates one cluster accepts, with their revocation lists.
#[derive(Debug)]
pub struct ClientAuthority {
    verifier: Arc<dyn ClientCertVerifier>,
    roots: Vec<CertificateDer<'static>>,
    /// When each root expires, as time since the Unix epoch.
    expiries: Vec<Duration>,
    crls: Vec<CertificateRevocationListDer<'static>>,
    generation: u64,
}

impl ClientAuthority {
    /// Loads PEM certificates from a file or from inline text. Blocks.
    ///
    /// # Errors
    /// They cannot be read, there are none, or one cannot be used as a root.
    pub fn load(from: &FileOrInline) -> Result<Self, ClientAuthorityError> {
        Self::load_with_crls(from, None)
    }

    /// Like [`ClientAuthority::load`], and also rejects the certificates that the revocation lists
    /// in `lists` name. A CA without a list is still trusted, and a list still applies after its
    /// `nextUpdate` time.
    ///
    /// # Errors
    /// As for [`ClientAuthority::load`], or the lists are unreadable or invalid.
    pub fn load_with_crls(
        from: &FileOrInline,
        lists: Option<&FileOrInline>,
    ) -> Result<Self, ClientAuthorityError> {
        let crl_error = |reason: String| ClientAuthorityError::Revocations {
            path: lists.unwrap_or(from).location().to_owned(),
            reason,
        };
        let ca_error = |reason: String| ClientAuthorityError::Unreadable {
            path: from.location().to_owned(),
            reason,
        };
        let pem = from.read().map_err(|e| ca_error(e.to_string()))?;
        let mut roots = Vec::new();
        for cert in CertificateDer::pem_slice_iter(&pem) {
            roots.push(cert.map_err(|e| ca_error(e.to_string()))?);
        }
        let crls = lists.map(|lists| crl::read(lists, &mut roots));
        let crls = crls
            .transpose()
            .map_err(|e| crl_error(e.to_string()))?
            .unwrap_or_default();
        let mut store = RootCertStore::empty();
        for root in &roots {
            store
                .add(root.clone())
                .map_err(|e| ca_error(e.to_string()))?;
        }
        Self::build(store, roots, crls).map_err(|error| match error {
            VerifierBuilderError::InvalidCrl(_) => crl_error(error.to_string()),
            _ => ca_error(error.to_string()),
        })
    }

    fn build(
        store: RootCertStore,
        roots: Vec<CertificateDer<'static>>,
        crls: Vec<CertificateRevocationListDer<'static>>,
    ) -> Result<Self, VerifierBuilderError> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(store), provider)
            .with_crls(crls.clone())
            .allow_unknown_revocation_status()
            .build()?;
        let generation = NEXT_GENERATION.fetch_add(1, Ordering::Relaxed);
        Ok(ClientAuthority {
            verifier,
            expiries: roots.iter().map(expiry).collect(),
            roots,
            crls,
            generation,
        })
    }

    /// A copy with only the roots that `keeps` accepts, or `None` if none is left.
    pub(super) fn filtered(
        &self,
        keeps: impl Fn(&CertificateDer<'static>) -> bool,
    ) -> Option<Self> {
        let roots: Vec<_> = self.roots.iter().filter(|it| keeps(it)).cloned().collect();
        let mut store = RootCertStore::empty();
        store.add_parsable_certificates(roots.iter().cloned());
        Self::build(store, roots, self.crls.clone()).ok()
    }

    /// The roots under which a client's chain is valid at `unix_now`, the time since the Unix
    /// epoch.
    #[must_use]
    pub fn issuers_of(
        &self,
        chain: &[CertificateDer<'static>],
        unix_now: Duration,
    ) -> Vec<CertificateDer<'static>> {
        let is_issuer = |root: &&CertificateDer<'static>| {
            let alone = self.filtered(|it| it == *root);
            alone.is_some_and(|it| it.verify(chain, unix_now).is_ok())
        };
        self.roots.iter().filter(is_issuer).cloned().collect()
    }

    /// The roots, which a listener advertises when it requests a client certificate.
    #[must_use]
    pub fn roots(&self) -> &[CertificateDer<'static>] {
        &self.roots
    }

    /// Returns the user of a chain, or why it is rejected.
    ///
    /// The result is cached in the connection's `slot` until the CAs are reloaded or a certificate
    /// expires.
    pub(super) fn verify_cached(
        &self,
        slot: &ArcSwapOption<KnownCaller>,
        chain: &[CertificateDer<'static>],
        unix_now: Duration,
    ) -> Result<Arc<UserInfo>, Arc<str>> {
        if let Some(known) = slot.load().as_ref()
            && known.authority == self.generation
            && unix_now < known.until
        {
            return known.verdict.clone();
        }
        let (result, until) = match self.verify(chain, unix_now) {
            Ok((user, until)) => (Ok(Arc::new(user)), until),
            // Cache a rejection only briefly: the certificate may not be valid yet, or the clock
            // may be wrong.
            Err(reason) => (
                Err(Arc::from(format!("{:.REASON_MAX$}", reason.to_string()))),
                unix_now.saturating_add(REJECTION_LIFETIME),
            ),
        };
        let known = KnownCaller {
            authority: self.generation,
            until,
            verdict: result.clone(),
        };
        slot.store(Some(Arc::new(known)));
        result
    }

    /// Verifies a chain, leaf first. Returns its user, and when to verify it again.
    fn verify(
        &self,
        chain: &[CertificateDer<'static>],
        unix_now: Duration,
    ) -> Result<(UserInfo, Duration), CertificateRejection> {
        // webpki ignores a root's expiry and kube-apiserver does not, so exclude expired roots.
        let (user, until) = match self.expiries.iter().any(|it| *it < unix_now) {
            true => {
                let expired =
                    CertificateRejection::Untrusted(rustls::CertificateError::Expired.into());
                let current = self.filtered(|it| expiry(it) >= unix_now).ok_or(expired)?;
                current.verify_with_all_roots(chain, unix_now)?
            }
            false => self.verify_with_all_roots(chain, unix_now)?,
        };
        // The verifier does not return the chain that it built, so verify again when any possible
        // issuer expires.
        let issuers = chain.iter().skip(1).map(expiry);
        let later = issuers
            .chain(self.expiries.iter().copied())
            .filter(|it| *it >= unix_now);
        Ok((user, later.fold(until, Duration::min)))
    }

    fn verify_with_all_roots(
        &self,
        chain: &[CertificateDer<'static>],
        unix_now: Duration,
    ) -> Result<(UserInfo, Duration), CertificateRejection> {
        let Some((leaf, intermediates)) = chain.split_first() else {
            return Err(CertificateRejection::Unreadable(
                "the chain is empty".to_owned(),
            ));
        };
        let verified = self.verifier.verify_client_cert(
            leaf,
            intermediates,
            UnixTime::since_unix_epoch(unix_now),
        );
        let parsed = match verified {
            Ok(_) => {
                X509Certificate::from_der(leaf)
                    .map_err(|e| CertificateRejection::Unreadable(e.to_string()))?
                    .1
            }
            Err(error) => {
                // webpki rejects every version 1 certificate, so those are verified separately.
                let v1 =
                    certificate::parse_v1(leaf).ok_or(CertificateRejection::Untrusted(error))?;
                x509_v1::verify(&v1, &self.roots, &self.crls, unix_now)
                    .map_err(|error| CertificateRejection::Untrusted(error.into()))?;
                v1
            }
        };
        let until = parsed.validity().not_after.timestamp();
        let until = Duration::from_secs(u64::try_from(until).unwrap_or(0));
        Ok((read_subject(&parsed, leaf)?, until))
    }
}

/// When a certificate expires, as time since the Unix epoch. `Duration::MAX` if it is unparsable.
fn expiry(der: &CertificateDer<'_>) -> Duration {
    X509Certificate::from_der(der).map_or(Duration::MAX, |(_, parsed)| {
        let seconds = parsed.validity().not_after.timestamp();
        Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
    })
}

/// Builds the user from a certificate's subject.
fn read_subject(
    parsed: &X509Certificate<'_>,
    leaf: &CertificateDer<'_>,
) -> Result<UserInfo, CertificateRejection> {
    let text = |attribute: &x509_parser::x509::AttributeTypeAndValue<'_>| {
        attribute
            .as_str()
            .map(str::to_owned)
            .map_err(|e| CertificateRejection::Unreadable(e.to_string()))
    };
    let subject = parsed.subject();
    // The last common name wins where there are several, as in Go.
    let name = match subject.iter_common_name().last() {
        Some(attribute) => text(attribute)?,
        None => String::new(),
    };
    if name.is_empty() {
        return Err(CertificateRejection::NoCommonName);
    }
    let mut groups = subject
        .iter_organization()
        .map(text)
        .collect::<Result<Vec<_>, _>>()?;
    add_authenticated_group(&name, &mut groups);
    let mut uids = subject
        .iter_attributes()
        .filter(|a| a.attr_type().to_id_string() == UID_ATTRIBUTE);
    let uid = match (uids.next(), uids.next()) {
        (None, _) => String::new(),
        (Some(attribute), None) => text(attribute)?,
        (Some(_), Some(_)) => {
            return Err(CertificateRejection::Unreadable(
                "its subject has several UIDs".to_owned(),
            ));
        }
    };
    // kube-apiserver adds the same fingerprint, which identifies the certificate in audit logs.
    let digest: String = Sha256::digest(leaf)
        .iter()
        .map(|b| format!("{b:02x}"))
        .collect();
    let credential = (
        "authentication.kubernetes.io/credential-id".to_owned(),
        vec![format!("X509SHA256={digest}")],
    );
    Ok(UserInfo {
        name,
        uid,
        groups,
        extra: vec![credential],
    })
}
