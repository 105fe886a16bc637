//! Extracts a request's bearer token, from `Authorization` or from a WebSocket subprotocol.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::header::{AUTHORIZATION, CONNECTION, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::{HeaderMap, HeaderName};
use sha2::{Digest as _, Sha256};

/// A longer token is rejected unread. This is kube-apiserver's limit for all request headers.
pub(super) const TOKEN_BYTES_MAX: usize = 1 << 20;

/// Marks a WebSocket subprotocol that carries a token.
const WEBSOCKET_PREFIX: &str = "base64url.bearer.authorization.k8s.io.";

/// Identifies a token without revealing it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TokenDigest([u8; 32]);

impl TokenDigest {
    /// Hashes a token with SHA-256.
    #[must_use]
    pub fn of(token: &str) -> Self {
        TokenDigest(Sha256::digest(token.as_bytes()).into())
    }
}

impl std::fmt::Debug for TokenDigest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TokenDigest")
    }
}

/// Why a request's bearer token cannot be extracted.
#[derive(Debug, thiserror::Error)]
pub(super) enum MalformedToken {
    #[error("the Authorization header contains invalid characters")]
    InvalidAuthorization,
    #[error("a WebSocket subprotocol contains invalid characters")]
    InvalidSubprotocol,
    #[error("more than one WebSocket subprotocol contains a token")]
    SeveralTokens,
    #[error("the token is the only WebSocket subprotocol: also offer a real subprotocol")]
    NoOtherSubprotocol,
    #[error("a subprotocol's token is not base64url without padding")]
    NotBase64,
    #[error("a subprotocol's token is empty or contains invalid characters")]
    EmptyOrNotUtf8,
}

/// Returns the request's bearer token, if it has one.
///
/// # Errors
/// The token is malformed. Such a request must get 401, and not be treated as anonymous.
pub(super) fn find(headers: &HeaderMap) -> Result<Option<String>, MalformedToken> {
    if let Some(value) = headers.get(AUTHORIZATION) {
        let text = std::str::from_utf8(value.as_bytes());
        let text = text.map_err(|_| MalformedToken::InvalidAuthorization)?;
        // Split as kube-apiserver does: anything after a second space is ignored.
        let mut parts = text.trim().splitn(3, ' ');
        if let (Some(scheme), Some(token)) = (parts.next(), parts.next())
            && scheme.eq_ignore_ascii_case("bearer")
            && !token.is_empty()
        {
            return Ok(Some(token.to_owned()));
        }
    }
    if headers.contains_key(SEC_WEBSOCKET_PROTOCOL) && is_websocket_upgrade(headers) {
        find_subprotocol(headers)
    } else {
        Ok(None)
    }
}

/// kube-apiserver looks for a token in the subprotocols only if the request is a WebSocket upgrade.
fn is_websocket_upgrade(headers: &HeaderMap) -> bool {
    let has = |name: HeaderName, wanted: &str| {
        let values = headers.get_all(name).into_iter();
        let mut entries = values.flat_map(|value| value.as_bytes().split(|&b| b == b','));
        entries.any(|entry| entry.trim_ascii().eq_ignore_ascii_case(wanted.as_bytes()))
    };
    has(CONNECTION, "upgrade") && has(UPGRADE, "websocket")
}

fn find_subprotocol(headers: &HeaderMap) -> Result<Option<String>, MalformedToken> {
    let mut encoded = None;
    let mut others = 0;
    for value in headers.get_all(SEC_WEBSOCKET_PROTOCOL) {
        let text = value
            .to_str()
            .map_err(|_| MalformedToken::InvalidSubprotocol)?;
        for entry in text.split(',').map(str::trim) {
            match entry.strip_prefix(WEBSOCKET_PREFIX) {
                Some(_) if encoded.is_some() => {
                    return Err(MalformedToken::SeveralTokens);
                }
                Some(token) => encoded = Some(token),
                None => others += 1,
            }
        }
    }
    let Some(encoded) = encoded else {
        return Ok(None);
    };
    // The server must echo one subprotocol, and that must not be the token.
    if others == 0 {
        return Err(MalformedToken::NoOtherSubprotocol);
    }
    let bytes = URL_SAFE_NO_PAD.decode(encoded);
    let bytes = bytes.map_err(|_| MalformedToken::NotBase64)?;
    match String::from_utf8(bytes) {
        Ok(token) if !token.is_empty() => Ok(Some(token)),
        _ => Err(MalformedToken::EmptyOrNotUtf8),
    }
}
