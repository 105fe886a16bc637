//! Validates the standard claims of a token: its validity period and its audience.

use std::time::Duration;

use serde_json::{Map, Value};

/// The claims of a token whose signature has been verified.
pub(super) type Claims = Map<String, Value>;

/// The allowed clock skew, as in kube-apiserver for service account tokens.
pub(super) const LEEWAY: Duration = Duration::from_secs(60);

/// Why a token's claims are rejected.
#[derive(Clone, Copy, Debug)]
pub(super) enum ClaimsError {
    WrongAudience,
    NoExpiry,
    Expired,
    NotYetValid,
    NoServiceAccount,
    MissingRequiredClaim,
    NoUsername,
    UnverifiedEmail,
    ReservedName,
    InvalidGroups,
}

impl ClaimsError {
    /// The reason in the 401 response.
    pub(super) fn message(self) -> &'static str {
        match self {
            Self::WrongAudience => "the bearer token is meant for another audience",
            Self::NoExpiry => "the bearer token has no expiration time",
            Self::Expired => "the bearer token has expired",
            Self::NotYetValid => "the bearer token is not valid yet",
            Self::NoServiceAccount => "the bearer token does not name a service account",
            Self::MissingRequiredClaim => "the bearer token lacks a required claim",
            Self::NoUsername => "the bearer token lacks the username claim",
            Self::UnverifiedEmail => "the bearer token's email address is not verified",
            Self::ReservedName => "the bearer token claims a name reserved for Kubernetes",
            Self::InvalidGroups => {
                "the bearer token's groups claim is neither a string nor a list of strings"
            }
        }
    }
}

/// Returns when the token expires, including `leeway`.
///
/// # Errors
/// It has expired, is not valid yet, or has no expiry.
pub(super) fn valid_until(
    claims: &Claims,
    unix_now: Duration,
    leeway: Duration,
) -> Result<Duration, ClaimsError> {
    let expires = claims.get("exp").and_then(timestamp);
    let expires = expires.ok_or(ClaimsError::NoExpiry)?;
    let until = expires.saturating_add(leeway);
    if until <= unix_now {
        return Err(ClaimsError::Expired);
    }
    match claims.get("nbf") {
        None | Some(Value::Null) => {}
        Some(not_before) => match timestamp(not_before) {
            Some(not_before) if not_before <= unix_now.saturating_add(LEEWAY) => {}
            _ => return Err(ClaimsError::NotYetValid),
        },
    }
    Ok(until)
}

/// Whether the `aud` claim contains one of `audiences`.
pub(super) fn has_audience(claims: &Claims, audiences: &[String]) -> bool {
    let is_accepted = |audience: &Value| {
        let text = audience.as_str();
        text.is_some_and(|text| audiences.iter().any(|accepted| accepted == text))
    };
    match claims.get("aud") {
        Some(Value::Array(several)) => several.iter().any(is_accepted),
        Some(one) => is_accepted(one),
        None => false,
    }
}

/// A claim's value, if it is a non-empty string.
pub(super) fn text<'a>(claims: &'a Claims, name: &str) -> Option<&'a str> {
    claims
        .get(name)
        .and_then(Value::as_str)
        .filter(|text| !text.is_empty())
}

/// Parses seconds since the Unix epoch, which can have a fraction.
fn timestamp(value: &Value) -> Option<Duration> {
    Duration::try_from_secs_f64(value.as_f64()?).ok()
}
