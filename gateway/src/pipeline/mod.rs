//! The request path: one function whose results make an `Exchange`, then a stack of tower layers.
//!
//! ```text
//! Gateway::resolve  parse -> route -> readiness -> upload -> authenticate
//! Gateway::stack    limit -> reauthenticate -> dispatch -> health checks -> cache -> leases -> guards -> bin -> shared object -> overload -> forward | embedded API server
//! ```
//! A stage passes the exchange on or rejects the request. A layer that responds by itself, such as
//! the cache, calls `Exchange::respond` instead of its inner service. Either way the response body
//! carries the audit event and the permits until its last byte. The layers below the cache are
//! `Backend`s, which a guard calls several times for one request. Nothing here names a
//! configuration type.

mod backend;
mod bin;
mod cache;
mod cached_watch;
mod caller;
mod dispatch;
mod exchange;
mod guard;
mod health_checks;
mod held_write;
mod last_wait;
mod layer;
mod leases;
mod limit;
mod object_size;
mod open_streams;
mod overload;
mod queue;
mod readiness;
mod reauthenticate;
mod reauthentication;
mod retired_cas;
mod route;
mod shared_object;
mod span;
mod trace;
mod upload;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::FutureExt as _;
use futures_util::future::{Either, ready};
use http::Request;
use http::header::USER_AGENT;
use sluice_core::body::Body;
use sluice_core::context::{Connection, RequestId};
use sluice_core::net::forwarded;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::memory::Memory;
use sluice_core::status::{Refusal, Stage};
use sluice_observe::audit::Recorder;
use sluice_observe::telemetry::{RequestMetrics, Traces};
use sluice_proxy::listener::{Handler, compress_watch};
use tower::{ServiceBuilder, ServiceExt as _, service_fn};

use crate::publish::Webhook;
use crate::serving::Serving;
use crate::snapshot::{Route, RoutingSnapshot};
use bin::Saving;
use caller::{Caller, authenticate};
use dispatch::Dispatch;
use exchange::{Arrival, Exchange};
use guard::Guarded;
use layer::{ExchangeService, stage};
use leases::Renewing;
use limit::Limit;
use open_streams::OpenStreams;
use overload::Queued;
use reauthenticate::Reauthenticate;
use route::{Features, route};
use shared_object::InTurn;
use trace::{Ids, Trace};

/// Serves every request of a process.
pub struct Gateway {
    snapshot: Arc<ArcSwap<RoutingSnapshot>>,
    recorder: Recorder,
    metrics: RequestMetrics,
    options: GatewayOptions,
    ids: Ids,
}

/// The settings of a [`Gateway`]. By default it has no traces and no memory limit.
pub struct GatewayOptions {
    /// Where request traces go.
    pub traces: Option<Traces>,
    /// The memory by which requests are admitted.
    pub memory: Arc<Memory>,
    /// How often the callers of long-running requests are authenticated again.
    pub reauthentication_interval: Duration,
    /// Decides whether load balancers' checks fail.
    pub(crate) serving: Serving,
}

impl Default for GatewayOptions {
    fn default() -> Self {
        GatewayOptions {
            traces: None,
            memory: Memory::unlimited(),
            reauthentication_interval: reauthentication::DEFAULT_INTERVAL,
            serving: Serving::default(),
        }
    }
}

impl Gateway {
    /// A gateway that routes by the published snapshot.
    #[must_use]
    pub fn new(
        snapshot: Arc<ArcSwap<RoutingSnapshot>>,
        recorder: Recorder,
        metrics: RequestMetrics,
        options: GatewayOptions,
    ) -> Arc<Self> {
        Arc::new(Gateway {
            snapshot,
            recorder,
            metrics,
            options,
            ids: Ids::new(),
        })
    }

    /// The handler for a listener.
    #[must_use]
    pub fn handler(self: Arc<Self>) -> Handler {
        self.handler_with(None)
    }

