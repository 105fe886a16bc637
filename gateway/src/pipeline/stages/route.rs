//! Finds the cluster of a request. This is the one time that it reads the routing snapshot.

use std::sync::Arc;

use arc_swap::ArcSwap;
use http::StatusCode;
use http::header::HOST;
use http::uri::Authority;
use sluice_core::mode::Mode;
use sluice_core::net::via;
use sluice_core::runtime::clock;
use sluice_core::status::{Refusal, Stage};
use sluice_proxy::upstream::APISERVERS_ONLY;

use crate::pipeline::exchange::Exchange;
use crate::pipeline::layer::RequestStage;
use crate::snapshot::{Misrouted, RoutingSnapshot, Target};

pub(in crate::pipeline) struct Route(pub(in crate::pipeline) Arc<ArcSwap<RoutingSnapshot>>);

impl RequestStage for Route {
    async fn run(&self, exchange: &mut Exchange) -> Result<(), Refusal> {
        let request = &exchange.request;
        let host = request.uri().authority().map(Authority::as_str);
        let host = host.or_else(|| request.headers().get(HOST)?.to_str().ok());
        let snapshot = self.0.load();
        let destination = snapshot
            .destination(exchange.connection.server_name.as_deref(), host)
            .map_err(|misrouted| {
                // Health checks by address are normal without a default cluster.
                if request.uri().path().starts_with("/api") {
                    snapshot.misdirected.count(clock::now());
                }
                misdirected(misrouted, host.unwrap_or_default())
            })?;
        snapshot.misdirected.count_routed();
        exchange.trace.set_cluster(destination.name());
        let route = destination.route().ok_or_else(|| {
            let message = "the gateway cannot use this cluster's certificates or keys; `sluice status` names the file";
            Refusal::unavailable(Stage::Route, message)
        })?;
        if matches!(route.target, Target::Upstream(_)) {
            // Before authentication, whose TokenReview would loop as well.
            via::refuse_loop(request.headers())?;
            if request.headers().contains_key(APISERVERS_ONLY) {
                let message = "this is a Sluice gateway, and the request is for apiservers only";
                let code = StatusCode::LOOP_DETECTED;
                return Err(Refusal::new(Stage::Route, code, "InternalError", message));
            }
        }
        exchange.cache = snapshot.cache(&route.name).cloned();
        exchange.observing_cache = exchange.cache.take_if(|it| it.mode() == Mode::Observe);
        exchange.overload = snapshot.overload(&route.name).cloned();
        if !exchange.request.method().is_safe() {
            exchange.guards = snapshot.guards(&route.name).cloned();
            exchange.bin = snapshot.bins.get(&*route.name).cloned();
        }
        exchange.route.set(Arc::clone(route));
        Ok(())
    }
}

fn misdirected(misrouted: Misrouted, host: &str) -> Refusal {
    let message = match misrouted {
        Misrouted::Unknown => format!(
            "no cluster matches the host {host:?} and there is no default cluster; use one of the hosts of an UpstreamCluster"
        ),
        Misrouted::Mismatch => format!(
            "this connection was opened for a different cluster than {host:?}; open a new connection for that host"
        ),
    };
    Refusal::new(
        Stage::Route,
        StatusCode::MISDIRECTED_REQUEST,
        "BadRequest",
        message,
    )
}
