//! Query parameters, as a struct or as pairs that may repeat.

use axum::extract::Query;
use axum::http::Uri;
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;

use super::answer::{bad_request, duration};

/// All parameters, in their order.
///
/// # Errors
/// If the query is malformed.
pub fn pairs(uri: &Uri) -> Result<Vec<(String, String)>, Refusal> {
    parse(uri)
}

/// The parameters as a struct.
///
/// # Errors
/// If the query is malformed, or does not fit `T`.
pub fn parse<T: DeserializeOwned>(uri: &Uri) -> Result<T, Refusal> {
    let parsed = Query::<T>::try_from_uri(uri);
    Ok(parsed.map_err(|error| bad_request(error.body_text()))?.0)
}

/// Reads a time in RFC 3339 format, or how long ago it was. `None` if the text is empty.
///
/// # Errors
/// A 400 that names `field`, if the text is neither.
pub fn time(field: &str, text: &str) -> Result<Option<Timestamp>, Refusal> {
    if text.is_empty() {
        return Ok(None);
    }
    let now = Timestamp::UNIX_EPOCH.checked_add(clock::wall());
    let time = time_or_age(text, now.unwrap_or_default());
    time.map(Some).ok_or_else(|| {
        bad_request(format!(
            "{field}: {text:?} is neither a time nor an age; write 2026-03-01T14:00:00Z, 30m or 2h"
        ))
    })
}

/// As [`time`], for a caller that knows further forms.
pub fn time_or_age(text: &str, now: Timestamp) -> Option<Timestamp> {
    // The parser of durations also takes `14:03:20`, by which people mean a time of day.
    let age = duration("age", text).ok().filter(|_| !text.contains(':'));
    let ago = || now.checked_sub(age?).ok();
    text.parse().ok().or_else(ago)
}

/// The error for a parameter that a route does not have.
pub fn unknown(key: &str) -> Refusal {
    bad_request(format!(
        "unknown query parameter {key:?}; /admin/v1/openapi.json lists them"
    ))
}
