//! Forwards upgrades, such as exec, port-forward or logs over WebSocket.
//!
//! Each uses its own HTTP/1.1 connection, which is never pooled. The sockets are joined only after
//! the upstream has returned 101 with the requested protocol, and no client data is passed on
//! before that (CVE-2018-1002105). Any other response is relayed, and the connection is then
//! closed. Redirects are errors (CVE-2020-8559). `tunnel` takes over after the 101.

use std::sync::Arc;
use std::time::Duration;

use http::header::{
    CONNECTION, CONTENT_LENGTH, HOST, SEC_WEBSOCKET_PROTOCOL, TRANSFER_ENCODING, UPGRADE,
};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, Uri, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use sluice_core::body::Body;
use sluice_core::context::RequestContext;
use sluice_core::runtime::clock;
use sluice_core::status::{Refusal, Stage};

use super::attempts::AttemptRecorder;
use super::attribution;
use super::body::{self, InFlight};
use super::body_timeout::BodyTimeout;
use super::denial::Denial;
use super::failure::Failure;
use super::prefetch::UpstreamBody;
use super::tunnel::{Tunnel, TunnelPermit};
use super::tunnel_frames::FrameTracker;
use super::{Options, Served, Shape, TunnelGuard, failure, headers, published_headers};
use crate::upstream::{
    AttemptOutcome, Cluster, Http1, IdentityMode, LoadClass, PickCriteria, Ticket, Tried, View,
};

/// Long enough for a kubelet to start the process in the container.
const RESPONSE_HEADERS_TIMEOUT: Duration = Duration::from_secs(60);

/// The response header with the negotiated Kubernetes subprotocol of SPDY.
const SPDY_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");

/// The subprotocol in which browsers send bearer tokens.
const BEARER_PROTOCOL: &[u8] = b"base64url.bearer.authorization.k8s.io.";

pub(super) async fn forward(
    cluster: &Arc<Cluster>,
    view: &Arc<View>,
    ctx: &RequestContext,
    shape: Shape,
    options: Options<'_>,
    mut request: Request<Body>,
    served: &mut Option<Served>,
) -> Result<Response<Body>, Refusal> {
    let protocol = protocol(&request)?;
    let permit = TunnelPermit::take(&cluster.counters, view.spec.tunnels_max.get().into())?;
    let client = hyper::upgrade::on(&mut request);
    let mut recorder = AttemptRecorder::of(request.extensions_mut());
    let mode = super::identity::mode(cluster, view, ctx, options.identity, request.headers());
    let subprotocols = subprotocols(request.headers(), mode);
    headers::prepare(request.headers_mut(), view, mode, ctx)?;
    let (mut parts, _) = request.into_parts();
    parts.headers.remove(SEC_WEBSOCKET_PROTOCOL);
    for subprotocol in subprotocols {
        parts.headers.append(SEC_WEBSOCKET_PROTOCOL, subprotocol);
    }
    parts
        .headers
        .insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    parts.headers.insert(UPGRADE, protocol.clone());

    let subset = options.subset;
    let (ticket, sender) = connect(cluster, view, mode, subset, ctx, &mut recorder, served).await?;
    let endpoint = Arc::clone(&ticket.endpoint.id);
    parts.headers =
        published_headers::for_endpoint(&parts.headers, cluster, view, &ticket.endpoint, mode);
    let request = outgoing(&ticket, &parts)?;
    let response = match send(sender, request).await {
        Ok(response) => response,
        Err(failure) => {
            ticket.endpoint.observe(
                attribution::of_failure(&shape, &failure),
                &view.spec,
                clock::now(),
            );
            recorder.record_failure(&endpoint, &failure);
            failure.log(&endpoint, ctx.names());
            return Err(failure.into_refusal(&endpoint));
        }
    };
    ticket.endpoint.observe(
        attribution::of_response(&shape, response.status()),
        &view.spec,
        clock::now(),
    );
    recorder.record_headers();
    recorder.record_response(&endpoint, response.status(), false);
    if let Some(denial) = Denial::of(&response, &shape, mode, &ticket.endpoint) {
        ticket.endpoint.request_probe();
        return Err(denial.into_refusal(&shape, &endpoint, false));
    }
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let idle_max = view.spec.tunnel_idle_max.filter(|_| !shape.is_watch);
        join(permit, ctx, client, response, ticket, &protocol, idle_max)
    } else {
        relay(view, ctx, response, ticket)
    }
}

