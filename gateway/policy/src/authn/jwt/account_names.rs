//! Names a service account from its token's signature, without a request.
//!
//! The name only selects rules and limits. Nothing is granted or rejected by it, so the keys need no
//! expiry, and any token in doubt is left to a review.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use moka::future::Cache;
use sluice_core::identity::UserInfo;

use super::algorithm::Algorithm;
use super::claims::{Claims, has_audience, text, valid_until};
use super::compact::Compact;
use super::keys::Signature;
use super::{KeySet, KeySource, KeysOutage, service_account};

/// The pods of a cluster all have the same audiences.
const AUDIENCES_MAX: u64 = 64;

pub(in crate::authn) struct AccountNames {
    keys: ArcSwapOption<KeySet>,
    /// The `aud` claims that reviews have accepted. No API publishes `--api-audiences`.
    audiences: Cache<String, ()>,
}

impl AccountNames {
    pub(in crate::authn) fn new() -> Self {
        AccountNames {
            keys: ArcSwapOption::const_empty(),
            audiences: Cache::new(AUDIENCES_MAX),
        }
    }

    /// After a failure, the last keys stay.
    pub(in crate::authn) async fn refresh(&self, source: &dyn KeySource) -> Result<(), KeysOutage> {
        let keys =
            KeySet::read(&source.fetch().await?).map_err(|error| KeysOutage(error.to_string()))?;
        self.keys.store(Some(Arc::new(keys)));
        Ok(())
    }

    pub(in crate::authn) fn user(&self, token: &str, unix_now: Duration) -> Option<UserInfo> {
        let claims = self.verified_claims(token)?;
        valid_until(&claims, unix_now, Duration::ZERO).ok()?;
        // A service that was given a token for itself must not use up the account's limits. The
        // apiservers' default audience is the issuer.
        let is_for_cluster = has_audience(&claims, &[text(&claims, "iss")?.to_owned()])
            || self.audiences.contains_key(&claims.get("aud")?.to_string());
        service_account::user(&claims)
            .ok()
            .filter(|_| is_for_cluster)
    }

    /// Takes a token that a review has accepted.
    pub(in crate::authn) async fn learn_audience(&self, token: &str) {
        if let Some(audience) = self
            .verified_claims(token)
            .and_then(|mut claims| claims.remove("aud"))
        {
            self.audiences.insert(audience.to_string(), ()).await;
        }
    }

    fn verified_claims(&self, token: &str) -> Option<Claims> {
        let keys = self.keys.load_full()?;
        let jwt = Compact::parse(token)?;
        let algorithm = Algorithm::parse(&jwt.algorithm)?;
        let signature = keys.verify(jwt.key_id.as_deref(), algorithm, jwt.signed, jwt.signature);
        (signature == Signature::Valid).then(|| jwt.claims())
    }
}
