//! Client certificates: the chain is judged against one cluster's authority, and the verdict is
//! kept with the connection, so that a request costs a pointer comparison.
//!
//! As in kube-apiserver: CN is the name, every O a group, an attribute of its own the UID
//! (if present). Subject alternative names are ignored.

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
use sluice_core::net::material::Material;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{revoked, version_one};

/// How long a certificate that does not hold is not looked at again.
const REFUSED_FOR: Duration = Duration::from_secs(60);

/// Characters of the reason for that, which may quote the certificate at any length.
const REASON_MAX: usize = 400;

/// The subject attribute that carries a UID.
const UID_ATTRIBUTE: &str = "1.3.6.1.4.1.57683.2";

/// Tells one loaded authority from another: a reload must not trust verdicts of the one before.
static NEXT_GENERATION: AtomicU64 = AtomicU64::new(1);

/// Why an authority could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum ClientAuthorityError {
    /// The file cannot be read or holds no PEM certificates.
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

/// Why a client certificate does not hold.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotACaller {
    #[error("the client certificate is not trusted by this cluster: {0}")]
    Untrusted(rustls::Error),
    #[error("the client certificate cannot be read: {0}")]
    Unreadable(String),
    #[error("the client certificate has no user name: its subject has no common name")]
    Nameless,
}

/// The authorities whose client certificates count for one cluster.
#[derive(Debug)]
pub struct ClientAuthority {
    verifier: Arc<dyn ClientCertVerifier>,
    roots: Vec<CertificateDer<'static>>,
    /// Of the roots.
    expiries: Vec<Duration>,
    revoked: Vec<CertificateRevocationListDer<'static>>,
    generation: u64,
}

impl ClientAuthority {
    /// Loads the PEM certificates of a file, or of text that stands for one. Blocking.
    ///
    /// # Errors
    /// When it cannot be read, holds none, or holds one that cannot be a root.
    pub fn load(from: &Material) -> Result<Self, ClientAuthorityError> {
        Self::revoking(from, None)
    }

    /// As [`ClientAuthority::load`], without the certificates that revocation lists name. An issuer
    /// without a list has revoked nothing, and a list that is overdue still counts.
    ///
    /// # Errors
    /// As there, and when the lists cannot be read or used.
    pub fn revoking(
        from: &Material,
        lists: Option<&Material>,
    ) -> Result<Self, ClientAuthorityError> {
        let of_lists = |reason: String| ClientAuthorityError::Revocations {
            path: lists.unwrap_or(from).place().to_owned(),
            reason,
        };
        let fault = |reason: String| ClientAuthorityError::Unreadable {
            path: from.place().to_owned(),
            reason,
        };
        let pem = from.read().map_err(|e| fault(e.to_string()))?;
        let mut roots = Vec::new();
        for cert in CertificateDer::pem_slice_iter(&pem) {
            roots.push(cert.map_err(|e| fault(e.to_string()))?);
        }
        let revoked = lists.map(|lists| revoked::read(lists, &mut roots));
        let revoked = revoked.transpose().map_err(of_lists)?.unwrap_or_default();
        let mut store = RootCertStore::empty();
        for root in &roots {
            store.add(root.clone()).map_err(|e| fault(e.to_string()))?;
        }
        Self::build(store, roots, revoked).map_err(|error| match error {
            VerifierBuilderError::InvalidCrl(_) => of_lists(error.to_string()),
            _ => fault(error.to_string()),
        })
    }

