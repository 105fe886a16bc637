//! Collects the audit event, metrics and spans of one request.
//!
//! Once the response has started, its body owns the [`Trace`], and everything is reported when that
//! body ends or is dropped.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::BodyExt as _;
use sluice_cache::Outcome;
use sluice_core::body::{Body, BodyObserver, NoWriteTimeout};
use sluice_core::body_size::BodySize;
use sluice_core::context::{Names, RequestId, TraceId};
use sluice_core::identity::UserInfo;
use sluice_core::request::{RequestInfo, Verb};
use sluice_core::runtime::clock;
use sluice_core::runtime::memory::Reservation;
use sluice_core::status::Refusal;
use sluice_observe::audit::{
    Event, Recorder, ResponsePrefix, ResponseSummary, StoredMeter, StreamMeter,
};
use sluice_observe::telemetry::{RequestMetrics, RequestSpan, ServedAs, Serving, Traces};
use sluice_policy::authn::Caller;
use sluice_policy::overload::{EtcdWrite, MemoryCharge, Price, WouldQueue};
use sluice_policy::rules::Admission;
use sluice_proxy::forward::{Attempts, Served, Traffic, TunnelGuard};

use super::last_wait::LastWait;
use super::open_streams::Registration;
use super::span::{self, ActiveLayer, Forwarded, Spans};

/// A response of this size is handed to the connection at once, which ends its request.
const ONE_WRITE_BYTES: u64 = 32 << 10;

/// Generates request ids in UUID form: a random half per process, and a counter.
pub(super) struct Ids {
    high: u64,
    next: AtomicU64,
}

impl Ids {
    pub(super) fn new() -> Self {
        let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
        Ids {
            high,
            next: AtomicU64::new(low >> 2),
        }
    }

    pub(super) fn next(&self) -> RequestId {
        let low = self.next.fetch_add(1, Ordering::Relaxed);
        // Sets the two variant bits of a UUID.
        let low = (low & !(0b11 << 62)) | (0b10 << 62);
        RequestId((u128::from(self.high) << 64) | u128::from(low))
    }
}

/// What an overload policy in observe mode would have done with a request.
struct ObservedQueueing {
    /// The policy's name.
    policy: String,
    outcome: WouldQueue,
}

/// The record of one request.
pub(super) struct Trace {
    event: Option<Box<Event>>,
    pub(super) is_cache_hit: bool,
    started: Instant,
    recorder: Recorder,
    metrics: RequestMetrics,
    serving: Option<Serving>,
    /// Keeps a long-running request registered until the request ends.
    pub(super) registration: Option<Registration>,
    /// Counts the request for memory load shedding until it ends.
    pub(super) reservation: Option<Reservation>,
    spans: Option<Box<Spans>>,
    /// Where the forwarder stores the endpoint of its last attempt.
    pub(super) served: Option<Served>,
    /// How the response's bytes convert to its cost.
    pub(super) price: Option<Price>,
    size: BodySize,
    would_queue: Option<Box<ObservedQueueing>>,
    last_wait: Option<LastWait>,
    /// The beginning of a response body that the audit event summarizes.
    prefix: Option<ResponsePrefix>,
    etcd_write: Option<Box<EtcdWrite>>,
    memory_charge: Option<Box<MemoryCharge>>,
}

impl Trace {
    pub(super) fn new(
        id: RequestId,
        client: SocketAddr,
        user_agent: Option<HeaderValue>,
        recorder: Recorder,
        metrics: RequestMetrics,
    ) -> Self {
        let event = Event {
            user_agent,
            ..Event::new(id, clock::wall(), client)
        };
        Trace {
            event: Some(Box::new(event)),
            is_cache_hit: false,
            started: clock::now(),
            recorder,
            metrics,
            serving: None,
            registration: None,
            reservation: None,
            spans: None,
            served: None,
            price: None,
            size: BodySize::default(),
            would_queue: None,
            last_wait: None,
            prefix: None,
            etcd_write: None,
            memory_charge: None,
        }
    }

    pub(super) fn set_proxy(&mut self, proxy: Option<IpAddr>) {
        self.event_mut().proxy = proxy;
    }

    /// Records what the cache did with the request.
    pub(super) fn set_cache_result(&mut self, outcome: &Outcome) {
        self.event_mut().cache = Some(outcome.name());
        self.is_cache_hit = matches!(outcome, Outcome::Served(..));
    }

    /// Records what a cache in observe mode would have done with the request.
    pub(super) fn set_observed_cache_result(&mut self, result: &'static str) {
        self.event_mut().cache = Some(result);
    }

