//! One request on its way through the stages, and the two ways to finish it.

use std::net::SocketAddr;
use std::sync::Arc;

use http::header::{ACCEPT, CONTENT_LENGTH, HeaderName};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body::Body as _;
use sluice_cache::{NodePods, Observation, Relay};
use sluice_core::body::Body;
use sluice_core::context::{Cancellation, Connection, RequestContext, RequestId};
use sluice_core::request::RequestInfo;
use sluice_core::runtime::log_limit::may_warn;
use sluice_core::status::{Refusal, Stage};
use sluice_policy::overload::Permit;
use sluice_policy::rules::Admission;
use sluice_proxy::forward::{Identity, PreferredEndpoint};

use super::caller::Caller;
use super::route::Features;
use super::trace::Trace;
use crate::snapshot::Route;

pub(super) const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");

/// A request until it has been parsed, routed and authenticated.
pub(super) struct Arrival {
    pub(super) request: Request<Body>,
    pub(super) connection: Arc<Connection>,
    pub(super) client: SocketAddr,
    pub(super) trace: Trace,
}

impl Arrival {
    /// Finishes with an error of the gateway's own.
    pub(super) fn reject(self, refusal: Refusal) -> Response<Body> {
        Reply::to(&self.request).reject(self.trace, refusal)
    }
}

/// An authenticated request: the context that all layers share.
pub(super) struct Exchange {
    /// Taken by the backend that serves it.
    pub(super) request: Request<Body>,
    /// Whether `request` is a guard's dry run instead of the client's request.
    pub(super) is_probe: bool,
    pub(super) connection: Arc<Connection>,
    /// The client's address, behind any trusted proxies.
    pub(super) client: SocketAddr,
    /// Collects the audit event, metrics and spans.
    pub(super) trace: Trace,
    pub(super) info: RequestInfo,
    pub(super) route: Arc<Route>,
    pub(super) features: Features,
    pub(super) caller: Caller,
    /// Set by the cache for a forwarded watch that it may take over.
    pub(super) relay: Option<Box<Relay>>,
    /// Set by the cache for a node's list or watch of pods.
    pub(super) node_pods: Option<Box<NodePods>>,
    /// Set by a cache in observe mode for a read that it covers.
    pub(super) observation: Option<Box<Observation>>,
    /// Set by the cache for a list that has already passed the overload policy's queue.
    pub(super) seats: Option<Box<Permit>>,
    /// For the next request to an apiserver. The cache sets it, and the overload policy replaces it
    /// while an endpoint is at its limit.
    pub(super) preferred_endpoint: Option<PreferredEndpoint>,
    /// Set by the cache for a watch that starts with all objects of an API that is not aggregated.
    pub(super) may_ask_for_bookmark: bool,
    /// Set by the limit stage.
    pub(super) admission: Admission,
    /// Ends a long-running request when its credential is no longer valid.
    pub(super) cancellation: Option<Arc<Cancellation>>,
    reply: Reply,
}

impl Exchange {
    pub(super) fn new(
        arrival: Arrival,
        info: RequestInfo,
        route: Arc<Route>,
        features: Features,
        caller: Caller,
    ) -> Box<Self> {
        Box::new(Exchange {
            reply: Reply::to(&arrival.request),
            request: arrival.request,
            is_probe: false,
            connection: arrival.connection,
            client: arrival.client,
            trace: arrival.trace,
            info,
            route,
            features,
            caller,
            relay: None,
            node_pods: None,
            observation: None,
            seats: None,
            preferred_endpoint: None,
            may_ask_for_bookmark: false,
            admission: Admission::default(),
            cancellation: None,
        })
    }

    /// What a backend needs to know about an authenticated request.
    pub(super) fn context(&self) -> RequestContext {
        let caller = self.caller.name();
        RequestContext {
            connection: Arc::clone(&self.connection),
            client: self.client,
            id: self.trace.id(),
            trace: self.trace.trace_id(),
            received: self.trace.received(),
            user: Arc::clone(&caller.user),
            impersonator: caller.impersonator.clone(),
            cancellation: self.cancellation.clone(),
        }
    }

    /// Who vouches for the caller in the requests that are forwarded for it.
    pub(super) fn identity(&self) -> Identity {
        if self.caller.passes_credential() {
            Identity::CheckedByApiserver
        } else {
            Identity::CheckedByGateway
        }
    }

