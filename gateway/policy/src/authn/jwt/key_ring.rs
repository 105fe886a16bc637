//! Caches one issuer's public keys.
//!
//! They are fetched on first use, periodically, and when a token names an unknown key, which
//! happens after a rotation. If a fetch fails, the cached keys stay valid for a configured time.
//!
//! Concurrent requests share one fetch, and fetches are at least [`REFETCH_MIN`] apart, so tokens
//! with made-up key IDs cannot flood the issuer.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::algorithm::Algorithm;
use super::compact::Compact;
use super::keys::{KeySet, Signature};

/// The normal interval between fetches. A withdrawn key can stay valid this long.
const REFRESH: Duration = Duration::from_secs(300);

/// The minimum interval between fetches. An issuer publishes a key before it signs with it, so a
/// key that is still unknown after this time is invalid.
pub(super) const REFETCH_MIN: Duration = Duration::from_secs(10);

/// The timeout of a fetch, for which requests may be waiting.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The issuer's keys could not be fetched. This says nothing about the token.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct KeysOutage(pub String);

/// Resolves to the text of a key set.
pub type KeysFuture<'a> = Pin<Box<dyn Future<Output = Result<Bytes, KeysOutage>> + Send + 'a>>;

/// Fetches an issuer's keys.
pub trait KeySource: Send + Sync {
    /// Returns a JSON key set, or PEM.
    fn fetch(&self) -> KeysFuture<'_>;
}

/// One issuer's current keys.
pub struct KeyRing {
    source: Option<Arc<dyn KeySource>>,
    stale_for: Duration,
    created: Instant,
    loaded: ArcSwapOption<LoadedKeys>,
    /// Locked for the duration of a fetch.
    last_attempt: Mutex<Option<Attempt>>,
    /// When the next refresh is due, in milliseconds after `created`.
    refresh_due: AtomicU64,
}

struct LoadedKeys {
    text: Bytes,
    keys: KeySet,
    generation: u64,
    fetched_at: Instant,
}

/// A finished fetch. Only a fetch installs keys, so those of the last one are the current keys if it
/// succeeded.
struct Attempt {
    started: Instant,
    outcome: Fetched,
}

/// The result of verifying a token's signature.
#[derive(Debug)]
pub(super) enum Verification {
    /// Valid, according to this generation of the keys.
    Valid(u64),
    /// The issuer did not sign the token.
    Invalid,
    /// The key is unknown and cannot be fetched now.
    Unavailable(KeysOutage),
}

/// Keys that are newer than those the caller has tried, or were fetched after its request.
type Fetched = Result<Arc<LoadedKeys>, KeysOutage>;

impl KeyRing {
    /// Keys that do not change.
    #[must_use]
    pub fn fixed(keys: KeySet) -> Arc<Self> {
        let ring = KeyRing::new(None, Duration::MAX);
        ring.loaded.store(Some(Arc::new(LoadedKeys {
            text: Bytes::new(),
            keys,
            generation: 1,
            fetched_at: ring.created,
        })));
        Arc::new(ring)
    }

    /// Keys from `source`, which stay valid for `stale_for` after the last successful fetch.
    #[must_use]
    pub fn from_source(source: Arc<dyn KeySource>, stale_for: Duration) -> Arc<Self> {
        Arc::new(KeyRing::new(Some(source), stale_for.max(REFRESH)))
    }

    fn new(source: Option<Arc<dyn KeySource>>, stale_for: Duration) -> Self {
        KeyRing {
            source,
            stale_for,
            created: Instant::now(),
            loaded: ArcSwapOption::const_empty(),
            last_attempt: Mutex::new(None),
            refresh_due: AtomicU64::new(u64::MAX),
        }
    }

    /// A number that increases whenever the keys change. `None` while there are no valid keys.
    pub(super) fn generation(self: &Arc<Self>) -> Option<u64> {
        self.current().map(|loaded| loaded.generation)
    }

    /// Verifies a token's signature, and fetches the keys again if that could change the result.
    pub(super) async fn verify(
        self: &Arc<Self>,
        token: &Compact<'_>,
        algorithm: Algorithm,
    ) -> Verification {
        let requested = Instant::now();
        let id = token.key_id.as_deref();
        let verify_with = |loaded: &LoadedKeys| {
            let keys = &loaded.keys;
            keys.verify(id, algorithm, token.signed, token.signature)
        };
        let mut seen = None;
        let mut first = Signature::UnknownKey;
        if let Some(loaded) = self.current() {
            first = verify_with(&loaded);
            match first {
                Signature::Valid => return Verification::Valid(loaded.generation),
                Signature::Invalid if id.is_some() => return Verification::Invalid,
                // The issuer may have added a key, or replaced one that has no ID.
                Signature::Invalid | Signature::UnknownKey => seen = Some(loaded.generation),
            }
        }
        match self.fetch(requested, seen).await {
            Ok(loaded) => match verify_with(&loaded) {
                Signature::Valid => Verification::Valid(loaded.generation),
                Signature::Invalid | Signature::UnknownKey => Verification::Invalid,
            },
            // Without newer keys, the rejection by the cached keys stands.
            Err(_) if first == Signature::Invalid => Verification::Invalid,
            Err(outage) => Verification::Unavailable(outage),
        }
    }

