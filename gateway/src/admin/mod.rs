//! The operator's API: breakers, flows, endpoints, profiles, configuration, health, metrics.
//!
//! It listens on its own port with TLS, and authenticates callers by client certificate (the common
//! name is the user, organizations are groups) or bearer token. Only `/livez` and `/readyz` need no
//! credential. Every change goes to an [`AuditSink`], even if it is rejected. The API owns no state:
//! it reads and changes everything through [`AdminHandles`]. Errors are Kubernetes `Status` objects.

use std::sync::Arc;

use axum::Router;
use axum::middleware;
use axum::response::Redirect;
use axum::routing::{get, post};
use sluice_admin_api::{answer, cross_site, dry_run, query, ui};
use sluice_observe::profile::RowsByClient;
use sluice_policy::breakers::{EndpointBreakers, Manual};
use sluice_policy::rules::{FlowView, LiveState};

mod access;
pub(crate) mod bin;
mod breakers;
pub(crate) mod cache;
pub(crate) mod clients;
pub(crate) mod coverage;
pub(crate) mod errors;
pub(crate) mod explain;
pub(crate) mod guards;
mod handles;
mod health;
mod hints;
pub(crate) mod metastore;
mod openapi;
pub(crate) mod overload;
pub(crate) mod problems;
mod refused;
pub(crate) mod report;
pub(crate) mod rights;
mod roles;
pub(crate) mod rules;
mod serve;
mod slots;
mod starting;
mod status;
pub(crate) mod tap;
mod views;

pub use access::Access;
pub(crate) use access::Peer;
pub use handles::{AdminChange, AuditSink, ConfigView, Control, Source};
pub(crate) use health::STORE_LOADING;
pub use health::{HealthChecks, Probe};
pub use roles::Roles;
pub use serve::serve;
pub(crate) use starting::StartingListener;
pub(crate) use views::VERSION;

/// The state that the admin API reads and changes.
#[derive(Clone)]
pub struct AdminHandles {
    /// Who may call.
    pub roles: Arc<Roles>,
    /// Breakers of clusters, rules and clients.
    pub live: Arc<LiveState>,
    /// Changes those breakers, and saves and shares each change.
    pub manual: Arc<Manual>,
    /// Breakers of endpoints.
    pub endpoint_breakers: Arc<dyn EndpointBreakers>,
    /// The active rules, with their counters.
    pub flows: Source<Vec<FlowView>>,
    /// The endpoints of all upstream clusters.
    pub endpoints: Source<serde_json::Value>,
    /// What recent clients have done, for the warnings of a trip.
    pub profiles: Source<RowsByClient>,
    /// The metrics, in Prometheus' text format.
    pub metrics: Source<String>,
    /// The checks of `/livez` and `/readyz`.
    pub health: Arc<HealthChecks>,
    /// The process's configuration and shutdown.
    pub control: Arc<dyn Control>,
    /// Records changes in the audit log.
    pub audit: Arc<dyn AuditSink>,
}

/// The API over those handles, with the routes of other components in `more` behind the same access
/// check. [`serve()`] serves it, and puts the `Peer` that it needs into each request's extensions.
pub fn router(handles: AdminHandles, more: Router<AdminHandles>) -> Router {
    let routes = more
        .route("/livez", get(health::all_checks))
        .route("/livez/{check}", get(health::one_check))
        .route("/readyz", get(health::all_checks))
        .route("/readyz/{check}", get(health::one_check))
        .route("/metrics", get(views::metrics))
        .route("/admin/v1/breakers", get(breakers::list))
        .route("/admin/v1/breakers/trip", post(breakers::trip))
        .route("/admin/v1/breakers/reset", post(breakers::reset))
        .route("/admin/v1/breakers/ramp", post(breakers::ramp))
        .route("/admin/v1/flows", get(views::flows))
        .route("/admin/v1/endpoints", get(views::endpoints))
        .route("/admin/v1/config", get(views::config))
        .route("/admin/v1/reload", post(views::reload))
        .route("/admin/v1/drain", post(views::drain))
        .route("/admin/v1/openapi.json", get(openapi::document));
    let status = status::routes(routes.clone().with_state(handles.clone()));
    routes
        .merge(status)
        .route("/ui", get(async || Redirect::temporary("ui/")))
        .route("/ui/", get(ui::file))
        .route("/ui/{*file}", get(ui::file))
        .fallback(answer::no_such_path)
        .method_not_allowed_fallback(answer::no_such_method)
        .layer(middleware::from_fn(dry_run::reject))
        .layer(middleware::from_fn_with_state(
            handles.clone(),
            access::guard,
        ))
        .layer(middleware::from_fn(cross_site::reject))
        .with_state(handles)
}
