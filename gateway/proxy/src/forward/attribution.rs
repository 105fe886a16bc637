//! Failure attribution: whether a response or an error counts for or against its endpoint.
//!
//! Endpoints are shared, so nothing that a client, a pod or a webhook can cause at will counts as a
//! failure. An error never counts as a success. Everything else is neutral.

use http::{Method, StatusCode};

use super::failure::Failure;
use super::shape::Shape;
use crate::upstream::{AttemptOutcome, ConnectError, PoolKind, is_connection_error};

pub(super) fn of_response(shape: &Shape, status: StatusCode) -> AttemptOutcome {
    match status {
        _ if !status.is_server_error() => AttemptOutcome::Success,
        StatusCode::INTERNAL_SERVER_ERROR | StatusCode::GATEWAY_TIMEOUT => {
            failure_if(shape.is_telling && !shape.sets_terms)
        }
        _ => failure_if(shape.is_telling),
    }
}

/// Whether a response shows that its apiserver reaches etcd, or that it does not. A client can cause
/// a 500 with a corrupt object, and a timeout with a list or a write.
pub(super) fn of_storage(shape: &Shape, method: &Method, status: StatusCode) -> Option<bool> {
    if status == StatusCode::GATEWAY_TIMEOUT && shape.is_point_read && !shape.sets_terms {
        return Some(false);
    }
    let is_update = shape.is_own && matches!(*method, Method::PUT | Method::PATCH);
    (is_update && status.is_success()).then_some(true)
}

/// The outcome of an attempt without a response. A graceful shutdown is not a failure.
pub(super) fn of_failure(shape: &Shape, failure: &Failure) -> AttemptOutcome {
    failure_if(match failure {
        // Clients can fill a pool, and those of other endpoints can use up the descriptors.
        Failure::Connect(ConnectError::Full(_)) => false,
        Failure::Connect(_) | Failure::WatchNotStarted(_) => true,
        Failure::Broken(error) if is_connection_error(error) => {
            shape.pool_kind() == PoolKind::Ordinary
        }
        Failure::Broken(_) => shape.is_own && !shape.sets_terms,
        // Other requests may be waiting for an aggregated API or a conversion webhook.
        Failure::Timeout(_) => shape.is_own && !shape.is_long_running,
        Failure::NeverSent
        | Failure::Refused
        | Failure::Unready
        | Failure::SlowBody(_)
        | Failure::BadBody
        | Failure::TooManyHeaders
        | Failure::BodyNotBuffered => false,
    })
}

/// The outcome of a response body that broke. A stream reset is neutral: an apiserver sends one
/// when a client reads too slowly or a pod hangs up.
pub(super) fn of_body_error(pool_kind: PoolKind, error: &hyper::Error) -> AttemptOutcome {
    failure_if(is_connection_error(error) && pool_kind == PoolKind::Ordinary)
}

fn failure_if(is_failure: bool) -> AttemptOutcome {
    if is_failure {
        AttemptOutcome::Failure
    } else {
        AttemptOutcome::Neutral
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;
    use sluice_core::request::RequestInfo;

    use super::*;

    #[test]
    fn no_failure_that_a_client_can_cause_counts_against_the_storage() {
        let map = "/api/v1/namespaces/n/configmaps/a";
        for (method, path, status, expected) in [
            (Method::GET, map, 504, Some(false)),
            (Method::PUT, map, 200, Some(true)),
            (Method::GET, map, 200, None),
            (Method::GET, map, 500, None),
            (Method::PUT, map, 504, None),
            (Method::GET, &format!("{map}?timeout=1ns"), 504, None),
            (Method::GET, &format!("{map}?resourceVersion=99"), 504, None),
            (Method::GET, "/api/v1/configmaps", 504, None),
            (
                Method::GET,
                "/apis/metrics.k8s.io/v1beta1/nodes/a",
                504,
                None,
            ),
            (
                Method::POST,
                "/apis/authentication.k8s.io/v1/tokenreviews",
                201,
                None,
            ),
        ] {
            let info = RequestInfo::parse(&method, &path.parse().unwrap(), &HeaderMap::new());
            let (shape, status) = (Shape::of(&info.unwrap()), status.try_into().unwrap());
            assert_eq!(
                of_storage(&shape, &method, status),
                expected,
                "{method} {path}"
            );
        }
    }
}
