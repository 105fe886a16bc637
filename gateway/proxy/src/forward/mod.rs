//! Sends a request to an endpoint of its cluster and streams the response back.
//!
//! The forwarder replaces the client's identity and hop-by-hop headers, picks an endpoint, and
//! sends the request on a pooled connection. It retries on another endpoint as follows.
//!
//! | The attempt | Result |
//! | --- | --- |
//! | was never sent, or refused unprocessed | retried, any verb |
//! | broke before any response data, GET or HEAD | retried once, within the budget |
//! | broke before any response data, update of a Lease | retried once; 504 unless that succeeds |
//! | broke before any response data, other methods | 504, since the outcome is unknown |
//! | is a read that got 500, 502, 503 or 504 | retried once, within the budget; see `retry_500` |
//! | is a read that an overloaded endpoint answered with 429 | retried, within the budget |
//! | got a 401 or 403 that is not the caller's | a read is retried once, else 503; see `denial` |
//! | is a read waiting at an unready endpoint | retried once, within the budget |
//! | broke after response data | the body is reset; a watch ends between two events |
//!
//! Upgrades use their own connection (`upgrade`). The URI is forwarded byte for byte, unless a
//! watch asks for its `final_bookmark`. This module does not depend on rules, limits or audit.

mod attempts;
mod attribution;
mod body;
mod body_timeout;
mod denial;
mod failure;
mod final_bookmark;
mod framing;
mod headers;
mod identity;
mod inflate;
mod local_target;
mod log_end;
mod min_watch_duration;
mod options;
mod pending;
mod prefetch;
mod published_headers;
mod redirect;
mod replays;
mod retry_500;
mod shape;
mod tunnel;
// Public for e2e/fuzz.
mod tunnel_frames;
mod tunnel_idle;
mod upgrade;
mod watch_stream;

#[cfg(test)]
mod tests;

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::header::{ACCEPT_ENCODING, CONTENT_TYPE, RETRY_AFTER};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use sluice_core::body::Body;
use sluice_core::context::RequestContext;
use sluice_core::cost::ListCost;
use sluice_core::identity::{ANONYMOUS, UNAUTHENTICATED, UNVERIFIED};
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_kube::{ListEnd, follow_list};

use crate::upstream::{
    AccessKind, Affinity, AttemptOutcome, Cluster, ConnectError, IdentityMode, Lease, LoadClass,
    PickCriteria, PoolKind, ReplayBuffer, SendBody, Ticket, Tried, View,
};
use attempts::AttemptRecorder;
use body::InFlight;
use body_timeout::BodyTimeout;
use denial::Denial;
use failure::Failure;
use final_bookmark::FinalBookmark;
use pending::{End, Pending};
use prefetch::UpstreamBody;
use replays::Replays;
use retry_500::Suspect;
use shape::Shape;

pub use crate::upstream::PreferredEndpoint;
pub use attempts::{Attempt, Attempts, Fault};
pub(crate) use headers::AUDIT_ID;
pub use options::{Identity, Options};
pub use sluice_core::tunnel::{Traffic, TunnelGuard};
pub use tunnel_frames::{CloseReason, FrameTracker};

/// Attempts per request, including those that cost no budget. More are needed only when all
/// endpoints are shutting down.
const ATTEMPTS_MAX: u32 = 5;

/// The same for anonymous requests. An apiserver sends GOAWAY after each one, which refuses the
/// others on that connection. In a burst, about half of their attempts end that way.
const ANONYMOUS_ATTEMPTS_MAX: u32 = 30;

/// How often a waiting read checks whether its endpoint has turned unready. One that shuts down
/// gracefully finishes most reads within this time, and they are not sent twice.
const UNREADY_CHECK: Duration = Duration::from_secs(1);

/// A kube-apiserver's limit. It may close the connection, which other clients share, for more.
const HEADER_BYTES_MAX: usize = 1024 * 1024;

/// The endpoint of a request's last attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Served {
    /// Its URL.
    pub endpoint: Arc<str>,
    /// Endpoints or connections tried, this one included.
    pub attempts: u32,
}