    /// The cached keys, unless they are too old. Starts a background refresh if one is due.
    fn current(self: &Arc<Self>) -> Option<Arc<LoadedKeys>> {
        let loaded = self.loaded.load_full()?;
        let now = Instant::now();
        let refresh_due = self.refresh_due.load(Ordering::Relaxed);
        if self.millis_since_creation(now) >= refresh_due {
            let next = self.millis_since_creation(now + REFETCH_MIN);
            let order = Ordering::Relaxed;
            // Only one request starts the refresh. If it fails, it is due again at `next`.
            if self
                .refresh_due
                .compare_exchange(refresh_due, next, order, order)
                .is_ok()
            {
                let this = Arc::clone(self);
                let generation = loaded.generation;
                tokio::spawn(async move { this.fetch_once(now, Some(generation)).await });
            }
        }
        (now.duration_since(loaded.fetched_at) < self.stale_for).then_some(loaded)
    }

    fn millis_since_creation(&self, now: Instant) -> u64 {
        u64::try_from(now.duration_since(self.created).as_millis()).unwrap_or(u64::MAX)
    }

    /// Fetches in a separate task, which continues if the request is cancelled.
    async fn fetch(self: &Arc<Self>, requested: Instant, seen: Option<u64>) -> Fetched {
        let this = Arc::clone(self);
        let fetching = tokio::spawn(async move { this.fetch_once(requested, seen).await });
        let interrupted = |_| KeysOutage("the fetch was interrupted".to_owned());
        fetching.await.map_err(interrupted)?
    }

    /// `requested` is when the caller needed keys, and `seen` the generation that it has tried.
    async fn fetch_once(&self, requested: Instant, seen: Option<u64>) -> Fetched {
        let mut last_attempt = self.last_attempt.lock().await;
        let Some(source) = &self.source else {
            let current = self.loaded.load_full();
            return current.ok_or_else(|| KeysOutage("there are no keys".to_owned()));
        };
        let now = Instant::now();
        if let Some(Attempt { started, outcome }) = last_attempt.as_ref() {
            // Reuse the result of a fetch that ran while this call waited for the lock.
            let is_newer = |loaded: &LoadedKeys| Some(loaded.generation) != seen;
            let is_after_request = *started >= requested;
            let is_recent = now.duration_since(*started) < REFETCH_MIN;
            match outcome {
                Ok(loaded) if is_after_request || is_newer(loaded) => return outcome.clone(),
                Err(_) if is_after_request || is_recent => return outcome.clone(),
                // The caller has tried the newest keys, but the issuer may have added one since.
                // The token is therefore unverifiable for now, and not invalid.
                _ if is_recent => {
                    let text = "its signing key is unknown, and the issuer's keys were fetched too recently to fetch again";
                    return Err(KeysOutage(text.to_owned()));
                }
                _ => {}
            }
        }
        let outcome = match tokio::time::timeout(FETCH_TIMEOUT, source.fetch()).await {
            Ok(Ok(text)) => self.install(text),
            Ok(Err(outage)) => Err(outage),
            Err(_) => Err(KeysOutage(format!("no response within {FETCH_TIMEOUT:?}"))),
        };
        if let Err(outage) = &outcome {
            tracing::warn!(%outage, "cannot fetch an issuer's keys; using the cached keys");
        }
        *last_attempt = Some(Attempt {
            started: now,
            outcome: outcome.clone(),
        });
        outcome
    }

    /// Activates a fetched key set. The generation increases only if the text has changed.
    fn install(&self, text: Bytes) -> Result<Arc<LoadedKeys>, KeysOutage> {
        let now = Instant::now();
        let old = self.loaded.load_full();
        let (keys, generation) = match old {
            Some(old) if old.text == text => (old.keys.clone(), old.generation),
            old => {
                let keys = KeySet::read(&text).map_err(|error| KeysOutage(error.to_string()))?;
                (keys, old.map_or(1, |old| old.generation + 1))
            }
        };
        let loaded = Arc::new(LoadedKeys {
            text,
            keys,
            generation,
            fetched_at: now,
        });
        self.loaded.store(Some(Arc::clone(&loaded)));
        let refresh_due = self.millis_since_creation(now + REFRESH);
        self.refresh_due.store(refresh_due, Ordering::Relaxed);
        Ok(loaded)
    }
}

impl std::fmt::Debug for KeyRing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let generation = self.loaded.load().as_ref().map(|loaded| loaded.generation);
        write!(f, "KeyRing({generation:?})")
    }
}
