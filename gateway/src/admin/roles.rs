//! The read-only role, and bearer tokens as a second way to authenticate.
//!
//! The role's routes are listed one by one, so a new route is closed to it until it is added here.
//! The role sees who sends requests, but not the objects that they name: a listed route must leave
//! out those names, and any error that may quote one or a rule file.

use std::net::IpAddr;
use std::sync::Arc;

use axum::http::{HeaderMap, Method};
use sluice_core::identity::UserInfo;
use sluice_core::runtime::clock;
use sluice_core::status::{Refusal, Stage};
use sluice_policy::authn::Authenticator;

use super::access::Access;
use super::handles::Source;

/// Counters and state. Not `tap`, which shows single requests, nor `explain` and `rules`, which
/// show who is exempt.
const READ_ONLY_ROUTES: &[&str] = &[
    "/metrics",
    "/admin/v1/bin",
    "/admin/v1/breakers",
    "/admin/v1/cache",
    "/admin/v1/client",
    "/admin/v1/clients",
    "/admin/v1/config",
    "/admin/v1/coverage",
    "/admin/v1/endpoints",
    "/admin/v1/errors",
    "/admin/v1/flows",
    "/admin/v1/guards",
    "/admin/v1/metastore",
    "/admin/v1/openapi.json",
    "/admin/v1/overload",
    "/admin/v1/problems",
    "/admin/v1/report",
    "/admin/v1/status",
    "/admin/v1/traffic",
    "/ui",
];

/// What the role sees in place of an error that may name an object or quote a rule file.
pub(super) const HIDDEN_ERROR: &str = "see the gateway's log";

/// What the role sees in place of an object's name, where a response must have one.
pub(super) const HIDDEN_NAME: &str = "(hidden)";

/// Who may call the admin API, and how a caller without a certificate is identified.
#[derive(Default)]
pub struct Roles {
    /// Those who may use every route, if they present a certificate.
    pub operators: Access,
    /// Those who have the read-only role.
    pub read_only: Access,
    /// The active authenticator of the cluster that reviews tokens, if tokens are enabled.
    pub tokens: Option<Source<Option<Arc<Authenticator>>>>,
}

impl Roles {
    /// The user of the request's bearer token, if it has one and tokens are enabled.
    pub(super) async fn token_user(
        &self,
        source: IpAddr,
        headers: &HeaderMap,
    ) -> Result<Option<Arc<UserInfo>>, Refusal> {
        let Some(authenticator) = self.tokens.as_ref().and_then(|active| active()) else {
            return Ok(None);
        };
        let user = authenticator.bearer_user(source, headers, clock::wall());
        user.await.map_err(|mut refusal| {
            refusal.stage = Stage::Admin;
            refusal
        })
    }
}

pub(super) fn is_read_only(method: &Method, path: &str) -> bool {
    let is_listed = READ_ONLY_ROUTES.contains(&path) || path.starts_with("/ui/");
    (method == Method::GET || method == Method::HEAD) && is_listed
}
