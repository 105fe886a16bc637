//! How often a cluster may be asked in vain: a flood of made-up tokens or names is no flood of questions.
//!
//! Each source (an address, an IPv6 network of 64 bits, or a user) pays for its refusals, and is not
//! asked about while it owes too much. Only what is not known comes here, so whoever is known is not
//! hurt. Bounded by [`SOURCES_MAX`]; sources beyond share one account.

use std::net::IpAddr;
use std::num::{NonZeroU32, NonZeroU64};
use std::sync::Arc;

use sluice_ratelimit::{Bucket, Debt, Epoch, Key, Keyed, Quota, Rejection, RuleId};

use super::review::Unjudged;

/// Sources with an account, some 100 bytes each; one that owes nothing is forgotten.
const SOURCES_MAX: usize = 16_384;

/// How many seconds' worth of refusals a source has at once: a deployment whose tokens have all
/// run out is no flood.
const BURST_SECONDS: u64 = 5;

/// The longest wait that is asked for, in seconds; who is at fault does not wait anyway.
const WAIT_MAX: u64 = 5;

/// Who pays.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    Address(IpAddr),
    User(&'a str),
}

/// What each source owes.
pub(super) struct Debts {
    epoch: Epoch,
    sources: Keyed<Debt>,
    per_second: NonZeroU64,
}

impl Debts {
    /// So many refusals a second for a source.
    pub(super) fn new(per_second: NonZeroU32) -> Self {
        Debts {
            epoch: Epoch::new(now()),
            sources: Keyed::new(SOURCES_MAX),
            per_second: per_second.into(),
        }
    }

    /// Whether a question may be put for it.
    pub(super) fn check(&self, source: Source<'_>) -> Result<(), Unjudged> {
        let checked =
            self.of(source)
                .check(self.per_second, self.burst(), self.epoch.moment(now()));
        checked.map_err(too_many)
    }

    /// Notes a refusal.
    pub(super) fn charge(&self, source: Source<'_>) {
        self.of(source)
            .charge(1, self.per_second, self.burst(), self.epoch.moment(now()));
    }

    fn of(&self, source: Source<'_>) -> Arc<Debt> {
        let mut key = Key::new(RuleId::new(0));
        match source {
            Source::Address(address) => match address.to_canonical() {
                IpAddr::V4(address) => key.field(&address.octets()),
                IpAddr::V6(address) => key.field(address.octets().get(..8).unwrap_or_default()),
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

/// Questions a second of all sources together.
pub(super) struct Allowance {
    epoch: Epoch,
    bucket: Bucket,
    quota: Quota,
}

impl Allowance {
    pub(super) fn new(per_second: NonZeroU32) -> Self {
        // A count a second is always a quota; the smallest stands in for what cannot be.
        let quota = Quota::per_second(per_second, per_second)
            .or_else(|_| Quota::per_second(NonZeroU32::MIN, NonZeroU32::MIN))
            .expect("one a second is a quota");
        Allowance {
            epoch: Epoch::new(now()),
            bucket: Bucket::new(&quota),
            quota,
        }
    }

    pub(super) fn take(&self) -> Result<(), Unjudged> {
        // Nothing has to be spread: those who wait are strangers to each other.
        self.bucket
            .check(&self.quota, self.epoch.moment(now()), 0)
            .map_err(too_many)
    }
}

fn now() -> std::time::Instant {
    tokio::time::Instant::now().into_std()
}

fn too_many(rejection: Rejection) -> Unjudged {
    let seconds = rejection
        .retry_after
        .as_secs()
        .saturating_add(1)
        .min(WAIT_MAX);
    Unjudged::TooMany(u32::try_from(seconds).unwrap_or(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_of_sources_are_bounded() {
        let debts = Debts::new(NonZeroU32::MIN);
        for n in 0..100_000_u32 {
            debts.charge(Source::Address(IpAddr::from(n.to_be_bytes())));
        }
        assert!(debts.sources.len() <= SOURCES_MAX);
    }
}
