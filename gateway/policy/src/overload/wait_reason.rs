//! Why a request waits, and the 429 that tells its client.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_core::status::{Refusal, Stage};

use super::RETRY_AFTER_MAX;

/// What keeps a request from starting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WaitReason {
    /// Every endpoint is at its limit, and the reserve of its class is in use.
    Limit,
    /// Every endpoint is at its limit, and its client or resource has its share of the reserve.
    Reserve,
    /// The one endpoint that it can go to is at its limit, although another has room.
    BoundEndpoint,
    /// It is at a gate, until a trial has shown its size.
    UnknownSize,
    /// It is at the gate of the writes of CRDs, which no response opens.
    CrdWrites,
    /// Too many lists of its resource hang at the apiservers.
    HungLists,
    /// Its client reads too many large lists slowly.
    SlowReader,
    /// It could start, but an earlier request of its client cannot.
    ClientQueue,
    /// It is a patch of an object that a crowd of other patches changes.
    SharedObject,
}

impl WaitReason {
    pub(super) const ALL: &[Self] = &[
        Self::Limit,
        Self::Reserve,
        Self::BoundEndpoint,
        Self::UnknownSize,
        Self::CrdWrites,
        Self::HungLists,
        Self::SlowReader,
        Self::ClientQueue,
        Self::SharedObject,
    ];

    /// Its name in messages, audit events, metrics and the admin API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Limit => "limit",
            Self::Reserve => "reserve",
            Self::BoundEndpoint => "bound-endpoint",
            Self::UnknownSize => "unknown-size",
            Self::CrdWrites => "crd-writes",
            Self::HungLists => "hung-lists",
            Self::SlowReader => "slow-reader",
            Self::ClientQueue => "client-queue",
            Self::SharedObject => "shared-object",
        }
    }

    /// The cause, and what the client can do about it.
    fn explanation(self) -> &'static str {
        match self {
            Self::Limit => {
                "the apiservers already run as much work as their limits allow; retry later, and prefer watches, selectors and paged lists"
            }
            Self::Reserve => {
                "the apiservers are at their limits, and this client or resource already has its share of the reserved seats; retry later, and send fewer requests at once"
            }
            Self::BoundEndpoint => {
                "it must go to one particular apiserver, as the creates of a namespace do, and that one is at its limit; retry later, and send fewer such requests at once"
            }
            Self::UnknownSize => {
                "only a few requests of its kind run until a response has shown their size, even if the apiservers are idle; retry later, send fewer at once, and check whether a webhook or etcd delays them"
            }
            Self::CrdWrites => {
                "only a few writes of CustomResourceDefinitions run at once, even if the apiservers are idle; retry later, and send fewer at once"
            }
            Self::HungLists => {
                "too many lists of this resource already hang at the apiservers; check its conversion webhook and etcd, and retry later"
            }
            Self::SlowReader => {
                "this client is reading its other large lists slowly; read them faster or send fewer at once, and retry later"
            }
            Self::ClientQueue => {
                "it was queued behind other requests of this client that cannot start, such as lists of a resource whose webhook hangs; retry later, and send fewer at once"
            }
            Self::SharedObject => {
                "too many patches of this object are waiting, and an apiserver can only store them one after another; patch it less often, or give each writer an object of its own"
            }
        }
    }

    /// 429, because a 5xx at the start of a watch makes an informer list again.
    pub(super) fn rejection(self, policy: &str, backlog: Duration, noise: u64) -> Refusal {
        let message = format!(
            "OverloadPolicy {policy} has shed this request (wait reason: {}): {}",
            self.as_str(),
            self.explanation()
        );
        let longest = backlog.as_secs().clamp(2, RETRY_AFTER_MAX);
        // The delay is spread over the upper half of that time, so that clients which were shed
        // together do not return together.
        let seconds = longest - noise % (longest / 2 + 1);
        let mut refusal =
            Refusal::too_many_requests(Stage::Limit, message, u32::try_from(seconds).ok());
        refusal.rule = Some(format!("overload/{policy}"));
        refusal
    }
}

/// The latest reason of one request. The pool updates it, and it stays readable after the request
/// has started, was shed or was cancelled.
#[derive(Clone, Debug)]
pub struct LastReason(Arc<Mutex<WaitReason>>);

impl LastReason {
    pub(super) fn new(reason: WaitReason) -> Self {
        LastReason(Arc::new(Mutex::new(reason)))
    }

    /// The reason as of the request's arrival, or of the last tick at which it still waited.
    #[must_use]
    pub fn get(&self) -> WaitReason {
        *self.0.lock()
    }

    pub(super) fn set(&self, reason: WaitReason) {
        *self.0.lock() = reason;
    }
}

/// How the waits with one last reason have ended.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WaitCounts {
    pub(super) admitted: u64,
    pub(super) rejected: u64,
    pub(super) cancelled: u64,
}
