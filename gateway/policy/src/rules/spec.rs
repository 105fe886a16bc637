//! Rate rules as plain values, independent of any file format.

use std::num::NonZeroU32;
use std::time::Duration;

use sluice_ratelimit::Quota;

use crate::matching::MatchSpec;

pub use sluice_core::mode::Mode;

/// All rules, in the order in which they are tried.
#[derive(Clone, Debug, Default)]
pub struct FlowSpec {
    /// The first enforced match without `continue` ends the search. No match means no limit.
    pub rules: Vec<RuleSpec>,
}

/// One rule: the requests that it matches, and their limits.
#[derive(Clone, Debug)]
pub struct RuleSpec {
    /// The unique name, `<rules object>/<rule>`. It identifies live state across reloads, so a
    /// renamed rule starts with fresh counters.
    pub id: String,
    /// The upstream cluster it is for; `None` for each, with separate buckets.
    pub cluster: Option<String>,
    /// The requests that it matches.
    pub matches: MatchSpec,
    /// Whether it is enforced.
    pub mode: Mode,
    /// Rejects every matching request with this response. Such a rule has no limits.
    pub refuse: Option<Refuse>,
    /// The id under which its limits are counted, where several rules count together; they have
    /// equal limits. `None` for its own.
    pub share: Option<String>,
    /// The rate limit, if any.
    pub rate: Option<RateSpec>,
    /// The concurrency limit for requests that are not long-running, if any.
    pub in_flight: Option<InFlightSpec>,
    /// The concurrency limit for watches, logs and tunnels, if any.
    pub long_running: Option<InFlightSpec>,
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

impl RuleSpec {
    /// A rule that matches every request and has no limits.
    #[must_use]
    pub fn new(id: impl Into<String>) -> Self {
        RuleSpec {
            id: id.into(),
            cluster: None,
            matches: MatchSpec::default(),
            mode: Mode::Enforce,
            refuse: None,
            share: None,
            rate: None,
            in_flight: None,
            long_running: None,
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

/// A request attribute that is part of a limit's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum KeyField {
    /// The user's name.
    User,
    /// The verb.
    Verb,
    /// Group, resource and subresource; all paths that are no resource count as one.
    Resource,
    /// The namespace; requests that name none count as one.
    Namespace,
}

impl KeyField {
    /// The field's name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            KeyField::User => "user",
            KeyField::Verb => "verb",
            KeyField::Resource => "resource",
            KeyField::Namespace => "namespace",
        }
    }
}
