//! A token's three parts, read and not yet believed.
//!
//! Only the compact form of a signature over JSON is a token here. Whatever is not one stands for
//! nobody local, so that another judge may know it; bounded by the length that `authn` lets in.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

/// A token taken apart; nothing in it is verified.
pub(super) struct Compact<'a> {
    /// The signature algorithm's name.
    pub(super) algorithm: String,
    /// Which of the issuer's keys, if it says so.
    pub(super) key: Option<String>,
    /// Who it says has signed it.
    pub(super) issuer: Option<String>,
    /// Not parsed while keys are waited for: that can take ninety times the room.
    payload: Vec<u8>,
    /// What is signed.
    pub(super) signed: &'a [u8],
    /// The signature.
    pub(super) signature: Vec<u8>,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    /// Extensions that a reader must know; none is known here.
    crit: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Issued {
    iss: Option<String>,
}

impl<'a> Compact<'a> {
    /// Takes a token apart; `None` when it is not of this form.
    pub(super) fn read(token: &'a str) -> Option<Self> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, payload) = signed.split_once('.')?;
        if payload.contains('.') {
            return None;
        }
        let decode = |part: &str| URL_SAFE_NO_PAD.decode(part).ok();
        let header: Header = serde_json::from_slice(&decode(header)?).ok()?;
        if header.crit.is_some() {
            return None;
        }
        let payload = decode(payload)?;
        let Issued { iss } = serde_json::from_slice(&payload).ok()?;
        Some(Compact {
            algorithm: header.alg,
            key: header.kid.filter(|kid| !kid.is_empty()),
            issuer: iss,
            payload,
            signed: signed.as_bytes(),
            // What cannot be read signs nothing, and is no reason to ask others.
            signature: decode(signature).unwrap_or_default(),
        })
    }

    /// What it claims; nothing where that cannot be read, which is meant for nobody.
    pub(super) fn claims(&self) -> Map<String, Value> {
        match sluice_core::json::read(&self.payload) {
            Ok(Value::Object(claims)) => claims,
            _ => Map::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sluice_core::json::abyss;

    #[test]
    fn no_token_overflows_the_stack() {
        let deep = format!(r#"{{"alg":"RS256","iss":"i","crit":{}}}"#, abyss(100));
        for parts in [[&deep, "{}", ""], [r#"{"alg":"RS256"}"#, &deep, ""]] {
            let token = parts.map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
            assert!(Compact::read(&token).is_none_or(|read| read.claims().is_empty()));
        }
    }
}