/// Forwards `request` on behalf of `ctx.user`, to an endpoint of `cluster`. `served` is set to the
/// last endpoint tried, even on an error.
///
/// # Errors
/// A [`Refusal`] of stage `forward` if no endpoint responded.
///
/// # Cancellation
/// Dropping the future resets the request upstream.
pub async fn forward(
    cluster: &Arc<Cluster>,
    ctx: &RequestContext,
    info: &RequestInfo,
    options: Options<'_>,
    mut request: Request<Body>,
    served: &mut Option<Served>,
) -> Result<Response<Body>, Refusal> {
    let mut shape = Shape::of(info);
    let view = cluster.view();
    if request.method() == Method::CONNECT || request.method() == Method::TRACE {
        return Err(failure::method_refused(request.method()));
    }
    if shape.is_proxied_locally && !view.spec.allows_local_proxy {
        return Err(failure::local_proxy());
    }
    if shape.is_upgrade || upgrade::is_requested(&request) {
        return Box::pin(upgrade::forward(
            cluster, &view, ctx, shape, options, request, served,
        ))
        .await;
    }
    let affinity = Affinity::of(info, request.headers(), &ctx.user.name, ctx.client.ip());
    let mode = identity::mode(cluster, &view, ctx, options.identity, request.headers());
    headers::prepare(request.headers_mut(), &view, mode, ctx)?;
    // With impersonation, even an anonymous request carries the gateway's credential.
    let caller = ctx.impersonator.as_ref().unwrap_or(&ctx.user);
    shape.is_anonymous = mode != IdentityMode::Impersonate
        && (matches!(&*caller.name, ANONYMOUS | UNVERIFIED) || caller.is_member(UNAUTHENTICATED));
    if shape.is_compressible_watch && crate::gzip::is_accepted(request.headers()) {
        let gzip = HeaderValue::from_static("gzip");
        request.headers_mut().insert(ACCEPT_ENCODING, gzip);
    } else if shape.is_watch {
        // Any other encoding would hide the event boundaries, at which a watch is closed.
        request.headers_mut().remove(ACCEPT_ENCODING);
    }
    let recorder = AttemptRecorder::of(request.extensions_mut());
    let (parts, body) = request.into_parts();
    let mut outgoing = Outgoing::new(cluster, parts, body, shape, mode)?;
    outgoing.recorder = recorder;
    if shape::has_initial_events(info) {
        outgoing.list_end = Some(ListEnd::of(info));
        if options.may_ask_for_bookmark && outgoing.method == Method::GET {
            outgoing.bookmark = FinalBookmark::of(info, &outgoing.headers);
        }
    }
    cluster.retry_budget.deposit();
    cluster.speculative_budget.deposit();
    let mut criteria = criteria(&shape, AccessKind::of(info), options.subset, ctx);
    if matches!(outgoing.path.path(), "/metrics" | "/metrics/slis") {
        // Neither a full endpoint nor an earlier 429 may move a scrape.
        criteria.is_scrape = true;
        criteria.caller = None;
    } else {
        criteria.preferred = options.preferred.as_ref().map(|it| &*it.0);
    }
    criteria.affinity = affinity;
    if info.is_list() {
        outgoing.list = cluster.costs.estimate("", info, clock::now()).map(Box::new);
    }
    criteria.cost = outgoing.list.as_deref().map_or(1, weight);
    if shape.is_bulk && outgoing.pool_kind == PoolKind::Ordinary {
        outgoing.pool_kind = PoolKind::Bulk;
    }
    let result = outgoing.run(cluster, &view, ctx, &criteria, served).await;
    outgoing.conclude(result)
}

/// How many requests a list counts as in load balancing: one more for each 64 KiB that it had the
/// last time, up to 256 MiB.
fn weight(list: &ListCost) -> u64 {
    (1 + list.known_bytes().unwrap_or(0) / (64 * 1024)).min(4096)
}

/// The request's criteria for picking an endpoint.
fn criteria<'a>(
    shape: &Shape,
    access: Option<AccessKind>,
    subset: Option<&'a str>,
    ctx: &'a RequestContext,
) -> PickCriteria<'a> {
    let class = if shape.is_long_running {
        LoadClass::Long
    } else {
        LoadClass::Short
    };
    PickCriteria {
        subset,
        // A client is a user at an address, so that the agents of one service account are spread.
        client: shape.reads_cache.then(|| {
            let hasher = foldhash::quality::FixedState::default();
            hasher.hash_one((&ctx.user.name, ctx.connection.peer.ip()))
        }),
        caller: Some(&ctx.user.name),
        is_resumed: shape.is_resumed,
        access,
        ..PickCriteria::any(class)
    }
}