    /// Records that an overload policy in observe mode would have queued the request.
    pub(super) fn set_would_queue(&mut self, policy: &str, would_queue: &WouldQueue) {
        self.event_mut().would_queue = true;
        self.would_queue = Some(Box::new(ObservedQueueing {
            policy: policy.to_owned(),
            outcome: would_queue.clone(),
        }));
    }

    /// Records that a policy in observe mode would have rejected a write for etcd's space.
    pub(super) fn set_would_hold_back(&mut self, refusal: &Refusal) {
        self.event_mut().would_hold_back = true;
        self.set_would_delay(refusal);
    }

    /// Records that a write would have waited for an apiserver's memory. Most such writes are
    /// served in the end, so the report does not count it as shed.
    pub(super) fn set_would_delay(&mut self, refusal: &Refusal) {
        let rule = refusal.rule.as_deref().map(Arc::from);
        self.event_mut().would_refuse.extend(rule);
    }

    /// Tells the overload policy what the request has stored, when its response ends.
    pub(super) fn set_etcd_write(&mut self, write: EtcdWrite) {
        self.etcd_write = Some(Box::new(write));
    }

    /// Corrects the charge by what the request has stored, when its response ends.
    pub(super) fn set_memory_charge(&mut self, charge: Box<MemoryCharge>) {
        self.memory_charge = Some(charge);
    }

    pub(super) fn set_renewed_locally(&mut self) {
        self.event_mut().cache = Some("renewed");
        self.is_cache_hit = true;
    }

    pub(super) fn set_span(&mut self, request: Box<RequestSpan>, method: &Method) {
        self.event_mut().trace = request.trace();
        request.fact("http.request.method", span::method_name(method));
        self.spans = Some(Box::new(Spans {
            request,
            layer: None,
            forwarded: None,
            attempts_recorded: 0,
        }));
    }

    /// Ends the span of authentication, and makes a sampling decision that has waited for it.
    pub(super) fn record_authn(&mut self, traces: &Traces, request: &mut Request<Body>) {
        if !self.is_traced() && Traces::depends_on_caller(request.headers()) {
            // As at an apiserver, the groups of an impersonated user do not count.
            let event = self.event();
            let caller = event.impersonator.as_deref().or(event.user.as_deref());
            if let Some(span) = traces.begin_as(caller, request.headers_mut(), self.started) {
                self.set_span(span, request.method());
            }
        }
        self.end_span(span::AUTHN, Some(self.started));
    }

    pub(super) fn trace_id(&self) -> Option<TraceId> {
        self.event().trace
    }

    /// How log lines name the request.
    pub(super) fn names(&self) -> Names {
        Names {
            id: self.id(),
            trace: self.trace_id(),
        }
    }

    /// The extension in which the forwarder records its attempts, if the request is traced.
    pub(super) fn attempts(&mut self, method: &Method) -> Option<Attempts> {
        let spans = self.spans.as_mut()?;
        let attempts = Attempts::default();
        // Earlier attempts belong to a guard's dry run, so this request does not count as their retry.
        spans.record_attempts();
        spans.attempts_recorded = 0;
        spans.forwarded = Some(Forwarded {
            method: span::method_name(method),
            attempts: attempts.clone(),
        });
        Some(attempts)
    }

    fn record_progress(&mut self, now: Instant) {
        if let Some(served) = self.served.take() {
            let event = self.event_mut();
            event.endpoint = Some(served.endpoint);
            event.attempts = served.attempts;
        }
        if let Some(last_wait) = self.last_wait.take() {
            self.event_mut().wait_reason = last_wait.reason();
        }
        if let Some(spans) = &mut self.spans {
            spans.end_layer(now);
            spans.record_attempts();
        }
    }

    /// Ends the span of the layer that was at work, and starts that of `next`. The response, or the
    /// client's leaving, ends the last one.
    pub(super) fn switch_span(&mut self, next: Option<&'static str>) {
        if let Some(spans) = &mut self.spans {
            let now = clock::now();
            spans.end_layer(now);
            spans.layer = next.map(|name| ActiveLayer { name, since: now });
        }
    }

    pub(super) fn is_traced(&self) -> bool {
        self.spans.is_some()
    }

    /// The start time of a child span, if the request is traced.
    pub(super) fn start_span(&self) -> Option<Instant> {
        self.is_traced().then(clock::now)
    }

    /// Records a child span from `started` until now.
    pub(super) fn end_span(&self, name: &'static str, started: Option<Instant>) {
        if let (Some(spans), Some(started)) = (&self.spans, started) {
            span::part(&spans.request, name, started, clock::now());
        }
    }

