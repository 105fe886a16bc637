//! Turns an upstream 401 or 403 that is not about the caller into a 503.
//!
//! Clients discard good credentials on a 401 and give up on a 403. They retry a 503, which is safe
//! because the request was not executed. The forwarder decides whether to try another endpoint
//! first.

use http::{HeaderName, Response, StatusCode};
use sluice_core::status::{Refusal, Stage};

use super::shape::Shape;
use crate::upstream::{Endpoint, IdentityMode};

/// Set by API Priority and Fairness, which runs after authentication. A 401 with this header
/// therefore comes from a webhook or an aggregated server. It is absent from logs and sessions, and
/// when the feature is disabled.
const FLOW_SCHEMA: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");

/// The cause of a 401 or 403 that is not the caller's.
#[derive(Clone, Copy, Debug)]
pub(super) enum Denial {
    /// The apiserver rejects the gateway's own credential.
    Credential,
    /// The apiserver may not have loaded its RBAC rules yet.
    Starting,
}

impl Denial {
    /// Classifies a response. Responses of proxied pods always pass unchanged.
    pub(super) fn of<B>(
        response: &Response<B>,
        shape: &Shape,
        mode: IdentityMode,
        endpoint: &Endpoint,
    ) -> Option<Denial> {
        match response.status() {
            _ if shape.is_proxied => None,
            StatusCode::UNAUTHORIZED if mode != IdentityMode::PassThrough => {
                (!response.headers().contains_key(FLOW_SCHEMA)).then_some(Denial::Credential)
            }
            StatusCode::FORBIDDEN => endpoint.is_starting().then_some(Denial::Starting),
            _ => None,
        }
    }

    pub(super) fn into_refusal(self, shape: &Shape, endpoint: &str, is_read: bool) -> Refusal {
        let why = match self {
            Denial::Starting => "is still starting, and may not know the caller's rights yet",
            Denial::Credential if shape.is_long_running && !shape.is_watch => {
                "returned Unauthorized: it does not accept the gateway's own credential, or a \
                 kubelet does not accept the apiserver's"
            }
            Denial::Credential => {
                "does not accept the gateway's own credential; renew the one set in the cluster's `credentials`"
            }
        };
        let mut refusal =
            Refusal::unavailable(Stage::Forward, format!("upstream={endpoint} {why}"));
        // The 401 may still be a webhook's, and then a retry would not help.
        if matches!(self, Denial::Credential) && !is_read {
            refusal.retry_after = None;
        }
        refusal
    }
}
