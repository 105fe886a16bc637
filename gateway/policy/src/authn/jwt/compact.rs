//! A signed token in compact form, parsed but not verified.
//!
//! `jsonwebtoken::decode` and its `Header` are not used. They reject ES512, read the system clock, and
//! parse unknown header fields into a `serde_json::Value`, with which an unauthenticated client can
//! overflow the stack (see [`sluice_core::json`]).

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::dangerous::insecure_decode_claims;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use sluice_core::json::Parsed;

use super::claims::Claims;

/// What is needed to choose a key and verify the signature.
pub(in crate::authn) struct Compact<'a> {
    token: &'a str,
    /// The header's `alg`.
    pub(super) algorithm: String,
    /// The header's `kid`.
    pub(super) key_id: Option<String>,
    /// The `iss` claim.
    pub(in crate::authn) issuer: Option<String>,
    /// The bytes that the signature covers.
    pub(super) signed: &'a [u8],
    /// The signature, in base64url.
    pub(super) signature: &'a str,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    /// Extensions that a verifier must understand; none is supported.
    crit: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct IssuerClaim {
    iss: Option<String>,
}

#[derive(Deserialize)]
struct ExpiryClaim {
    exp: f64,
}

impl<'a> Compact<'a> {
    /// `None` if it is not a signed token, so that another authenticator can try it.
    pub(in crate::authn) fn parse(token: &'a str) -> Option<Self> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, _) = signed.split_once('.')?;
        let header: Header = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(header).ok()?).ok()?;
        if header.crit.is_some() {
            return None;
        }
        let IssuerClaim { iss } = insecure_decode_claims(token).ok()?;
        Some(Compact {
            token,
            algorithm: header.alg,
            key_id: header.kid.filter(|kid| !kid.is_empty()),
            issuer: iss,
            signed: signed.as_bytes(),
            signature,
        })
    }

    /// The `exp` claim as time since the Unix epoch, without parsing the others.
    pub(in crate::authn) fn expiry(&self) -> Option<Duration> {
        let ExpiryClaim { exp } = insecure_decode_claims(self.token).ok()?;
        Duration::try_from_secs_f64(exp).ok()
    }

    /// All claims, or none if they are malformed. They can take ninety times the token's size in
    /// memory, so verify a large token first.
    pub(super) fn claims(&self) -> Claims {
        match insecure_decode_claims(self.token).map(|Parsed { value, .. }| value) {
            Ok(Value::Object(claims)) => claims,
            _ => Claims::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sluice_core::json::deeply_nested;

    #[test]
    fn deeply_nested_tokens_do_not_overflow_the_stack() {
        let plain = r#"{"alg":"RS256"}"#;
        for field in ["crit", "exp", "jwk", "unknown"] {
            for value in [
                deeply_nested(100),
                "[".repeat(100_000) + &"]".repeat(100_000),
            ] {
                let deep = format!(r#"{{"alg":"RS256","iss":"i","{field}":{value}}}"#);
                for parts in [[&deep, "{}", ""], [plain, &deep, ""]] {
                    let token = parts.map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
                    assert!(
                        Compact::parse(&token)
                            .is_none_or(|jwt| jwt.claims().is_empty() && jwt.expiry().is_none())
                    );
                }
            }
        }
    }
}