/// Whether the request is a valid upgrade. On paths that are not made for tunnels, any other request
/// is forwarded without its `Upgrade` header.
pub(super) fn is_requested(request: &Request<Body>) -> bool {
    request.version() == Version::HTTP_11
        && request.headers().contains_key(UPGRADE)
        && headers::named_by_connection(request.headers()).contains(&UPGRADE)
        && protocol(request).is_ok()
}

fn protocol(request: &Request<Body>) -> Result<HeaderValue, Refusal> {
    let refuse = |message| Err(Refusal::bad_request(Stage::Forward, message));
    if request.version() != Version::HTTP_11 {
        return refuse("a tunnel needs HTTP/1.1; do not offer h2 in ALPN for it");
    }
    let headers = request.headers();
    let has_body = headers.contains_key(TRANSFER_ENCODING)
        || headers
            .get(CONTENT_LENGTH)
            .is_some_and(|length| length != "0")
        || !request.body().is_end_stream();
    if has_body {
        return refuse("an upgrade request must not have a body");
    }
    let mut requested = headers.get_all(UPGRADE).iter();
    match (requested.next(), requested.next()) {
        (Some(one), None) if is_forwarded(one) => Ok(one.clone()),
        _ => refuse(
            "Upgrade must name one protocol that is not HTTP or TLS, such as websocket or SPDY/3.1",
        ),
    }
}

/// A tunnel that speaks HTTP would carry further requests past the gateway.
fn is_forwarded(protocol: &HeaderValue) -> bool {
    let protocol = protocol.to_str().unwrap_or_default().to_ascii_lowercase();
    let name = protocol.split('/').next().unwrap_or_default();
    let is_single = !protocol.contains([',', ' ', '\t']);
    is_single && !matches!(name, "" | "h2c" | "h2" | "http" | "tls")
}

/// The WebSocket subprotocols to forward. A bearer token among them is removed, except in
/// `passThrough` mode.
fn subprotocols(headers: &HeaderMap, mode: IdentityMode) -> Vec<HeaderValue> {
    let lines = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter();
    if mode == IdentityMode::PassThrough {
        return lines.cloned().collect();
    }
    let is_secret = |entry: &&[u8]| entry.trim_ascii().starts_with(BEARER_PROTOCOL);
    let filtered = lines.filter_map(|line| {
        let mut entries = line.as_bytes().split(|&b| b == b',');
        if !entries.any(|entry| is_secret(&entry)) {
            return Some(line.clone());
        }
        let entries = line.as_bytes().split(|&b| b == b',');
        let kept: Vec<&[u8]> = entries.filter(|entry| !is_secret(entry)).collect();
        let kept = kept.join(&b',');
        let kept = kept.trim_ascii();
        HeaderValue::from_bytes(kept).ok().filter(|v| !v.is_empty())
    });
    filtered.collect()
}

/// A fresh connection to the first endpoint that can be reached.
async fn connect(
    cluster: &Cluster,
    view: &Arc<View>,
    mode: IdentityMode,
    subset: Option<&str>,
    ctx: &RequestContext,
    recorder: &mut AttemptRecorder,
    served: &mut Option<Served>,
) -> Result<(Ticket, Http1), Refusal> {
    let criteria = PickCriteria {
        subset,
        caller: Some(&ctx.user.name),
        ..PickCriteria::any(LoadClass::Long)
    };
    let mut tried = Tried::default();
    let names = ctx.names();
    let mut last = None;
    for attempts in (1..=super::ATTEMPTS_MAX).take(view.len()) {
        let random = cluster.random();
        let Some(ticket) = view.pick(&criteria, &mut tried, random, clock::now()) else {
            break;
        };
        let endpoint = Arc::clone(&ticket.endpoint.id);
        *served = Some(Served { endpoint, attempts });
        recorder.begin();
        match view
            .connector_for(mode)
            .http1(&ticket.endpoint.address)
            .await
        {
            Ok((sender, driver)) => {
                recorder.record_connected();
                tokio::spawn(async move {
                    if let Err(error) = driver.with_upgrades().await {
                        let request = names.id;
                        let trace_id = names.trace_id();
                        tracing::debug!(%request, trace_id, %error, "tunnel connection failed");
                    }
                });
                return Ok((ticket, sender));
            }
            Err(error) => {
                ticket
                    .endpoint
                    .observe(AttemptOutcome::Failure, &view.spec, clock::now());
                let failure = Failure::Connect(error);
                recorder.record_failure(&ticket.endpoint.id, &failure);
                failure.log(&ticket.endpoint.id, names);
                last = Some(failure);
            }
        }
    }
    Err(last.map_or_else(failure::no_endpoint, |failure| failure.into_refusal("")))
}

