//! The TLS configuration of a listener, which can be replaced while it serves.
//!
//! The server certificate is chosen by SNI, or by the local address for clients that dial an IP
//! address. A client certificate is optional, and `authn` decides later whom it identifies for
//! which cluster. As with kube-apiserver, a certificate from an unknown CA does not fail the
//! handshake, so that its client can still use a token; only possession of the key is proven here.
//! A listener without `authn` behind it uses [`ClientCertificates::OfAuthorities`] instead.
//!
//! Early data is never accepted. A new [`TlsSpec`] starts with an empty session store, so sessions
//! resume only under the configuration and CAs that created them.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, ResolvesServerCert, ServerConfig, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use sha2::{Digest as _, Sha256};
use sluice_core::net::certificate::parse_shallow;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use super::deferred_verifier::DeferredVerifier;

/// Sessions stored for resumption, about 3 KiB each: enough for a few hundred nodes that reconnect
/// within a minute.
const SESSIONS: usize = 1024;

/// A server certificate with its key, both PEM.
#[derive(Clone)]
pub struct ServerIdentity {
    /// The chain, leaf first.
    pub certificate_pem: Vec<u8>,
    /// PKCS#8, PKCS#1 or SEC1.
    pub key_pem: Vec<u8>,
    /// The lower-case names and addresses to present it for, regardless of its SANs. If empty, it
    /// is used for those of its DNS SANs that no other identity lists.
    pub names: Vec<String>,
}

/// The TLS settings of a listener. The first identity is the default, for clients that send no
/// server name or an unknown one.
#[derive(Clone, Default)]
pub struct TlsSpec {
    /// At least one.
    pub identities: Vec<ServerIdentity>,
    /// PEM bundles of client CAs. If empty, no client certificate is requested.
    pub client_cas_pem: Vec<Vec<u8>>,
    /// Which client certificates pass the handshake.
    pub client_certificates: ClientCertificates,
    /// Whether TLS 1.2 is refused.
    pub only_tls13: bool,
}

/// Which client certificates pass the handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientCertificates {
    /// Only those that the client CAs have signed; they need no further verification.
    #[default]
    OfAuthorities,
    /// All; the request handler must verify them.
    JudgedLater,
}

/// A [`TlsSpec`] that cannot be used; nothing has changed.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// No identity was given.
    #[error("no server certificate is given; name at least one")]
    NoIdentity,
    /// The PEM text cannot be parsed.
    #[error("{what} is not readable: {reason}; give PEM text")]
    Unreadable {
        /// Which part.
        what: &'static str,
        /// Why.
        reason: String,
    },
    /// A part is invalid, or does not match another.
    #[error("{what} cannot be used: {reason}")]
    Unusable {
        /// Which part.
        what: &'static str,
        /// Why.
        reason: String,
    },
}

/// The current TLS configuration of a listener; each handshake takes it once.
#[derive(Debug)]
pub struct TlsSource {
    current: ArcSwap<Compiled>,
    /// Identifies the spec that `current` was compiled from.
    digest: Mutex<SpecDigest>,
}

#[derive(Debug)]
struct Compiled {
    anywhere: Arc<ServerConfig>,
    /// Variants of `anywhere` with another default certificate, by local address.
    by_address: HashMap<IpAddr, Arc<ServerConfig>>,
    /// When the last of the server certificates expires, since the Unix epoch.
    valid_until: Duration,
}

type SpecDigest = [u8; 32];

impl TlsSource {
    /// Compiles `spec`.
    ///
    /// # Errors
    /// [`TlsError`] names the invalid part.
    pub fn new(spec: &TlsSpec) -> Result<Arc<Self>, TlsError> {
        Ok(Arc::new(TlsSource {
            current: ArcSwap::from_pointee(compile(spec)?),
            digest: Mutex::new(spec.digest()),
        }))
    }

    /// Uses `spec` for later handshakes; open connections are unaffected. An identical spec changes
    /// nothing, so that sessions survive unrelated reloads.
    ///
    /// # Errors
    /// As [`TlsSource::new`]; the old configuration stays.
    pub fn replace(&self, spec: &TlsSpec) -> Result<(), TlsError> {
        let mut known = self.digest.lock();
        let new = spec.digest();
        if *known != new {
            self.current.store(Arc::new(compile(spec)?));
            *known = new;
        }
        Ok(())
    }

    /// The configuration for the next handshake.
    #[must_use]
    pub fn current(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current.load().anywhere)
    }

    /// Whether every server certificate has expired at `wall`, the time since the Unix epoch.
    #[must_use]
    pub fn has_expired(&self, wall: Duration) -> bool {
        wall > self.current.load().valid_until
    }

    /// As [`TlsSource::current`], for a connection that has reached `local`.
    pub(super) fn current_at(&self, local: IpAddr) -> Arc<ServerConfig> {
        let compiled = self.current.load();
        let own = compiled.by_address.get(&local.to_canonical());
        Arc::clone(own.unwrap_or(&compiled.anywhere))
    }
}

impl TlsSpec {
    /// A hash for comparing specs without storing their keys.
    fn digest(&self) -> SpecDigest {
        let TlsSpec {
            identities,
            client_cas_pem,
            client_certificates,
            only_tls13,
        } = self;
        let mut digest = Sha256::new();
        let mut part = |bytes: &[u8]| {
            digest.update(bytes.len().to_be_bytes());
            digest.update(bytes);
        };
        for identity in identities {
            let ServerIdentity {
                certificate_pem,
                key_pem,
                names,
            } = identity;
            part(certificate_pem);
            part(key_pem);
            for name in names {
                part(name.as_bytes());
            }
            part(b"names");
        }
        part(b"authorities");
        for pem in client_cas_pem {
            part(pem);
        }
        part(match client_certificates {
            ClientCertificates::OfAuthorities => b"verified",
            ClientCertificates::JudgedLater => b"unjudged",
        });
        part(&[u8::from(*only_tls13)]);
        digest.finalize().into()
    }
}

