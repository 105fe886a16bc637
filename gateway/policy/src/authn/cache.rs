//! Caches of authenticated users, bounded in bytes: one token can carry thousands of groups.

use std::sync::Arc;
use std::time::Duration;

use moka::future::Cache;
use moka::notification::RemovalCause;
use sluice_core::identity::UserInfo;
use sluice_core::runtime::bounds::Bound;

use super::bearer::TokenDigest;

/// The capacity of one cache.
const CACHE_BYTES_MAX: usize = 64 << 20;

/// The minimum weight of an entry. That allows 32,768 ordinary users, more than the pods of a large
/// cluster.
pub(super) const USER_BYTES_MIN: usize = 2048;

/// Creates a cache keyed by token digest. `user` returns an entry's user, which determines its
/// weight. An entry stays while it is used, so it must record its own expiry.
pub(super) fn user_cache<V: Clone + Send + Sync + 'static>(
    idle: Duration,
    user: fn(&V) -> &Arc<UserInfo>,
) -> Cache<TokenDigest, V> {
    Cache::builder()
        .weigher(move |_, entry| u32::try_from(weight(user(entry))).unwrap_or(u32::MAX))
        .max_capacity(CACHE_BYTES_MAX as u64)
        .eviction_listener(|_, _, cause| {
            if cause == RemovalCause::Size {
                Bound::Tokens.hit(CACHE_BYTES_MAX / USER_BYTES_MIN);
            }
        })
        .time_to_idle(idle)
        .build()
}

/// The approximate memory of a user, and at least [`USER_BYTES_MIN`].
pub(super) fn weight(user: &UserInfo) -> usize {
    let extra = user.extra.iter();
    let extra = extra.flat_map(|(key, values)| values.iter().chain([key]));
    let strings = [&user.name, &user.uid].into_iter().chain(&user.groups);
    let bytes = |text: &String| size_of::<String>() + text.capacity();
    USER_BYTES_MIN.max(strings.chain(extra).map(bytes).sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn large_users_are_bounded_in_bytes() {
        let user = Arc::new(UserInfo {
            groups: vec!["g".repeat(1024); 1024],
            ..UserInfo::default()
        });
        let cache = user_cache::<Arc<UserInfo>>(Duration::from_secs(3600), |user| user);
        for n in 0..200 {
            let digest = TokenDigest::of(&n.to_string());
            cache.insert(digest, Arc::clone(&user)).await;
        }
        cache.run_pending_tasks().await;
        assert!((1..64).contains(&cache.entry_count()), "{cache:?}");
        assert!(sluice_core::runtime::bounds::reached().contains_key(&Bound::Tokens));
    }
}
