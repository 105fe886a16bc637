//! Query parameters, as a struct or as pairs that may repeat.

use axum::extract::Query;
use axum::http::Uri;
use serde::de::DeserializeOwned;
use sluice_core::status::Refusal;

use super::answer::bad_request;

pub(super) fn pairs(uri: &Uri) -> Result<Vec<(String, String)>, Refusal> {
    parse(uri)
}

pub(super) fn parse<T: DeserializeOwned>(uri: &Uri) -> Result<T, Refusal> {
    let parsed = Query::<T>::try_from_uri(uri);
    Ok(parsed.map_err(|error| bad_request(error.body_text()))?.0)
}

pub(super) fn unknown(key: &str) -> Refusal {
    bad_request(format!(
        "unknown query parameter {key:?}; /admin/v1/openapi.json lists them"
    ))
}
