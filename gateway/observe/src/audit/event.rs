//! What is known of one finished request, or of one change by an operator.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, StatusCode};
use sluice_core::context::{RequestId, TraceId};
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::status::Stage;

use super::response::ResponseSummary;

/// The stage of a request at which its event is recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EventStage {
    /// A long-running response has started; its end is another event.
    Started,
    /// The request has finished.
    #[default]
    Complete,
}

/// A finished request, or one whose lasting response has begun.
#[derive(Clone, Debug)]
pub struct Event {
    /// The stage at which the event was recorded.
    pub stage: EventStage,
    /// The request's number.
    pub id: RequestId,
    /// When the request headers had been read, as time since the Unix epoch.
    pub received: Duration,
    /// The time from the request headers to the last byte of the response.
    pub took: Duration,
    /// The time from the request headers to the response headers, if there were any.
    pub time_to_headers: Duration,
    /// The request's attributes; `None` if it could not be parsed.
    pub info: Option<RequestInfo>,
    /// The method and URI as received, for a request that could not be parsed.
    pub raw: Option<Box<(String, String)>>,
    /// The user; `None` if the request was not authenticated.
    pub user: Option<Arc<UserInfo>>,
    /// With `--as`, the real caller.
    pub impersonator: Option<Arc<UserInfo>>,
    /// The client's address.
    pub source: SocketAddr,
    /// Its user agent.
    pub user_agent: Option<HeaderValue>,
    /// The response's status code.
    pub code: u16,
    /// Bytes of the response body, or those that a tunnel has carried to the client.
    pub sent: u64,
    /// Bytes that a tunnel has carried from the client.
    pub taken: u64,
    /// Whether the response was cut off before its end.
    pub broken: bool,
    /// The cluster it went to.
    pub cluster: Option<Arc<str>>,
    /// The endpoint that was tried last.
    pub endpoint: Option<Arc<str>>,
    /// How many endpoints or connections were tried.
    pub attempts: u32,
    /// The size of the request body, if its headers declare one.
    pub content_bytes: u64,
    /// How long the request waited in a rule's queue.
    pub waited: Option<Duration>,
    /// The last reason for which the overload policy made it wait, in a word.
    pub wait_reason: Option<&'static str>,
    /// The name of the bucket that rejected it, or else of all that it drew from, separated by spaces.
    pub bucket: Option<Arc<str>>,
    /// The flow rule that matched.
    pub rule: Option<Arc<str>>,
    /// The stage that rejected the request, if the response is the gateway's own.
    pub refused_by: Option<&'static str>,
    /// The request's trace, if it is traced.
    pub trace: Option<TraceId>,
    /// How a tunnel has ended, in a word.
    pub tunnel_end: Option<&'static str>,
    /// Rules in observe mode that would have refused it.
    pub would_refuse: Vec<Arc<str>>,
    /// The trusted proxy that it came through; [`Event::source`] is the client.
    pub proxy: Option<IpAddr>,
    /// For a read of a cached resource: `hit`, `stale`, `would_hit` in observe mode, or why the
    /// cache did not serve it.
    pub cache: Option<&'static str>,
    /// An overload policy in observe mode would have queued it. If it would then have shed it,
    /// [`Event::would_refuse`] has `overload/NAME` by the end of the request.
    pub would_queue: bool,
    /// What it cost an apiserver, where overload protection has counted that.
    pub cost: Option<u64>,
    /// A rate rule in observe mode would have rejected it.
    pub would_limit: bool,
    /// How long a rate rule in observe mode would have delayed it.
    pub would_wait: Option<Duration>,
    /// Whether its client accepts a table, as plain `kubectl get` does.
    pub wants_table: bool,
    /// From its arrival until the forwarder got it.
    pub before_forwarding: Option<Duration>,
    /// Dry runs that guards sent for it.
    pub dry_runs: u32,
    /// Whether the event of its start was queued; set by `Recorder::started`.
    pub is_open: bool,
    /// The created object or the error that the response describes.
    pub response: Option<Box<ResponseSummary>>,
    /// For a successful write, the bytes that it stored in etcd.
    pub stored_bytes: Option<u64>,
    /// In observe mode, it would have been rejected for etcd's space.
    pub would_hold_back: bool,
    /// The gateway has not authorized its impersonation, so the user is only what the caller claims.
    pub is_target_unreviewed: bool,
    /// Whether [`Event::rule`] rejected it. That also names a rule that admitted it.
    pub is_rejected_by_rule: bool,
    /// The profiles have counted its bytes as they were sent.
    pub is_metered: bool,
}

/// A change by an operator through the admin API.
#[derive(Clone, Debug)]
pub struct AdminChange {
    /// The time of the change, since the Unix epoch.
    pub at: Duration,
    /// The user in the operator's certificate.
    pub user: String,
    /// Their groups.
    pub groups: Vec<String>,
    /// The operator's address.
    pub source: Option<SocketAddr>,
    /// The admin API's path.
    pub path: String,
    /// What was done, in a word: `trip`, `reset`, `ramp`, `reload`, `drain`.
    pub verb: String,
    /// The target of the change.
    pub target: String,
    /// The reason that the operator gave.
    pub reason: String,
    /// The response's status code.
    pub code: u16,
}

impl Event {
    /// The event of a request that has just arrived.
    #[inline]
    #[must_use]
    pub fn new(id: RequestId, received: Duration, source: SocketAddr) -> Self {
        Event {
            stage: EventStage::Complete,
            id,
            received,
            took: Duration::ZERO,
            time_to_headers: Duration::ZERO,
            info: None,
            raw: None,
            user: None,
            impersonator: None,
            source,
            user_agent: None,
            code: 0,
            sent: 0,
            taken: 0,
            broken: false,
            cluster: None,
            endpoint: None,
            attempts: 0,
            content_bytes: 0,
            waited: None,
            wait_reason: None,
            bucket: None,
            rule: None,
            refused_by: None,
            trace: None,
            tunnel_end: None,
            would_refuse: Vec::new(),
            proxy: None,
            cache: None,
            would_queue: false,
            cost: None,
            would_limit: false,
            would_wait: None,
            wants_table: false,
            before_forwarding: None,
            dry_runs: 0,
            is_open: false,
            response: None,
            stored_bytes: None,
            would_hold_back: false,
            is_target_unreviewed: false,
            is_rejected_by_rule: false,
            is_metered: false,
        }
    }

    /// Whether it is the start of a stream, or of a large response of the gateway itself. The start
    /// of a tunnel is an ordinary event.
    #[must_use]
    pub fn is_stream_start(&self) -> bool {
        self.stage == EventStage::Started && self.code != StatusCode::SWITCHING_PROTOCOLS
    }

    /// Whether a cache in observe mode would have served the request.
    pub(crate) fn would_serve(&self) -> bool {
        self.cache == Some("would_hit")
    }

    /// The user whom rules and profiles count it for.
    pub(crate) fn client(&self) -> Option<&Arc<UserInfo>> {
        if self.is_target_unreviewed {
            self.impersonator.as_ref()
        } else {
            self.user.as_ref()
        }
    }

    /// Whether it was rejected before its caller was known.
    pub(crate) fn failed_authentication(&self) -> bool {
        self.user.is_none() && self.refused_by == Some(Stage::Authn.as_str())
    }

    /// The user agent, as far as it is UTF-8.
    #[must_use]
    pub fn agent(&self) -> Option<&str> {
        let first = self.user_agent.as_ref()?.as_bytes().utf8_chunks().next();
        Some(first.map_or("", |chunk| chunk.valid()))
    }
}
