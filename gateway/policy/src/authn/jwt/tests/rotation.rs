//! Tests key rotation, and outages of the issuer.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::advance;

use super::*;

/// Serves a key set, or fails.
struct FakeIssuer {
    text: Mutex<Result<String, KeysOutage>>,
    fetches: AtomicUsize,
}

impl FakeIssuer {
    fn new(text: String) -> Arc<Self> {
        Arc::new(FakeIssuer {
            text: Mutex::new(Ok(text)),
            fetches: AtomicUsize::new(0),
        })
    }

    fn serve(&self, text: String) {
        *self.text.lock() = Ok(text);
    }

    fn fail(&self) {
        *self.text.lock() = Err(KeysOutage("out".to_owned()));
    }

    fn fetches(&self) -> usize {
        self.fetches.load(Ordering::SeqCst)
    }
}

impl KeySource for FakeIssuer {
    fn fetch(&self) -> KeysFuture<'_> {
        self.fetches.fetch_add(1, Ordering::SeqCst);
        let text = self.text.lock().clone();
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(20)).await;
            text.map(Bytes::from)
        })
    }
}

const STALE_FOR: Duration = Duration::from_secs(3600);

fn verifier_for(issuer: &Arc<FakeIssuer>) -> LocalTokens {
    let source: Arc<dyn KeySource> = Arc::clone(issuer) as _;
    verifier(KeyRing::from_source(source, STALE_FOR))
}

const TOO_SOON: &str = "outage: its signing key is unknown, and the issuer's keys were fetched too recently to fetch again";

#[tokio::test(start_paused = true)]
async fn unknown_key_id_triggers_a_rate_limited_fetch() {
    let old = Signer::new("ES256", "old");
    let new = Signer::new("ES256", "new");
    let issuer = FakeIssuer::new(old.json_set());
    let tokens = verifier_for(&issuer);
    assert_eq!(
        outcome(&tokens, &old.sign(&service_account_claims()), UNIX_NOW).await,
        SA
    );
    assert_eq!(issuer.fetches(), 1);
    // Unknown key IDs directly after a fetch cause no new fetch, and are reported as an outage.
    let made_up = |n: usize| {
        let header = json!({"alg": "ES256", "kid": format!("made-up-{n}")});
        new.sign_with_header(&header, &service_account_claims())
    };
    for n in 0..100 {
        assert_eq!(outcome(&tokens, &made_up(n), UNIX_NOW).await, TOO_SOON);
        assert!(!tokens.allows_review_fallback(&made_up(n), UNIX_NOW));
    }
    assert_eq!(issuer.fetches(), 1);
    let both = json!({"keys": [old.json(), new.json()]}).to_string();
    issuer.serve(both);
    advance(REFETCH_MIN).await;
    assert_eq!(
        outcome(&tokens, &new.sign(&service_account_claims()), UNIX_NOW).await,
        SA
    );
    assert_eq!(issuer.fetches(), 2);
    advance(REFETCH_MIN).await;
    assert_eq!(outcome(&tokens, &made_up(0), UNIX_NOW).await, NOT_SIGNED);
    assert_eq!(issuer.fetches(), 3);
}

#[tokio::test(start_paused = true)]
async fn concurrent_requests_share_one_fetch() {
    let signer = Signer::new("ES256", "k");
    let issuer = FakeIssuer::new(signer.json_set());
    let tokens = Arc::new(verifier_for(&issuer));
    let mut callers = tokio::task::JoinSet::new();
    for n in 0..200 {
        let token = signer.sign(&with(service_account_claims(), "jti", json!(n.to_string())));
        let tokens = Arc::clone(&tokens);
        callers.spawn(async move { outcome(&tokens, &token, UNIX_NOW).await });
    }
    let outcomes = callers.join_all().await;
    assert!(outcomes.iter().all(|outcome| outcome == SA), "{outcomes:?}");
    assert_eq!(issuer.fetches(), 1);
}

#[tokio::test(start_paused = true)]
async fn withdrawn_key_invalidates_its_cached_tokens() {
    let old = Signer::new("ES256", "old");
    let new = Signer::new("ES256", "new");
    let issuer = FakeIssuer::new(old.json_set());
    let tokens = verifier_for(&issuer);
    let token = old.sign(&service_account_claims());
    assert_eq!(outcome(&tokens, &token, UNIX_NOW).await, SA);
    issuer.serve(new.json_set());
    // The refresh runs in the background, so only later requests see the new keys.
    advance(Duration::from_secs(301)).await;
    assert_eq!(outcome(&tokens, &token, UNIX_NOW).await, SA);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(issuer.fetches(), 2);
    tokio::time::sleep(REFETCH_MIN).await;
    assert_eq!(outcome(&tokens, &token, UNIX_NOW).await, NOT_SIGNED);
}

#[tokio::test(start_paused = true)]
async fn key_without_an_id_is_rotated() {
    let old = Signer::new("ES256", "");
    let new = Signer::new("ES256", "");
    let issuer = FakeIssuer::new(old.json_set());
    let tokens = verifier_for(&issuer);
    assert_eq!(
        outcome(&tokens, &old.sign(&service_account_claims()), UNIX_NOW).await,
        SA
    );
    issuer.serve(new.json_set());
    // It is too soon to fetch again, so the new signature is rejected.
    assert_eq!(
        outcome(&tokens, &new.sign(&service_account_claims()), UNIX_NOW).await,
        NOT_SIGNED
    );
    advance(REFETCH_MIN).await;
    let again = new.sign(&with(service_account_claims(), "jti", json!("other")));
    assert_eq!(outcome(&tokens, &again, UNIX_NOW).await, SA);
}

#[tokio::test(start_paused = true)]
async fn cached_keys_are_used_during_an_outage_until_stale() {
    let signer = Signer::new("ES256", "k");
    let issuer = FakeIssuer::new(signer.json_set());
    let tokens = verifier_for(&issuer);
    let fresh = |n: &str| {
        signer.sign(&with(
            with(service_account_claims(), "jti", json!(n)),
            "exp",
            json!(1_800_000_000),
        ))
    };
    assert_eq!(outcome(&tokens, &fresh("a"), UNIX_NOW).await, SA);
    issuer.fail();
    let mut waited = Duration::ZERO;
    while waited + Duration::from_secs(600) < STALE_FOR {
        advance(Duration::from_secs(600)).await;
        waited += Duration::from_secs(600);
        assert_eq!(
            outcome(&tokens, &fresh("a"), UNIX_NOW).await,
            SA,
            "{waited:?}"
        );
        assert_eq!(
            outcome(&tokens, &fresh("b"), UNIX_NOW).await,
            SA,
            "{waited:?}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(issuer.fetches() > 3, "failed fetches are retried");
    advance(Duration::from_secs(700)).await;
    for _ in 0..3 {
        assert_eq!(outcome(&tokens, &fresh("a"), UNIX_NOW).await, "outage: out");
    }
    issuer.serve(signer.json_set());
    advance(REFETCH_MIN).await;
    assert_eq!(outcome(&tokens, &fresh("a"), UNIX_NOW).await, SA);
}

#[tokio::test(start_paused = true)]
async fn failed_first_fetch_is_reported_as_an_outage() {
    let signer = Signer::new("ES256", "k");
    let issuer = FakeIssuer::new("<html>".to_owned());
    let tokens = verifier_for(&issuer);
    for _ in 0..10 {
        let outcome = outcome(&tokens, &signer.sign(&service_account_claims()), UNIX_NOW).await;
        assert!(outcome.starts_with("outage: "), "{outcome}");
    }
    assert_eq!(issuer.fetches(), 1);
}