    fn event_mut(&mut self) -> &mut Event {
        self.event
            .as_deref_mut()
            .expect("the event is there until the request has ended")
    }

    fn event(&self) -> &Event {
        self.event
            .as_deref()
            .expect("the event is there until the request has ended")
    }

    pub(super) fn id(&self) -> RequestId {
        self.event().id
    }

    pub(super) fn wall(&self) -> Duration {
        self.event().received
    }

    pub(super) fn received(&self) -> Instant {
        self.started
    }

    pub(super) fn user_agent(&self) -> Option<&str> {
        self.event().agent()
    }

    /// False until the request has been parsed.
    pub(super) fn is_watch(&self) -> bool {
        let info = self.event().info.as_ref();
        info.is_some_and(RequestInfo::is_watch)
    }

    /// Records the parsed request, counts it as in flight, and returns it.
    pub(super) fn set_request_info(&mut self, info: RequestInfo) -> RequestInfo {
        let class = if info.is_long_running() {
            ServedAs::LongRunning
        } else if info.verb().is_read_only() {
            ServedAs::ReadOnly
        } else {
            ServedAs::Mutating
        };
        self.serving = Some(self.metrics.serve(class));
        self.event_mut().info = Some(info.clone());
        info
    }

    pub(super) fn set_unparsed_request(&mut self, method: &Method, uri: &Uri) {
        // Without the authority, which may hold a password.
        let target = uri
            .path_and_query()
            .map(ToString::to_string)
            .unwrap_or_default();
        self.event_mut().raw = Some(Box::new((method.to_string(), target)));
    }

    pub(super) fn set_cluster(&mut self, cluster: &Arc<str>) {
        self.event_mut().cluster = Some(Arc::clone(cluster));
    }

    pub(super) fn set_user(&mut self, caller: &Arc<UserInfo>) {
        self.event_mut().user = Some(Arc::clone(caller));
    }

    /// Records both users if the caller impersonates another.
    pub(super) fn set_impersonation(&mut self, verdict: &Caller) {
        if verdict.impersonator.is_some() {
            self.set_user(&verdict.user);
            self.event_mut()
                .impersonator
                .clone_from(&verdict.impersonator);
            self.event_mut().is_target_unreviewed = false;
        }
    }

    /// Records the caller, with the target of an impersonation that only the apiserver authorizes.
    /// Anybody could name that target, so no profile blames it.
    pub(super) fn set_unreviewed_caller(&mut self, real: &Arc<UserInfo>, headers: &HeaderMap) {
        let Some(requested) = Caller::requested(real, headers) else {
            return self.set_user(real);
        };
        self.set_impersonation(&requested);
        self.event_mut().is_target_unreviewed = true;
    }

    pub(super) fn set_admission(&mut self, admission: &Admission) {
        let event = self.event_mut();
        event.rule = admission.rule().map(Arc::clone);
        event.would_refuse = admission.would_refuse().map(Arc::clone).collect();
        event.would_limit = !event.would_refuse.is_empty();
        event.would_wait = admission.would_wait();
    }

    /// Records the key of the bucket that rejected the request.
    pub(super) fn set_bucket(&mut self, key: Arc<str>) {
        self.event_mut().bucket = Some(key);
    }