    /// Finishes with a backend's response, whose body then holds the permits and the audit event.
    pub(super) fn respond(mut self, mut response: Response<Body>) -> Response<Body> {
        if let Some(relay) = self.relay.take() {
            response = relay.attach(response);
        }
        if let Some(node_pods) = self.node_pods.take() {
            response = node_pods.attach(response);
        }
        if let Some(observation) = self.observation.take() {
            let result = observation.finish(&self.info, &mut response);
            self.trace.set_observed_cache_result(result);
        }
        response
            .headers_mut()
            .entry(AUDIT_ID)
            .or_insert_with(|| self.reply.audit_id(self.trace.id()));
        self.trace.set_accept(self.reply.accept.as_ref());
        let response = without_body_if(self.reply.is_head, response);
        let response = self.admission.meter(response, self.trace.is_cache_hit);
        let response = self.admission.release_after_initial_events(response);
        self.trace.attach_to(response, self.admission)
    }

    /// Finishes with an error of the gateway's own.
    pub(super) fn reject(self, refusal: Refusal) -> Response<Body> {
        self.reply.reject(self.trace, refusal)
    }
}

/// What a response needs from its request, which is gone by then.
struct Reply {
    accept: Option<HeaderValue>,
    client_audit_id: Option<HeaderValue>,
    is_head: bool,
}

impl Reply {
    fn to(request: &Request<Body>) -> Self {
        let audit_id = request.headers().get(AUDIT_ID);
        Reply {
            accept: request.headers().get(ACCEPT).cloned(),
            client_audit_id: audit_id.filter(|id| !id.is_empty()).cloned(),
            is_head: request.method() == Method::HEAD,
        }
    }

    fn audit_id(&self, id: RequestId) -> HeaderValue {
        let from_client = self.client_audit_id.clone();
        from_client.unwrap_or_else(|| header_value(id))
    }

    fn reject(self, mut trace: Trace, mut refusal: Refusal) -> Response<Body> {
        refusal.shorten();
        let is_failure = refusal.code.is_server_error();
        if trace.is_watch() {
            make_watch_back_off(&mut refusal);
        }
        trace.record_refusal(&refusal);
        let id = trace.id();
        let audit_id = self.audit_id(trace.id());
        // Other errors name their rule, or repeat an apiserver message that clients match on.
        if is_failure || matches!(refusal.stage, Stage::Route | Stage::Forward) {
            let endpoint = trace.served.as_ref().map(|it| &*it.endpoint);
            let endpoint = endpoint.filter(|it| !refusal.message.contains(it));
            let endpoint = endpoint
                .map(|it| format!(", upstream={it}"))
                .unwrap_or_default();
            refusal.message = format!("{} (request id {id}{endpoint})", refusal.message);
        }
        if is_failure && may_warn() {
            let stage = refusal.stage.as_str();
            let code = refusal.code.as_u16();
            let trace_id = trace.names().trace_id();
            tracing::warn!(request = %id, trace_id, stage, code, "refused: {:.2048}", refusal.message);
        }
        let accepted: HeaderMap = self.accept.map(|it| (ACCEPT, it)).into_iter().collect();
        let mut response = refusal.into_response(&accepted);
        response.headers_mut().insert(AUDIT_ID, audit_id);
        trace.finish_rejected(without_body_if(self.is_head, response))
    }
}

/// Makes an outage look to an informer as a refused connection does: it backs off, and resumes.
///
/// client-go does that for a 429 alone, and lists again after a 5xx. With `Retry-After`, it would
/// first repeat the request ten times.
fn make_watch_back_off(refusal: &mut Refusal) {
    let needs_upstream = matches!(refusal.stage, Stage::Authn | Stage::Route | Stage::Forward);
    if needs_upstream && matches!(refusal.code.as_u16(), 503 | 504) {
        refusal.code = StatusCode::TOO_MANY_REQUESTS;
        refusal.reason = "TooManyRequests";
        refusal.retry_after = None;
    }
}

/// Drops the body of a response to HEAD and keeps its length. hyper does that only for HTTP/1.1.
fn without_body_if(is_head: bool, mut response: Response<Body>) -> Response<Body> {
    if !is_head || response.body().is_end_stream() {
        return response;
    }
    let body = std::mem::take(response.body_mut());
    if let Some(length) = body.size_hint().exact() {
        let headers = response.headers_mut();
        headers.entry(CONTENT_LENGTH).or_insert(length.into());
    }
    response
}

fn header_value(id: RequestId) -> HeaderValue {
    let mut text = [0; uuid::fmt::Hyphenated::LENGTH];
    let text = uuid::Uuid::from_u128(id.0)
        .hyphenated()
        .encode_lower(&mut text);
    HeaderValue::from_str(text).expect("a UUID is plain text")
}
