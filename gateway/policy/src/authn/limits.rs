//! Rate limits on reviews, so that a flood of invalid tokens or denied impersonations does not
//! reach the apiservers.
//!
//! Each source (an IPv4 address, an IPv6 /64 network or a user) gets no more reviews while it is
//! over its limit. Only rejections are charged, except that constrained impersonation also limits
//! all reviews of a user. Cached results bypass these limits, so known callers are not affected.
//! Sources beyond [`SOURCES_MAX`] share one limit.

use std::net::IpAddr;
use std::num::{NonZeroU32, NonZeroU64};
use std::sync::Arc;

use sluice_core::runtime::clock::now;
use sluice_ratelimit::{Bucket, Debt, Epoch, Key, Keyed, Quota, Rejection, RuleId};

use super::review::ReviewError;

/// The most sources tracked, at about 100 bytes each. Idle sources are removed.
const SOURCES_MAX: usize = 16_384;

/// A source's burst, in seconds of its rate. It allows for a deployment whose tokens all expire
/// together.
const BURST_SECONDS: u64 = 5;

/// Who is charged for a review.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    Address(IpAddr),
    User(&'a str),
}

/// One host usually controls a whole IPv6 /64.
pub(super) fn host(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() & (u128::MAX << 64)).into()),
        address => address,
    }
}

/// A rate limit per source. Checking and charging are separate, because only a review's result
/// shows whether to charge.
pub(super) struct SourceLimit {
    epoch: Epoch,
    sources: Keyed<Debt>,
    per_second: NonZeroU64,
}

impl SourceLimit {
    /// Allows each source `per_second` charges per second.
    pub(super) fn new(per_second: NonZeroU32) -> Self {
        SourceLimit {
            epoch: Epoch::new(now()),
            sources: Keyed::new(SOURCES_MAX),
            per_second: per_second.into(),
        }
    }

    /// Fails if `source` is over its limit.
    pub(super) fn check(&self, source: Source<'_>) -> Result<(), ReviewError> {
        let checked =
            self.debt(source)
                .check(self.per_second, self.burst(), self.epoch.moment(now()));
        checked.map_err(throttled)
    }

    /// Counts one review against `source`.
    pub(super) fn charge(&self, source: Source<'_>) {
        self.debt(source)
            .charge(1, self.per_second, self.burst(), self.epoch.moment(now()));
    }

    fn debt(&self, source: Source<'_>) -> Arc<Debt> {
        let mut key = Key::new(RuleId::new(0));
        match source {
            Source::Address(address) => match host(address) {
                IpAddr::V4(address) => key.field(&address.octets()),
                IpAddr::V6(address) => key.field(&address.octets()),
            },
            Source::User(name) => key.field(name.as_bytes()),
        }
        self.sources
            .get(&key, self.epoch.moment(now()), Debt::default)
    }

    fn burst(&self) -> u64 {
        self.per_second.get().saturating_mul(BURST_SECONDS)
    }
}

/// A rate limit on the reviews of all sources together.
pub(super) struct GlobalLimit {
    epoch: Epoch,
    bucket: Bucket,
    quota: Quota,
}

impl GlobalLimit {
    pub(super) fn new(per_second: NonZeroU32) -> Self {
        // The fallback is unreachable, because every non-zero rate per second is a valid quota.
        let quota = Quota::per_second(per_second, per_second)
            .or_else(|_| Quota::per_second(NonZeroU32::MIN, NonZeroU32::MIN))
            .expect("one a second is a quota");
        GlobalLimit {
            epoch: Epoch::new(now()),
            bucket: Bucket::new(&quota),
            quota,
        }
    }

    pub(super) fn take(&self) -> Result<(), ReviewError> {
        // No jitter for `Retry-After`: the rejected clients are unrelated.
        self.bucket
            .check(&self.quota, self.epoch.moment(now()), 0)
            .map_err(throttled)
    }
}

fn throttled(rejection: Rejection) -> ReviewError {
    // Round up, so that the client does not retry too early.
    let seconds = rejection.retry_after.as_secs().saturating_add(1);
    ReviewError::Throttled(u32::try_from(seconds).unwrap_or(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracked_sources_are_bounded() {
        let limiter = SourceLimit::new(NonZeroU32::MIN);
        for n in 0..100_000_u32 {
            limiter.charge(Source::Address(IpAddr::from(n.to_be_bytes())));
        }
        assert!(limiter.sources.len() <= SOURCES_MAX);
    }
}