/// A request in progress, with everything that a retry needs.
struct Outgoing {
    shape: Shape,
    pool_kind: PoolKind,
    mode: IdentityMode,
    method: Method,
    path: PathAndQuery,
    headers: HeaderMap,
    replay: Option<ReplayBuffer>,
    tried: Tried,
    attempts: u32,
    replays: Replays,
    connect_failures: usize,
    suspect: Suspect,
    recorder: AttemptRecorder,
    list: Option<Box<ListCost>>,
    /// Set for a watch that has initial events.
    list_end: Option<ListEnd>,
    bookmark: Option<Box<FinalBookmark>>,
    /// The error of a write attempt that was retried although it may have been executed.
    uncertain_write: Option<Box<Refusal>>,
}

impl Outgoing {
    fn new(
        cluster: &Arc<Cluster>,
        parts: Parts,
        body: Body,
        shape: Shape,
        mode: IdentityMode,
    ) -> Result<Self, Refusal> {
        let path = parts.uri.into_parts().path_and_query;
        let path = path.ok_or_else(failure::no_path)?;
        let header_bytes = crate::header_size::of(path.as_str(), &parts.headers);
        if header_bytes > HEADER_BYTES_MAX {
            return Err(failure::headers_too_large(header_bytes));
        }
        let replay = (!body.is_end_stream())
            .then(|| ReplayBuffer::new(body, Arc::clone(&cluster.replay_memory)));
        Ok(Outgoing {
            shape,
            pool_kind: shape.pool_kind(),
            mode,
            method: parts.method,
            path,
            headers: parts.headers,
            replay,
            tried: Tried::default(),
            attempts: 0,
            replays: Replays::default(),
            connect_failures: 0,
            suspect: Suspect::default(),
            recorder: AttemptRecorder::default(),
            list: None,
            list_end: None,
            bookmark: None,
            uncertain_write: None,
        })
    }

    /// Only a successful retry settles an uncertain write: a conflict may be with that write itself.
    fn conclude(
        &mut self,
        result: Result<Response<Body>, Refusal>,
    ) -> Result<Response<Body>, Refusal> {
        match (result, self.uncertain_write.take()) {
            (Ok(response), _) if response.status().is_success() => Ok(response),
            (_, Some(refusal)) => Err(*refusal),
            (result, None) => result,
        }
    }

    fn is_safe(&self) -> bool {
        self.method == Method::GET || self.method == Method::HEAD
    }