    /// Records the guards that would have denied the request, and one that an override bypassed.
    pub(super) fn set_guard_results<'a>(
        &mut self,
        observed: impl Iterator<Item = &'a Arc<str>>,
        overridden: &[Arc<str>],
    ) {
        let event = self.event_mut();
        event.would_refuse.extend(observed.cloned());
        if let Some(guard) = overridden.first() {
            event.rule = Some(format!("override:{guard}").into());
        }
    }

    /// Records that the forwarder gets the request now, or a guard's dry run of it.
    pub(super) fn record_forwarding(&mut self, is_dry_run: bool) {
        if is_dry_run {
            self.event_mut().dry_runs += 1;
        } else {
            let elapsed = clock::now().saturating_duration_since(self.started);
            self.event_mut().before_forwarding = Some(elapsed);
        }
    }

    pub(super) fn set_accept(&mut self, accept: Option<&HeaderValue>) {
        // This is how kubectl and client-go write it.
        let rest = accept.and_then(|it| it.as_bytes().strip_prefix(b"application/json;as=Table"));
        self.event_mut().wants_table = rest.is_some();
    }

    /// Records a wait in a queue since `began`.
    pub(super) fn record_wait_in(&mut self, queue: &'static str, began: Instant) {
        *self.event_mut().waited.get_or_insert_default() += clock::since(began);
        self.end_span(queue, Some(began));
    }

    /// Where the overload layer notes why the request waits. The event gets that with the response,
    /// or when the client leaves.
    pub(super) fn last_wait(&mut self) -> &LastWait {
        self.last_wait.get_or_insert_default()
    }

    pub(super) fn has_waited(&self) -> bool {
        self.event().waited.is_some()
    }

    /// Records the declared length of the request body.
    pub(super) fn set_request_size(&mut self, body: &Body) {
        self.event_mut().content_bytes = http_body::Body::size_hint(body).lower();
    }

    pub(super) fn record_refusal(&mut self, refusal: &Refusal) {
        self.metrics
            .refused(refusal.stage.as_str(), refusal.code.as_u16());
        let event = self.event_mut();
        event.refused_by = Some(refusal.stage.as_str());
        if let Some(rule) = &refusal.rule {
            event.rule = Some(Arc::from(rule.as_str()));
            event.is_rejected_by_rule = true;
        }
        if self.recorder.wants_responses() {
            self.event_mut().response = Some(Box::new(ResponseSummary::of_refusal(refusal)));
        }
    }

    /// Records the start of a response that may last.
    fn record_start(&mut self) {
        if let Some(event) = &mut self.event {
            self.recorder.started(event);
        }
    }

    /// Whether a slow client could read much of a response that is in no apiserver's audit log.
    fn is_large_and_local(&self, body: &Body) -> bool {
        let bytes = || http_body::Body::size_hint(body).upper();
        self.event().endpoint.is_none() && bytes().is_none_or(|it| it > ONE_WRITE_BYTES)
    }

    /// Keeps the beginning of a body that names a created object or explains an error.
    fn inspect(&mut self, body: Body) -> Body {
        let event = self.event();
        let is_wanted = self.recorder.wants_responses()
            && event.info.as_ref().is_some_and(|info| {
                let is_unnamed = info.verb() == Verb::Create && info.name().is_empty();
                !info.is_proxied() && (is_unnamed || event.code >= 400)
            });
        if !is_wanted {
            return body;
        }
        let prefix = self.prefix.insert(ResponsePrefix::default()).clone();
        Body::boxed(body.inspect_frame(move |frame| {
            if let Some(data) = frame.data_ref() {
                prefix.push(data);
            }
        }))
    }

    /// Records the start of a tunnel. Dropping the result records its end.
    fn start_tunnel(mut self, traffic: Arc<Traffic>) -> TunnelEnd {
        if let Some(spans) = &self.spans {
            spans.request.event(span::TUNNEL_READY, clock::now());
        }
        self.record_start();
        TunnelEnd {
            trace: self,
            traffic,
        }
    }

    fn record_response(&mut self, code: u16) {
        let now = clock::now();
        let time_to_headers = now.saturating_duration_since(self.started);
        self.record_progress(now);
        let event = self.event_mut();
        // As in an apiserver's log, an impersonation that may have been denied has no target.
        if matches!(code, 401 | 403) && std::mem::take(&mut event.is_target_unreviewed) {
            event.user = event.impersonator.take();
        }
        event.time_to_headers = time_to_headers;
        event.code = code;
        if let (Some(cluster), Some(info)) = (&self.event().cluster, &self.event().info) {
            self.metrics.responded(cluster, info, code, time_to_headers);
        }
    }

    /// Reports a request that the gateway rejected, at once. No limit counts rejected requests, so
    /// an unread response must not keep the request's strings in memory.
    pub(super) fn finish_rejected(mut self, response: Response<Body>) -> Response<Body> {
        self.record_response(response.status().as_u16());
        self.event_mut().sent = http_body::Body::size_hint(response.body()).lower();
        self.ended(true);
        response
    }

    /// Records the response status, and moves the trace and the permits into the response body,
    /// which holds them until it ends.
    pub(super) fn attach_to(
        mut self,
        mut response: Response<Body>,
        admission: Admission,
    ) -> Response<Body> {
        self.record_response(response.status().as_u16());
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            // A session can last hours, so its start and end are separate events. It holds its
            // permits until the end.
            let serving = self.serving.take();
            if let Some(guard) = response.extensions_mut().remove::<TunnelGuard>() {
                let end = self.start_tunnel(guard.traffic());
                guard.hold((serving, admission, end));
            }
            return response;
        }
        if self.registration.is_some() {
            response.extensions_mut().insert(NoWriteTimeout);
        }
        let is_long_running = self.event().info.as_ref().map(RequestInfo::is_long_running);
        let is_lasting = is_long_running == Some(true) || self.is_large_and_local(response.body());
        if is_lasting && response.status().is_success() {
            self.record_start();
        }
        self.size = BodySize::of(response.headers());
        let response = response.map(|body| self.inspect(body));
        let is_stream = is_long_running == Some(true) && response.status().is_success();
        let stream = self.event.as_deref_mut().filter(|_| is_stream);
        let stream = stream.and_then(|event| self.recorder.meter_stream(event));
        let info = self.event().info.as_ref();
        let witness = ResponseWitness {
            stream,
            stored: info.and_then(|info| StoredMeter::of(info, &response).map(Box::new)),
            trace: self,
            admission,
            is_finished: false,
        };
        response.map(|body| body.watched(witness))
    }
}

