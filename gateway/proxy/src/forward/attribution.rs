//! What an answer or a failure says of its endpoint. Pure.
//!
//! Endpoints are shared, so nothing may count against one that a client, a pod or a webhook can bring
//! about at will; and nothing that failed may count for one. What is neither says nothing.

use http::StatusCode;

use super::failure::Failure;
use super::shape::Shape;
use crate::upstream::{ConnectError, Outcome, PoolKind, is_connection_error};

/// Of an answer's head.
pub(super) fn of_response(shape: &Shape, status: StatusCode) -> Outcome {
    match status {
        _ if !status.is_server_error() => Outcome::Success,
        StatusCode::INTERNAL_SERVER_ERROR | StatusCode::GATEWAY_TIMEOUT => {
            failure_if(shape.is_telling && !shape.sets_terms)
        }
        _ => failure_if(shape.is_telling),
    }
}

/// Of an attempt that brought no answer. Going away is no fault.
pub(super) fn of_failure(shape: &Shape, failure: &Failure) -> Outcome {
    failure_if(match failure {
        Failure::Connect(ConnectError::Full(_)) => shape.pool_kind() == PoolKind::Ordinary,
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

/// Of an answer that broke off on its way. An apiserver resets that of a client which reads too
/// slowly, and that of a pod which has hung up.
pub(super) fn of_body_error(pool_kind: PoolKind, error: &hyper::Error) -> Outcome {
    failure_if(is_connection_error(error) && pool_kind == PoolKind::Ordinary)
}

fn failure_if(is_failure: bool) -> Outcome {
    if is_failure {
        Outcome::Failure
    } else {
        Outcome::Neutral
    }
}