    fn build(
        store: RootCertStore,
        roots: Vec<CertificateDer<'static>>,
        revoked: Vec<CertificateRevocationListDer<'static>>,
    ) -> Result<Self, VerifierBuilderError> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(store), provider)
            .with_crls(revoked.clone())
            .allow_unknown_revocation_status()
            .build()?;
        let generation = NEXT_GENERATION.fetch_add(1, Ordering::Relaxed);
        Ok(ClientAuthority {
            verifier,
            expiries: roots.iter().map(expiry).collect(),
            roots,
            revoked,
            generation,
        })
    }

    /// A copy with some of the roots; `None` if none is left.
    pub(super) fn filtered(
        &self,
        keeps: impl Fn(&CertificateDer<'static>) -> bool,
    ) -> Option<Self> {
        let roots: Vec<_> = self.roots.iter().filter(|it| keeps(it)).cloned().collect();
        let mut store = RootCertStore::empty();
        store.add_parsable_certificates(roots.iter().cloned());
        Self::build(store, roots, self.revoked.clone()).ok()
    }

    /// The roots under which a client's chain is valid at `wall`, the time since the Unix epoch.
    #[must_use]
    pub fn issuers_of(
        &self,
        chain: &[CertificateDer<'static>],
        wall: Duration,
    ) -> Vec<CertificateDer<'static>> {
        let is_issuer = |root: &&CertificateDer<'static>| {
            let alone = self.filtered(|it| it == *root);
            alone.is_some_and(|it| it.judge(chain, wall).is_ok())
        };
        self.roots.iter().filter(is_issuer).cloned().collect()
    }

    /// The roots, for a listener's request for certificates.
    #[must_use]
    pub fn roots(&self) -> &[CertificateDer<'static>] {
        &self.roots
    }

    /// Who a chain stands for, or why for nobody; judged once a connection, which keeps the verdict
    /// in `slot`, and authority, and again once the leaf has run out.
    pub(super) fn judge_once(
        &self,
        slot: &ArcSwapOption<KnownCaller>,
        chain: &[CertificateDer<'static>],
        wall: Duration,
    ) -> Result<Arc<UserInfo>, Arc<str>> {
        if let Some(known) = slot.load().as_ref()
            && known.authority == self.generation
            && wall < known.until
        {
            return known.verdict.clone();
        }
        let (verdict, until) = match self.judge(chain, wall) {
            Ok((user, until)) => (Ok(Arc::new(user)), until),
            // It may hold later: a clock that was wrong, a certificate that begins.
            Err(why) => (
                Err(Arc::from(format!("{:.REASON_MAX$}", why.to_string()))),
                wall.saturating_add(REFUSED_FOR),
            ),
        };
        let known = KnownCaller {
            authority: self.generation,
            until,
            verdict: verdict.clone(),
        };
        slot.store(Some(Arc::new(known)));
        verdict
    }

    /// Judges a chain, leaf first: who it stands for, and until when. Unlike webpki, kube-apiserver
    /// also checks when a root expires.
    fn judge(
        &self,
        chain: &[CertificateDer<'static>],
        wall: Duration,
    ) -> Result<(UserInfo, Duration), NotACaller> {
        let (user, until) = match self.expiries.iter().any(|it| *it < wall) {
            true => {
                let expired = NotACaller::Untrusted(rustls::CertificateError::Expired.into());
                let current = self.filtered(|it| expiry(it) >= wall).ok_or(expired)?;
                current.verify(chain, wall)?
            }
            false => self.verify(chain, wall)?,
        };
        let issuers = chain.iter().skip(1).map(expiry);
        let later = issuers
            .chain(self.expiries.iter().copied())
            .filter(|it| *it >= wall);
        Ok((user, later.fold(until, Duration::min)))
    }

    fn verify(
        &self,
        chain: &[CertificateDer<'static>],
        wall: Duration,
    ) -> Result<(UserInfo, Duration), NotACaller> {
        let Some((leaf, intermediates)) = chain.split_first() else {
            return Err(NotACaller::Unreadable("the chain is empty".to_owned()));
        };
        let verified =
            self.verifier
                .verify_client_cert(leaf, intermediates, UnixTime::since_unix_epoch(wall));
        let parsed = match verified {
            Ok(_) => {
                X509Certificate::from_der(leaf)
                    .map_err(|e| NotACaller::Unreadable(e.to_string()))?
                    .1
            }
            Err(error) => {
                let old = certificate::of_version_one(leaf).ok_or(NotACaller::Untrusted(error))?;
                version_one::verify(&old, &self.roots, &self.revoked, wall)
                    .map_err(|error| NotACaller::Untrusted(error.into()))?;
                old
            }
        };
        let until = parsed.validity().not_after.timestamp();
        let until = Duration::from_secs(u64::try_from(until).unwrap_or(0));
        Ok((read_subject(&parsed, leaf)?, until))
    }
}

/// As time since the Unix epoch.
fn expiry(der: &CertificateDer<'_>) -> Duration {
    X509Certificate::from_der(der).map_or(Duration::MAX, |(_, parsed)| {
        let seconds = parsed.validity().not_after.timestamp();
        Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
    })
}

fn read_subject(
    parsed: &X509Certificate<'_>,
    leaf: &CertificateDer<'_>,
) -> Result<UserInfo, NotACaller> {
    let text = |attribute: &x509_parser::x509::AttributeTypeAndValue<'_>| {
        attribute
            .as_str()
            .map(str::to_owned)
            .map_err(|e| NotACaller::Unreadable(e.to_string()))
    };
    let subject = parsed.subject();
    // The last common name wins where there are several, as in Go.
    let name = match subject.iter_common_name().last() {
        Some(attribute) => text(attribute)?,
        None => String::new(),
    };
    if name.is_empty() {
        return Err(NotACaller::Nameless);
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
            return Err(NotACaller::Unreadable(
                "its subject has several UIDs".to_owned(),
            ));
        }
    };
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