/// The request as the endpoint gets it.
fn outgoing(ticket: &Ticket, parts: &Parts) -> Result<Request<Body>, Refusal> {
    let endpoint = &ticket.endpoint;
    let path = parts.uri.path_and_query().cloned();
    let mut request = Request::new(Body::Empty);
    *request.method_mut() = parts.method.clone();
    *request.uri_mut() = Uri::from(path.ok_or_else(failure::no_path)?);
    *request.headers_mut() = parts.headers.clone();
    let host = HeaderValue::from_str(endpoint.address.authority.as_str());
    let host = host.map_err(|_| failure::no_endpoint())?;
    request.headers_mut().insert(HOST, host);
    Ok(request)
}

/// Sends the request and waits for the response headers.
async fn send(mut sender: Http1, request: Request<Body>) -> Result<Response<Incoming>, Failure> {
    match tokio::time::timeout(RESPONSE_HEADERS_TIMEOUT, sender.send_request(request)).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(error)) => Err(Failure::Broken(error)),
        Err(_) => Err(Failure::Timeout(RESPONSE_HEADERS_TIMEOUT)),
    }
}

/// Returns 101 and joins the sockets.
fn join(
    permit: TunnelPermit,
    ctx: &RequestContext,
    client: OnUpgrade,
    mut response: Response<Incoming>,
    ticket: Ticket,
    protocol: &HeaderValue,
    idle_max: Option<Duration>,
) -> Result<Response<Body>, Refusal> {
    let given = response.headers().get(UPGRADE);
    let is_given = given.is_some_and(|g| g.as_bytes().eq_ignore_ascii_case(protocol.as_bytes()));
    if !is_given {
        return Err(Refusal::new(
            Stage::Forward,
            StatusCode::BAD_GATEWAY,
            "InternalError",
            "the upstream switched to a protocol that was not requested",
        ));
    }
    let given = given.cloned();
    let upstream = hyper::upgrade::on(&mut response);
    let guard = TunnelGuard::default();
    let chosen = response.headers().get(SEC_WEBSOCKET_PROTOCOL);
    let chosen = chosen.or_else(|| response.headers().get(SPDY_PROTOCOL));
    let frame_tracker = FrameTracker::new(protocol.as_bytes(), chosen.map(HeaderValue::as_bytes));
    let tunnel = Tunnel::new(
        ticket,
        permit,
        guard.clone(),
        ctx.names(),
        frame_tracker,
        ctx.cancellation.clone(),
    );
    let tracker = &ctx.connection.drain.tracker;
    tracker.spawn(tunnel.run(client, upstream, ctx.close_token(), idle_max));
    let mut response = response.map(|_| Body::Empty);
    response.extensions_mut().insert(guard);
    let headers = response.headers_mut();
    strip_hops(headers);
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    if let Some(given) = given {
        headers.insert(UPGRADE, given);
    }
    Ok(response)
}

/// Relays a response other than 101. The connection closes after it.
fn relay(
    view: &Arc<View>,
    ctx: &RequestContext,
    response: Response<Incoming>,
    ticket: Ticket,
) -> Result<Response<Body>, Refusal> {
    if response.status().is_redirection() || response.status().is_informational() {
        return Err(failure::foreign_redirect());
    }
    let in_flight = InFlight::without_lease(view, ticket, ctx.names());
    let timeout = BodyTimeout::of(view.spec.timeouts.head);
    let mut response =
        response.map(|incoming| body::plain(UpstreamBody::streaming(incoming), in_flight, timeout));
    strip_hops(response.headers_mut());
    Ok(response)
}

fn strip_hops(headers: &mut HeaderMap) {
    for name in [
        "connection",
        "keep-alive",
        "proxy-connection",
        "transfer-encoding",
        "upgrade",
    ] {
        headers.remove(name);
    }
}