fn compile(spec: &TlsSpec) -> Result<Compiled, TlsError> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let resolver = ByName::compile(spec, &provider)?;
    let versions: &[_] = if spec.only_tls13 {
        &[&TLS13]
    } else {
        &[&TLS13, &TLS12]
    };
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(versions)
        .map_err(|error| unusable("provider", &error))?;
    let roots = roots(&spec.client_cas_pem)?;
    let builder = if roots.is_empty() {
        builder.with_no_client_auth()
    } else {
        let strict = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
            .allow_unauthenticated()
            .build()
            .map_err(|error| unusable("client CA", &error))?;
        let verifier: Arc<dyn ClientCertVerifier> = match spec.client_certificates {
            ClientCertificates::OfAuthorities => strict,
            ClientCertificates::JudgedLater => Arc::new(DeferredVerifier { strict }),
        };
        builder.with_client_cert_verifier(verifier)
    };
    let names = Arc::clone(&resolver.names);
    let presented = names.values().chain([&resolver.first]);
    let valid_until = presented.map(|certified| end_of(certified)).max();
    let mut config = builder.with_cert_resolver(Arc::new(resolver));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config.session_storage = rustls::server::ServerSessionMemoryCache::new(SESSIONS);
    let by_address = names.iter().filter_map(|(name, certified)| {
        let address = name.parse().ok()?;
        let mut config = config.clone();
        config.cert_resolver = Arc::new(ByName {
            names: Arc::clone(&names),
            first: Arc::clone(certified),
        });
        Some((address, Arc::new(config)))
    });
    Ok(Compiled {
        by_address: by_address.collect(),
        anywhere: Arc::new(config),
        valid_until: valid_until.unwrap_or(Duration::MAX),
    })
}

/// When the leaf expires. A client may have other copies of the CAs, so their dates prove nothing.
fn end_of(certified: &CertifiedKey) -> Duration {
    let leaf = certified.cert.first().and_then(|der| parse_shallow(der));
    leaf.map_or(Duration::MAX, |leaf| {
        let seconds = leaf.validity().not_after.timestamp();
        Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
    })
}

fn roots(bundles: &[Vec<u8>]) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in bundles.iter().map(|pem| chain(pem, "client CA")) {
        for certificate in certificate? {
            roots
                .add(certificate)
                .map_err(|error| unusable("client CA", &error))?;
        }
    }
    Ok(roots)
}

/// The certificates of a PEM text; at least one.
fn chain(pem: &[u8], what: &'static str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let unreadable = |reason| TlsError::Unreadable { what, reason };
    let chain: Vec<_> = CertificateDer::pem_slice_iter(pem)
        .collect::<Result<_, _>>()
        .map_err(|error| unreadable(error.to_string()))?;
    if chain.is_empty() {
        return Err(unreadable("it contains no certificate".to_owned()));
    }
    Ok(chain)
}

fn unusable(what: &'static str, error: &dyn std::fmt::Display) -> TlsError {
    TlsError::Unusable {
        what,
        reason: error.to_string(),
    }
}

/// Certificates by lower-case DNS name. `*.` matches one label.
#[derive(Debug)]
struct ByName {
    names: Arc<HashMap<String, Arc<CertifiedKey>>>,
    first: Arc<CertifiedKey>,
}

impl ByName {
    fn compile(spec: &TlsSpec, provider: &CryptoProvider) -> Result<Self, TlsError> {
        let mut names = HashMap::new();
        let mut named = HashMap::new();
        let mut first = None;
        for identity in &spec.identities {
            let chain = chain(&identity.certificate_pem, "server certificate")?;
            let carried = chain.first().map(dns_names).unwrap_or_default();
            let key = PrivateKeyDer::from_pem_slice(&identity.key_pem).map_err(|error| {
                TlsError::Unreadable {
                    what: "server key",
                    reason: error.to_string(),
                }
            })?;
            let certified = CertifiedKey::from_der(chain, key, provider)
                .map_err(|error| unusable("server certificate", &error))?;
            let certified = Arc::new(certified);
            for name in &identity.names {
                named.insert(name.clone(), Arc::clone(&certified));
            }
            if identity.names.is_empty() {
                for name in carried {
                    names.entry(name).or_insert_with(|| Arc::clone(&certified));
                }
            }
            first.get_or_insert(certified);
        }
        names.extend(named);
        let first = first.ok_or(TlsError::NoIdentity)?;
        let names = Arc::new(names);
        Ok(ByName { names, first })
    }

    fn find(&self, name: &str) -> Option<&Arc<CertifiedKey>> {
        if let Some(found) = self.names.get(name) {
            return Some(found);
        }
        let (_, parent) = name.split_once('.')?;
        self.names.get(&format!("*.{parent}"))
    }
}

impl ResolvesServerCert for ByName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        // rustls has already lower-cased the name.
        let named = hello.server_name().and_then(|name| self.find(name));
        Some(Arc::clone(named.unwrap_or(&self.first)))
    }
}

fn dns_names(leaf: &CertificateDer<'_>) -> Vec<String> {
    let Ok((_, parsed)) = X509Certificate::from_der(leaf) else {
        return Vec::new();
    };
    let Ok(Some(names)) = parsed.subject_alternative_name() else {
        return Vec::new();
    };
    let dns = names
        .value
        .general_names
        .iter()
        .filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            _ => None,
        });
    dns.collect()
}
