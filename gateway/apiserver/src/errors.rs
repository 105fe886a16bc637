//! The errors of the embedded API server, including those that come from the store.

use http::StatusCode;
use sluice_core::status::{Refusal, Stage};
use sluice_metastore as metastore;
pub use sluice_objects::errors::*;

/// Converts a store error to a client error. A write with an unknown outcome gets no `Retry-After`,
/// because clients would then repeat it automatically.
#[must_use]
pub fn from_store(error: &metastore::Error) -> Refusal {
    use metastore::Error as E;
    let refuse = |code, reason| Refusal::new(Stage::Api, code, reason, error.to_string());
    match error {
        E::Compacted { requested, .. } => expired(format!(
            "The resourceVersion for the provided list is too old. asked={requested}"
        )),
        E::Future { requested, current } => too_new(requested.get(), current.get()),
        E::TooLarge { limit, .. } => too_large(*limit),
        E::NoSpace => refuse(StatusCode::INSUFFICIENT_STORAGE, "InternalError"),
        E::Overloaded => {
            let mut refusal = refuse(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests");
            refusal.retry_after = Some(1);
            refusal
        }
        E::Uncertain { .. } => refuse(StatusCode::GATEWAY_TIMEOUT, "Timeout"),
        E::Stopped { .. } | E::Io { .. } => {
            refuse(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable")
        }
        _ => internal(error.to_string()),
    }
}

/// A field whose value is not one of `supported`. Both are shown as given.
pub(crate) fn unsupported_value(field: &str, value: &str, supported: &str) -> Cause {
    Cause {
        reason: "FieldValueNotSupported",
        message: format!("Unsupported value: {value}: supported values: {supported}"),
        field: field.to_owned(),
    }
}