/// Reports a tunnel when the tunnel drops it.
struct TunnelEnd {
    trace: Trace,
    traffic: Arc<Traffic>,
}

impl Drop for TunnelEnd {
    fn drop(&mut self) {
        let event = self.trace.event_mut();
        event.sent = self.traffic.down();
        event.taken = self.traffic.up();
        event.tunnel_end = self.traffic.end();
        self.trace.ended(true);
    }
}

impl BodyObserver for Trace {
    fn passed(&mut self, bytes: usize) {
        self.event_mut().sent += bytes as u64;
    }

    fn ended(&mut self, whole: bool) {
        let now = clock::now();
        self.record_progress(now);
        // Dropping the trace calls this again. Taking the event reports the request only once.
        if let Some(mut event) = self.event.take() {
            event.took = now.saturating_duration_since(self.started);
            event.broken = !whole;
            if let Some(observed) = &self.would_queue
                && observed.outcome.is_shed()
            {
                let rule = format!("overload/{}", observed.policy);
                event.would_refuse.push(rule.into());
            }
            self.size.end(whole);
            // The bytes of a tunnel pass no body.
            let bytes = self.size.bytes().max(event.sent);
            event.cost = self.price.map(|it| it.units(bytes));
            if let Some(spans) = self.spans.take() {
                span::end(&spans.request, &event, self.started, now);
            }
            self.metrics.ended(event.sent, event.broken);
            if let (Some(prefix), Some(info)) = (self.prefix.take(), &event.info) {
                event.response = prefix.summary(info, event.code).map(Box::new);
            }
            self.recorder.event(event);
        }
        self.serving = None;
        self.registration = None;
        self.reservation = None;
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        // The client disconnected. That is the normal end of a watch, and an error otherwise.
        let is_long_running = self
            .event
            .as_ref()
            .and_then(|event| event.info.as_ref())
            .is_some_and(RequestInfo::is_long_running);
        self.ended(is_long_running);
    }
}

/// Follows a response body, and holds the request's trace and permits.
struct ResponseWitness {
    trace: Trace,
    admission: Admission,
    stream: Option<StreamMeter>,
    stored: Option<Box<StoredMeter>>,
    is_finished: bool,
}

impl ResponseWitness {
    fn count_stored(&mut self, is_whole: bool) {
        let Some(meter) = self.stored.take() else {
            return;
        };
        let trace = &mut self.trace;
        let bytes = trace.recorder.stored_bytes(*meter, trace.event(), is_whole);
        trace.event_mut().stored_bytes = Some(bytes);
        self.admission.charge_stored(bytes, clock::now());
        if let Some(write) = trace.etcd_write.take() {
            write.record(bytes);
        }
        if let Some(charge) = trace.memory_charge.take() {
            charge.record(bytes, clock::now());
        }
    }
}

impl Drop for ResponseWitness {
    fn drop(&mut self) {
        // The object is stored even if its client does not read the response.
        self.count_stored(false);
    }
}

impl BodyObserver for ResponseWitness {
    fn passed(&mut self, bytes: usize) {
        self.trace.passed(bytes);
        if let Some(stream) = &self.stream {
            stream.add(bytes as u64);
        }
    }

    fn inspect_data(&mut self, data: &[u8]) {
        self.trace.size.push(data);
        if let Some(stored) = &mut self.stored {
            stored.push(data);
        }
    }

    fn ended(&mut self, whole: bool) {
        if !std::mem::replace(&mut self.is_finished, true) {
            self.count_stored(whole);
            self.trace.ended(whole);
            // Release the permits now; the connection may drop the body later.
            self.admission = Admission::default();
        }
    }
}
