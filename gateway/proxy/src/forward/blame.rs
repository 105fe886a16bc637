//! What an answer or a failure says of its endpoint. Pure.
//!
//! Endpoints are shared, so nothing may count against one that a client, a pod or a webhook can bring
//! about at will; and nothing that failed may count for one. What is neither says nothing.

use http::StatusCode;

use super::failure::Failure;
use super::shape::Shape;
use crate::upstream::{Company, ConnectError, Outcome, is_connection_error};

/// Of an answer's head.
pub(super) fn of_answer(shape: &Shape, status: StatusCode) -> Outcome {
    match status {
        _ if !status.is_server_error() => Outcome::Success,
        StatusCode::INTERNAL_SERVER_ERROR | StatusCode::GATEWAY_TIMEOUT => {
            against_if(shape.is_telling && !shape.sets_terms)
        }
        _ => against_if(shape.is_telling),
    }
}

/// Of an attempt that brought no answer. Going away is no fault.
pub(super) fn of_failure(shape: &Shape, failure: &Failure) -> Outcome {
    against_if(match failure {
        Failure::Connect(ConnectError::Full(_)) => shape.company() == Company::Ordinary,
        Failure::Connect(_) | Failure::Unbegun(_) => true,
        Failure::Broken(error) if is_connection_error(error) => {
            shape.company() == Company::Ordinary
        }
        Failure::Broken(_) => shape.is_own && !shape.sets_terms,
        // Other requests may be waiting for an aggregated API or a conversion webhook.
        Failure::Timeout(_) => shape.is_own && !shape.is_long_running,
        Failure::NeverSent
        | Failure::Refused
        | Failure::Unready
        | Failure::SlowContent(_)
        | Failure::BadContent
        | Failure::TooManyHeaders
        | Failure::ContentGone => false,
    })
}

/// Of an answer that broke off on its way. An apiserver resets that of a client which reads too
/// slowly, and that of a pod which has hung up.
pub(super) fn of_break(company: Company, error: &hyper::Error) -> Outcome {
    against_if(is_connection_error(error) && company == Company::Ordinary)
}

fn against_if(is_fault: bool) -> Outcome {
    if is_fault {
        Outcome::Failure
    } else {
        Outcome::Neutral
    }
}
