//! An upstream's 401 or 403 that is not about the caller, and so must not reach it as one.
//!
//! Clients throw good credentials away on a 401 and give up on a 403; on a 503 they come again, which
//! is safe, since nothing was carried out. It knows nothing of when another endpoint
//! may be asked.

use http::{HeaderName, Response, StatusCode};
use sluice_core::status::{Refusal, Stage};

use super::shape::Shape;
use crate::upstream::{Endpoint, IdentityMode};

/// Set by an apiserver's flow control, which only those reach who were let in: a 401 beside it is a
/// webhook's or an aggregated server's. Logs and sessions never have it, nor does anything where
/// flow control is switched off.
const FLOW_SCHEMA: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");

/// See the module.
#[derive(Clone, Copy, Debug)]
pub(super) enum Denial {
    /// The gateway's own credential does not hold.
    Credential,
    /// The apiserver may not have read its roles yet.
    Starting,
}

impl Denial {
    /// Of an answer's head. What a pod says is between it and the caller.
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
        // It may be a webhook's after all, which no wait changes.
        if matches!(self, Denial::Credential) && !is_read {
            refusal.retry_after = None;
        }
        refusal
    }
}
