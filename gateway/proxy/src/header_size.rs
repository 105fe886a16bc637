//! The size of a request's headers, and the error for too many of them.

use http::{HeaderMap, StatusCode};
use sluice_core::status::{Refusal, Stage};

/// What HTTP/2 adds to each field's name and value (RFC 9113, section 6.5.2).
const FIELD_OVERHEAD: usize = 32;

/// The path and the header fields, counted as HTTP/2 counts them.
pub(crate) fn of(path: &str, headers: &HeaderMap) -> usize {
    let fields = headers.iter();
    let fields = fields.map(|(name, value)| name.as_str().len() + value.len() + FIELD_OVERHEAD);
    path.len() + fields.sum::<usize>()
}

/// 431.
pub(crate) fn too_large(stage: Stage, message: String) -> Refusal {
    let code = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
    Refusal::new(stage, code, "RequestEntityTooLarge", message)
}
