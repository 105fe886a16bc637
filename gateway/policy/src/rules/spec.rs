//! Rate rules as plain values, independent of any file format.

use std::num::{NonZeroU32, NonZeroU64};
use std::time::Duration;

use sluice_ratelimit::Quota;

use crate::matching::MatchSpec;

pub use sluice_core::mode::Mode;

/// One rule: the requests that it matches, and their limits.
///
/// Rules are tried in order. The first enforced match that does not continue ends the search, and
/// no match means no limit.
#[derive(Clone, Debug)]
pub struct RateRule {
    /// The unique name, `<rules object>/<rule>`. It identifies live state across reloads, so a
    /// renamed rule starts with fresh counters.
    pub id: String,
    /// The upstream cluster it is for; `None` for each, with separate buckets.
    pub cluster: Option<String>,
    /// The number of the object that contains it. The rules of one object follow each other.
    pub object: usize,
    /// The requests that it matches.
    pub matches: MatchSpec,
    /// Whether it is enforced.
    pub mode: Mode,
    /// Whether later rules apply as well.
    pub continues: bool,
    /// Whether, if it does not continue, its requests also skip the bans of later objects.
    pub lifts_other_bans: bool,
    /// Rejects every matching request with this response. Such a rule has no limits.
    pub refuse: Option<Refuse>,
    /// Added to the rejections of its ban or its limits.
    pub message: Option<String>,
    /// The id under which its limits are counted, where several rules count together; they have
    /// equal limits. `None` for its own.
    pub share: Option<String>,
    /// The rate limit, if any.
    pub rate: Option<RateSpec>,
    /// The concurrency limit for requests that are not long-running, if any.
    pub in_flight: Option<InFlightSpec>,
    /// The concurrency limit for watches, logs and tunnels, if any.
    pub long_running: Option<InFlightSpec>,
    /// The limit in cost units per second, if any.
    pub cost: Option<VolumeSpec>,
    /// The limit in response bytes per second, if any.
    pub bytes: Option<VolumeSpec>,
    /// The limit in stored bytes per second, if any.
    pub stored_bytes: Option<VolumeSpec>,
    /// To which subsets of the cluster's endpoints its requests go, by weight; empty for any
    /// endpoint.
    pub send_to: Vec<SendSpec>,
}

/// A share of a rule's requests, and where it goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SendSpec {
    /// The subset's name.
    pub subset: String,
    /// Its share relative to the others'.
    pub weight: NonZeroU32,
}

impl RateRule {
    /// A rule that matches every request and has no limits.
    #[must_use]
    pub fn new(id: impl Into<String>) -> Self {
        RateRule {
            id: id.into(),
            cluster: None,
            object: 0,
            matches: MatchSpec::default(),
            mode: Mode::Enforce,
            continues: false,
            lifts_other_bans: false,
            refuse: None,
            message: None,
            share: None,
            rate: None,
            in_flight: None,
            long_running: None,
            cost: None,
            bytes: None,
            stored_bytes: None,
            send_to: Vec::new(),
        }
    }
}

/// The response of a rule that rejects every matching request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refuse {
    /// 429 with `Retry-After`.
    Busy,
    /// 403, which clients do not retry.
    Forbidden,
}

impl Refuse {
    /// The name in lower case.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Refuse::Busy => "busy",
            Refuse::Forbidden => "forbidden",
        }
    }
}

/// A rate limit and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RateSpec {
    /// The rate and burst.
    pub quota: Quota,
    /// Whether it holds for all replicas together.
    pub is_global: bool,
    /// How long a request may wait for its token. A global rate never waits.
    pub wait: Duration,
    /// One bucket for each combination of these; empty for one bucket.
    pub key: Vec<KeyField>,
}

/// A concurrency limit and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InFlightSpec {
    /// The most concurrent requests; zero rejects all.
    pub max: u32,
    /// One count for each combination of these; empty for one count.
    pub key: Vec<KeyField>,
    /// The queue for requests over the limit; `None` rejects them at once.
    pub queue: Option<QueueSpec>,
}

/// The queue of a concurrency limit. Each key has its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueSpec {
    /// The most requests that may wait.
    pub max: u32,
    /// The longest wait.
    pub wait: Duration,
}

/// A limit on an amount per second that is known only after the response.
#[derive(Clone, Debug)]
pub struct VolumeSpec {
    /// The sustained amount.
    pub per_second: NonZeroU64,
    /// The amount that may be owed before requests are rejected.
    pub burst: u64,
    /// One bucket for each combination of these; empty for one bucket.
    pub key: Vec<KeyField>,
}

/// A request attribute that is part of a limit's key.
///
/// A key has its fields in the order of these variants. Replicas exchange the keys of global limits,
/// also between releases, so that order must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum KeyField {
    /// The user's name.
    User,
    /// The verb.
    Verb,
    /// Group, resource and subresource; all paths that are no resource count as one.
    Resource,
    /// The namespace; requests that name none count as one.
    Namespace,
    /// The client's IP address.
    SourceAddress,
    /// The `User-Agent` header.
    UserAgent,
}

impl KeyField {
    /// The field's name in messages.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            KeyField::User => "user",
            KeyField::Verb => "verb",
            KeyField::Resource => "resource",
            KeyField::Namespace => "namespace",
            KeyField::SourceAddress => "source address",
            KeyField::UserAgent => "user agent",
        }
    }
}
