//! Parses a query as Kubernetes parses `ListOptions`: the first value of a key wins, a boolean is
//! true unless it is "0" or "false", and a number is a decimal `i64`.
//!
//! A bare semicolon or a malformed escape is rejected, because Go drops such a pair and other
//! parsers do not.

use std::borrow::Cow;
use std::num::NonZeroU64;

use super::error::ParseError;
use super::text::{Span, Text, percent_decode};

/// With more pairs, counting empty ones, Go drops the whole query and its selectors
/// (`urlmaxqueryparams`).
const PAIRS_MAX: usize = 10_000;

/// The list and watch parameters that the gateway uses.
#[derive(Clone, Debug, Default)]
pub(super) struct Query {
    pub(super) label_selector: Text,
    pub(super) field_selector: Text,
    pub(super) resource_version: Text,
    pub(super) resource_version_match: Text,
    pub(super) continue_token: Text,
    pub(super) watch: Option<bool>,
    pub(super) allow_watch_bookmarks: Option<bool>,
    pub(super) send_initial_events: Option<bool>,
    pub(super) limit: Option<NonZeroU64>,
    pub(super) timeout_seconds: Option<u64>,
    pub(super) has_timeout: bool,
    /// Set if kube-apiserver will fail to decode a parameter.
    pub(super) error: Option<&'static str>,
}

/// Parses a raw query.
///
/// # Errors
/// The reason why the query is rejected.
pub(super) fn parse(raw: &str) -> Result<Query, ParseError> {
    let mut query = Query::default();
    // A first value of 0 leaves the field unset, so track separately whether there was one.
    let mut limit_seen = false;
    let mut timeout_seen = false;
    let mut start = 0;
    for (index, pair) in raw.split('&').enumerate() {
        if index == PAIRS_MAX {
            return Err(ParseError::TooManyParameters);
        }
        let at = start;
        start += pair.len() + 1;
        if pair.contains(';') {
            return Err(ParseError::BareSemicolon);
        }
        let (raw_key, raw_value) = pair.split_once('=').unwrap_or((pair, ""));
        let key = decode(raw_key)?;
        let value_at = at + pair.len() - raw_value.len();
        match key.as_ref() {
            "labelSelector" => set_first(&mut query.label_selector, raw_value, value_at)?,
            "fieldSelector" => set_first(&mut query.field_selector, raw_value, value_at)?,
            "resourceVersion" => set_first(&mut query.resource_version, raw_value, value_at)?,
            "resourceVersionMatch" => {
                set_first(&mut query.resource_version_match, raw_value, value_at)?;
            }
            "continue" => set_first(&mut query.continue_token, raw_value, value_at)?,
            "watch" => set_first_bool(&mut query.watch, raw_value)?,
            "allowWatchBookmarks" => set_first_bool(&mut query.allow_watch_bookmarks, raw_value)?,
            "sendInitialEvents" => set_first_bool(&mut query.send_initial_events, raw_value)?,
            "limit" if !std::mem::replace(&mut limit_seen, true) => {
                match decode(raw_value)?.parse::<i64>() {
                    // kube-apiserver treats a negative limit like zero, which is no limit.
                    Ok(limit) => query.limit = u64::try_from(limit).ok().and_then(NonZeroU64::new),
                    Err(_) => query.error = Some("limit is not a number"),
                }
            }
            "timeoutSeconds" if !std::mem::replace(&mut timeout_seen, true) => {
                match decode(raw_value)?.parse::<i64>() {
                    Ok(seconds) => {
                        query.timeout_seconds = Some(u64::try_from(seconds).unwrap_or(0))
                    }
                    Err(_) => query.error = Some("timeoutSeconds is not a number"),
                }
            }
            other => {
                query.has_timeout |= other == "timeout";
                decode_bytes(raw_value)?;
            }
        }
    }
    Ok(query)
}

/// The first value of `key`, decoded; `None` when the key is not there.
pub(super) fn value<'a>(raw: &'a str, key: &str) -> Option<Cow<'a, str>> {
    raw.split('&').find_map(|pair| {
        let (raw_key, raw_value) = pair.split_once('=').unwrap_or((pair, ""));
        (decode(raw_key).ok()? == key).then(|| decode(raw_value).ok())?
    })
}

fn set_first(slot: &mut Text, raw: &str, at: usize) -> Result<(), ParseError> {
    if slot.is_absent() {
        *slot = match decode(raw)? {
            Cow::Borrowed(_) => {
                Text::Raw(Span::new(at, at + raw.len()).ok_or(ParseError::UriTooLong)?)
            }
            Cow::Owned(text) => Text::Owned(text.into_boxed_str()),
        };
    }
    Ok(())
}

fn set_first_bool(slot: &mut Option<bool>, raw: &str) -> Result<(), ParseError> {
    if slot.is_none() {
        let value = decode(raw)?;
        // Go's case folding matches a long s (U+017F) with the s in "false".
        if !value.is_ascii() {
            return Err(ParseError::NonAsciiBoolean);
        }
        *slot = Some(value != "0" && !value.eq_ignore_ascii_case("false"));
    }
    Ok(())
}

fn decode(raw: &str) -> Result<Cow<'_, str>, ParseError> {
    match decode_bytes(raw)? {
        None => Ok(Cow::Borrowed(raw)),
        Some(bytes) => String::from_utf8(bytes)
            .map(Cow::Owned)
            .map_err(|_| ParseError::NonUtf8),
    }
}

/// `None` when there is nothing to decode.
fn decode_bytes(raw: &str) -> Result<Option<Vec<u8>>, ParseError> {
    if !raw.contains(['%', '+']) {
        return Ok(None);
    }
    percent_decode(raw, true)
        .map(Some)
        .ok_or(ParseError::InvalidEscape)
}
