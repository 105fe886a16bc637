//! The criteria by which an endpoint is picked for a request.

use std::hash::BuildHasher as _;
use std::sync::Arc;

use super::affinity::Affinity;
use crate::upstream::endpoint::LoadClass;
use crate::upstream::health::divert::Access;

/// The URL of the endpoint to use while it is healthy. The gateway's own requests carry it as an
/// extension.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreferredEndpoint(pub(crate) Arc<str>);

impl PreferredEndpoint {
    /// Prefers the endpoint at `url`.
    #[must_use]
    pub fn new(url: Arc<str>) -> Self {
        PreferredEndpoint(url)
    }
}

/// What the balancer needs to know about a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PickCriteria<'a> {
    /// Whether it is short or long-running.
    pub(crate) class: LoadClass,
    /// The name of the subset to pick from; `None` for all endpoints.
    pub(crate) subset: Option<&'a str>,
    /// Requests with the same value go to one endpoint while that is healthy, so that a client's
    /// cached reads do not go back in time.
    pub(crate) client: Option<u64>,
    /// Binds it to one endpoint, from which neither load, `caller` nor `preferred` moves it.
    pub(crate) affinity: Option<Affinity>,
    /// The user name, for avoiding endpoints that have returned 429 to it.
    pub(crate) caller: Option<&'a str>,
    /// See [`PreferredEndpoint`].
    pub(crate) preferred: Option<&'a str>,
    /// Its cost, where an ordinary request costs 1.
    pub(crate) cost: u64,
    /// It resumes a watch, which a restarted endpoint would reject as too old.
    pub(crate) is_resumed: bool,
    /// Whether it reads or writes: an endpoint may fail only one of the two.
    pub(crate) access: Option<Access>,
    /// It reads the counters of one process, so load must not move it to another endpoint.
    pub(crate) is_scrape: bool,
}

impl PickCriteria<'_> {
    /// Any endpoint.
    pub(crate) fn any(class: LoadClass) -> Self {
        PickCriteria {
            class,
            subset: None,
            client: None,
            affinity: None,
            caller: None,
            preferred: None,
            cost: 1,
            is_resumed: false,
            access: None,
            is_scrape: false,
        }
    }
}

/// The key of a caller in the table of throttled callers.
pub(in crate::upstream) fn caller_hash(caller: &str) -> u64 {
    foldhash::quality::FixedState::default().hash_one(caller)
}