    async fn run(
        &mut self,
        cluster: &Arc<Cluster>,
        view: &Arc<View>,
        ctx: &RequestContext,
        criteria: &PickCriteria<'_>,
        served: &mut Option<Served>,
    ) -> Result<Response<Body>, Refusal> {
        loop {
            self.attempts += 1;
            let random = cluster.random();
            let untried = self.tried;
            let ticket = view
                .pick(criteria, &mut self.tried, random, clock::now())
                .ok_or_else(failure::no_endpoint)?;
            let endpoint = &ticket.endpoint;
            *served = Some(Served {
                endpoint: Arc::clone(&endpoint.id),
                attempts: self.attempts,
            });
            if self.bookmark.is_some() {
                Box::pin(self.expect_bookmark(cluster, view, endpoint)).await;
            }
            let attempted = self.attempt(cluster, view, &ticket, criteria).await;
            let status = attempted
                .as_ref()
                .ok()
                .map(|(response, _)| response.status());
            endpoint.observe_access(criteria.access, status, &view.spec, clock::now());
            match attempted {
                Ok((response, lease)) => {
                    if response.status() == StatusCode::FORBIDDEN {
                        // An apiserver that has just restarted returns 403 until it has loaded its
                        // RBAC rules. If a probe is about to show that, its result decides whose
                        // 403 this is.
                        Box::pin(endpoint.restart_checked()).await;
                    }
                    let denial = Denial::of(&response, &self.shape, self.mode, endpoint);
                    let will_retry = match denial {
                        Some(_) => self.should_retry_denial(cluster, view, &ticket, criteria),
                        None => {
                            self.should_retry_response(cluster, view, &ticket, criteria, &response)
                        }
                    };
                    self.recorder
                        .record_response(&endpoint.id, response.status(), will_retry);
                    if will_retry {
                        continue;
                    }
                    if let Some(denial) = denial {
                        return Err(denial.into_refusal(&self.shape, &endpoint.id, self.is_safe()));
                    }
                    // Only a watch that was allowed shows that its resource exists.
                    if response.status() == StatusCode::OK {
                        self.probe(cluster, view, endpoint).map(tokio::spawn);
                    }
                    let in_flight = InFlight::new(view, ticket, lease, &self.shape, ctx.names());
                    return self.respond(view, ctx, response, in_flight);
                }
                Err(failure) => {
                    let attributed = attribution::of_failure(&self.shape, &failure);
                    self.suspect
                        .resolve(&ticket, false, attributed, cluster, view);
                    self.recorder.record_failure(&ticket.endpoint.id, &failure);
                    failure.log(&ticket.endpoint.id, ctx.names());
                    // Only the connection is closing, so the endpoint may be picked again. That is
                    // better than an unhealthy endpoint. A scrape always stays with its endpoint,
                    // and a bound request does so for its first retry.
                    if matches!(failure, Failure::NeverSent | Failure::Refused)
                        && (criteria.is_scrape
                            || (criteria.affinity.is_some() && self.attempts == 1)
                            || !view.has_other(criteria, self.tried, clock::now()))
                    {
                        self.tried = untried;
                    }
                    self.retry_or_refuse(cluster, view, failure, &ticket.endpoint.id)?;
                }
            }
            cluster.counters.retries.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Sends the request once.
    async fn attempt(
        &mut self,
        cluster: &Cluster,
        view: &View,
        ticket: &Ticket,
        criteria: &PickCriteria<'_>,
    ) -> Result<(Response<UpstreamBody>, Lease), Failure> {
        let endpoint = &ticket.endpoint;
        self.recorder.begin();
        let leasing = view.lease(self.mode, endpoint, criteria.class, self.pool_kind);
        let lease = tokio::select! {
            biased; // an open connection needs no timer
            lease = leasing => lease.map_err(Failure::Connect)?,
            error = view.abandon_connect(endpoint, criteria, self.tried) => return Err(Failure::Connect(error)),
        };
        self.recorder.record_connected();
        let body = self.body().ok_or(Failure::BodyNotBuffered)?;
        let method = self.method.clone();
        let asking = self.bookmark.as_ref().and_then(|it| it.asking_path());
        let path = asking.unwrap_or(&self.path).clone();
        let headers =
            published_headers::for_endpoint(&self.headers, cluster, view, endpoint, self.mode);
        let sending = lease.send(endpoint.address.request(method, path, headers, body));
        let began = clock::now();
        let pending = Pending {
            view,
            endpoint,
            lease: &lease,
            affinity: criteria.affinity,
            timed: self.shape.timed(),
            body: self.replay.as_ref(),
            began,
            end: End::Abandoned,
        };
        let headers_timeout = view.spec.timeouts.head;
        // A watch that another server handles may delay its headers until the first event.
        let is_own_watch = self.shape.is_watch && self.shape.is_own;
        let sent = if self.shape.is_long_running && !is_own_watch {
            sending.await
        } else {
            let mut sending = std::pin::pin!(sending);
            // A read without a body waits in short steps, so that it can move to another endpoint
            // if this one turns unready.
            let mut may_move = self.is_safe() && self.replay.is_none() && !self.shape.is_proxied;
            let mut left = headers_timeout;
            loop {
                let step = left.min(if may_move { UNREADY_CHECK } else { left });
                if let Ok(sent) = tokio::time::timeout(step, sending.as_mut()).await {
                    break sent;
                }
                left -= step;
                if left.is_zero() {
                    return Err(self.timed_out(headers_timeout, is_own_watch));
                }
                if endpoint.is_unready() && view.has_other(criteria, self.tried, clock::now()) {
                    if self.attempts < ATTEMPTS_MAX && self.replays.take(cluster) {
                        return Err(Failure::Unready);
                    }
                    // No retry is available, so the request waits here until its timeout.
                    may_move = false;
                }
            }
        };
        pending.finish(&sent);
        let response = sent?;
        self.recorder.record_headers();
        if attribution::proves_storage(&self.shape, &self.method, response.status()) {
            lease.record_storage(true);
        }
        if self.shape.is_point_read {
            let now = clock::now();
            endpoint.measure(now.saturating_duration_since(began), now);
        }
        Ok((self.open(response).await?, lease))
    }

    fn timed_out(&self, after: Duration, is_own_watch: bool) -> Failure {
        match &self.replay {
            // A slow client must not count against the endpoint.
            Some(replay) if !replay.is_received() => Failure::SlowBody(after),
            _ if is_own_watch => Failure::WatchNotStarted(after),
            _ => Failure::Timeout(after),
        }
    }

    /// Prefetches the start of a finite response, if the request was sent in full; see `prefetch`.
    async fn open(&self, response: Response<Incoming>) -> Result<Response<UpstreamBody>, Failure> {
        let prefetches = !self.shape.is_long_running
            && self.replay.as_ref().is_none_or(ReplayBuffer::is_received);
        let (parts, incoming) = response.into_parts();
        let upstream = if prefetches {
            UpstreamBody::prefetch(incoming)
                .await
                .map_err(Failure::Broken)?
        } else {
            UpstreamBody::streaming(incoming)
        };
        Ok(Response::from_parts(parts, upstream))
    }

    fn body(&self) -> Option<SendBody> {
        match &self.replay {
            None => Some(SendBody::Empty),
            Some(replay) => replay.attempt().map(SendBody::Replay),
        }
    }

    fn retry_or_refuse(
        &mut self,
        cluster: &Cluster,
        view: &View,
        failure: Failure,
        endpoint: &str,
    ) -> Result<(), Refusal> {
        if !self.should_retry_failure(cluster, view, &failure) {
            return Err(match failure {
                Failure::Connect(ConnectError::Full(_)) if self.shape.is_long_running => {
                    failure::no_stream(self.shape.is_watch)
                }
                failure => failure.into_refusal(endpoint),
            });
        }
        // The write may have been applied. `conclude` returns this error unless a retry succeeds.
        if matches!(failure, Failure::Broken(_)) && !self.is_safe() {
            self.uncertain_write = Some(Box::new(failure.into_refusal(endpoint)));
        }
        Ok(())
    }

    /// Whether to retry an attempt that got no response.
    fn should_retry_failure(&mut self, cluster: &Cluster, view: &View, failure: &Failure) -> bool {
        let is_unprocessed = matches!(failure, Failure::NeverSent | Failure::Refused);
        let attempts_max = if self.shape.is_anonymous && is_unprocessed {
            ANONYMOUS_ATTEMPTS_MAX
        } else {
            ATTEMPTS_MAX
        };
        if self.attempts >= attempts_max {
            return false;
        }
        match failure {
            // Each endpoint gets one try: a failed connect would fail again a moment later.
            Failure::Connect(_) => {
                self.connect_failures += 1;
                self.connect_failures < view.len()
            }
            Failure::NeverSent | Failure::Refused => true,
            // The retry was paid for before the attempt was abandoned.
            Failure::Unready => true,
            Failure::Broken(_) | Failure::WatchNotStarted(_) => {
                (self.is_safe() || self.shape.is_lease_update) && self.replays.take(cluster)
            }
            Failure::Timeout(_)
            | Failure::SlowBody(_)
            | Failure::BadBody
            | Failure::TooManyHeaders
            | Failure::BodyNotBuffered => false,
        }
    }

    /// Records the response's outcome for its endpoint. Returns true to retry on another one.
    fn should_retry_response(
        &mut self,
        cluster: &Cluster,
        view: &View,
        ticket: &Ticket,
        criteria: &PickCriteria<'_>,
        response: &Response<UpstreamBody>,
    ) -> bool {
        let status = response.status();
        let is_failure = self.shape.is_own_read && self.is_safe() && status.is_server_error();
        // An endpoint that throttles a caller is working, so a 429 counts as a success.
        if status == StatusCode::TOO_MANY_REQUESTS {
            self.suspect
                .resolve(ticket, false, AttemptOutcome::Success, cluster, view);
            return self.should_retry_throttled(
                cluster,
                view,
                ticket,
                criteria,
                response.headers(),
            );
        }
        let is_500 = is_failure && status == StatusCode::INTERNAL_SERVER_ERROR;
        let is_unavailable = matches!(
            status,
            StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT
        );
        let attributed = attribution::of_response(&self.shape, status);
        let is_endpoint_failure = is_unavailable && attributed == AttemptOutcome::Failure;
        let will_retry = is_failure
            && (is_unavailable || is_500)
            && self.may_retry_read(cluster, view, criteria, is_endpoint_failure);
        if will_retry && is_500 && attributed == AttemptOutcome::Failure {
            // Whether this 500 counts against the endpoint depends on the result of the retry.
            self.suspect.set(ticket);
            return true;
        }
        self.suspect
            .resolve(ticket, is_500, attributed, cluster, view);
        will_retry
    }

    /// Requests a probe of an endpoint that rejected the gateway. Returns true to retry on another.
    fn should_retry_denial(
        &mut self,
        cluster: &Cluster,
        view: &View,
        ticket: &Ticket,
        criteria: &PickCriteria<'_>,
    ) -> bool {
        self.suspect
            .resolve(ticket, false, AttemptOutcome::Neutral, cluster, view);
        ticket.endpoint.request_probe();
        self.is_safe() && self.may_retry_read(cluster, view, criteria, self.shape.is_own)
    }

    /// Whether a read that got an error response may be retried elsewhere. Unless
    /// `is_endpoint_failure`, a client may be able to cause that response at will, so the retry
    /// also needs the smaller speculative budget.
    fn may_retry_read(
        &mut self,
        cluster: &Cluster,
        view: &View,
        criteria: &PickCriteria<'_>,
        is_endpoint_failure: bool,
    ) -> bool {
        // The budgets come last, so that a read with a body or with no other endpoint takes nothing
        // from them.
        let will_retry = self.replay.is_none()
            && view.has_other(criteria, self.tried, clock::now())
            && (is_endpoint_failure
                || (self.replays.is_unused() && cluster.speculative_budget.withdraw()))
            && self.replays.take(cluster);
        if will_retry {
            cluster.counters.retries.fetch_add(1, Ordering::Relaxed);
        }
        will_retry
    }

    /// Records that the endpoint throttles this caller. Returns true to retry on another one.
    /// Writes are never retried: the 429 may come from a server behind the apiserver that has
    /// acted.
    fn should_retry_throttled(
        &mut self,
        cluster: &Cluster,
        view: &View,
        ticket: &Ticket,
        criteria: &PickCriteria<'_>,
        headers: &HeaderMap,
    ) -> bool {
        let Some(wait) = overload_retry_after(headers, self.shape.is_own_read) else {
            return false;
        };
        let now = clock::now();
        if let Some(caller) = criteria.caller {
            ticket.endpoint.record_throttled(caller, wait, now);
        }
        let will_retry = self.is_safe()
            && !self.shape.is_proxied
            && !criteria.is_scrape
            && self.attempts < ATTEMPTS_MAX
            && self.replay.as_ref().is_none_or(ReplayBuffer::is_replayable)
            && view.has_other(criteria, self.tried, now)
            && cluster.retry_budget.withdraw();
        if will_retry {
            cluster.counters.retries.fetch_add(1, Ordering::Relaxed);
        }
        will_retry
    }

    fn respond(
        &mut self,
        view: &View,
        ctx: &RequestContext,
        response: Response<UpstreamBody>,
        in_flight: InFlight,
    ) -> Result<Response<Body>, Refusal> {
        if let Some(replay) = &self.replay {
            replay.release();
        }
        let (mut parts, upstream) = response.into_parts();
        if parts.status.is_redirection() && self.shape.is_proxied {
            redirect::hide_endpoint(&mut parts.headers, in_flight.authority());
        } else if parts.status.is_redirection() {
            redirect::refuse_foreign(&parts.headers)?;
        }
        parts.version = Version::HTTP_11;
        let body = if self.shape.is_watch && parts.status == StatusCode::OK {
            let ending = ctx.close_token();
            body::watch(
                upstream.incoming,
                in_flight,
                &mut parts,
                ending,
                self.list_end,
                self.bookmark.as_deref(),
            )
        } else {
            let timeout = if self.shape.is_long_running {
                BodyTimeout::until(ctx.abort_token())
            } else {
                BodyTimeout::of(view.spec.timeouts.head)
            };
            let body = body::plain(upstream, in_flight, timeout);
            if self.shape.is_long_running && !self.shape.is_proxied {
                log_end::wrap(body, &parts.headers, ctx)
            } else {
                body
            }
        };
        let mut response = Response::from_parts(parts, body);
        if let Some(list) = self.list.take()
            && response.status() == StatusCode::OK
        {
            let progress = follow_list(&mut response, ListEnd::Body);
            progress.on_end(move |bytes| list.record(bytes, clock::now()));
        }
        Ok(response)
    }
}

/// The `Retry-After` of a 429 that is about the apiserver's load.
///
/// API Priority and Fairness rejects in plain text before any work. A 429 in JSON is the result of
/// the request itself, such as an eviction that a disruption budget blocks. For reads, however, it
/// means that the watch cache is not ready.
fn overload_retry_after(headers: &HeaderMap, is_read: bool) -> Option<Duration> {
    let media = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    let is_text = media.is_some_and(|media| media.starts_with(b"text/plain"));
    let wait = headers.get(RETRY_AFTER)?.to_str().ok()?;
    let seconds = wait.trim().parse().ok()?;
    (is_text || is_read).then(|| Duration::from_secs(seconds))
}