    /// The same, with the webhook of the `kubernetes` Service, whose calls pass no stage.
    pub(crate) fn handler_with(self: Arc<Self>, webhook: Option<Arc<Webhook>>) -> Handler {
        let stack = self.stack();
        Handler::new(service_fn(move |mut request: Request<Body>| {
            if let Some(webhook) = webhook.as_ref().filter(|_| Webhook::is_call(&request)) {
                let webhook = Arc::clone(webhook);
                return Either::Left(async move { Ok(webhook.serve(request).await) }.boxed());
            }
            let Some(connection) = request.extensions_mut().remove::<Arc<Connection>>() else {
                let refusal = Refusal::bad_request(Stage::Request, "the connection is unknown");
                return Either::Left(ready(Ok(refusal.into_response(request.headers()))).boxed());
            };
            let mut arrival = self.begin(request, connection);
            let gateway = Arc::clone(&self);
            let stack = stack.clone();
            Either::Right(async move {
                let exchange = match gateway.resolve(&mut arrival).await {
                    Ok((info, route, features, caller)) => {
                        Exchange::new(arrival, info, route, features, caller)
                    }
                    Err(refusal) => return Ok(arrival.reject(refusal)),
                };
                stack.oneshot(exchange).await
            })
        }))
    }

    /// Finds out what a request asks for, of which cluster, and who makes it.
    async fn resolve(
        &self,
        arrival: &mut Arrival,
    ) -> Result<(RequestInfo, Arc<Route>, Features, Caller), Refusal> {
        let info = parse(arrival)?;
        let (route, mut features) = route(&self.snapshot, arrival)?;
        readiness::fail_unless_serving(&info, &self.options.serving)?;
        let traces = self.options.traces.as_ref();
        let upload = upload::begin(&mut arrival.request, &info, &self.options.memory);
        let caller = {
            let naming = pin!(authenticate(arrival, &info, &route, &mut features, traces));
            upload::unless_rejected(upload.as_deref(), naming).await?
        };
        if let Some(upload) = upload {
            upload.assign(&route.name, caller.real_user());
            features.upload = Some(upload);
        }
        Ok((info, route, features, caller))
    }

    /// The rest of the request path, outermost layer first.
    fn stack(&self) -> impl ExchangeService + use<> {
        let streams = OpenStreams::new(
            Arc::clone(&self.snapshot),
            self.options.reauthentication_interval,
        );
        let recorder = self.recorder.clone();
        let memory = Arc::clone(&self.options.memory);
        let upstream = backend::service(Renewing(Guarded(Saving(InTurn(Queued(Dispatch))))));
        let upstream = health_checks::bounded(cache::cached(upstream));
        ServiceBuilder::new()
            .map_response(compress_watch)
            .layer(stage(Limit { recorder, memory }))
            .layer(stage(Reauthenticate(streams)))
            .service(dispatch::service(upstream))
    }

    /// Starts the request's audit event and trace.
    fn begin(&self, mut request: Request<Body>, connection: Arc<Connection>) -> Arrival {
        let client = forwarded::client(&connection, request.headers());
        // A client's Audit-ID becomes the request ID, so that both audit logs agree.
        let audit_id = request.headers().get(exchange::AUDIT_ID);
        let audit_id = audit_id.and_then(|it| uuid::Uuid::try_parse_ascii(it.as_bytes()).ok());
        let mut trace = Trace::new(
            audit_id.map_or_else(|| self.ids.next(), |it| RequestId(it.as_u128())),
            client,
            request.headers().get(USER_AGENT).cloned(),
            self.recorder.clone(),
            self.metrics.clone(),
        );
        if let Some(end) = connection.certificate_end {
            let left = end as f64 - trace.wall().as_secs_f64();
            self.metrics.presented_certificate(left);
        }
        trace.set_proxy(forwarded::proxy(&connection, client));
        if let Some(traces) = &self.options.traces
            && !Traces::depends_on_caller(request.headers())
            && let Some(span) = traces.begin(request.headers_mut(), trace.received())
        {
            trace.set_span(span, request.method());
        }
        trace.set_request_size(request.body());
        Arrival {
            request,
            connection,
            client,
            trace,
        }
    }
}

/// Parses the verb and resource of a request, as a kube-apiserver does.
fn parse(arrival: &mut Arrival) -> Result<RequestInfo, Refusal> {
    let Arrival { request, trace, .. } = arrival;
    let info = RequestInfo::parse(request.method(), request.uri(), request.headers())
        .inspect_err(|_| trace.set_unparsed_request(request.method(), request.uri()))?;
    Ok(trace.set_request_info(info))
}
