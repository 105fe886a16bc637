//! Authenticates by the headers of a trusted front proxy, like kube-apiserver's `--requestheader-*`
//! flags.
//!
//! The proxy must present a certificate from the front proxy CA, with an allowed common name.
//! Without a user header, the other authentication methods apply. Each header field is one group,
//! even if it contains commas. Other clients' headers are ignored here, and the forwarder removes
//! them.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;
use sluice_core::context::Connection;
use sluice_core::identity::{RequestHeaders, UserInfo, add_authenticated_group};

use super::x509::ClientAuthority;

/// The proxies that may authenticate users, and the headers that they use.
#[derive(Debug)]
pub struct FrontProxies {
    /// The CAs of the proxies' certificates.
    pub authority: ClientAuthority,
    /// The allowed common names. An empty list allows all.
    pub allowed_names: Vec<String>,
    /// The names of the identity headers.
    pub headers: Arc<RequestHeaders>,
}

/// A front proxy sent an identity header that is not UTF-8.
#[derive(Debug, thiserror::Error)]
#[error("a front proxy header contains invalid characters")]
pub(super) struct InvalidHeader;

impl FrontProxies {
    /// The user in the headers. `None` if the client is not an allowed proxy, or names no user.
    ///
    /// # Errors
    /// An identity header is not UTF-8.
    pub(super) fn user(
        &self,
        connection: &Connection,
        headers: &HeaderMap,
        unix_now: Duration,
    ) -> Result<Option<UserInfo>, InvalidHeader> {
        // Check the headers first, so that ordinary clients cost no second verification.
        let names = self.headers.user.iter();
        let mut values = names.filter_map(|name| headers.get(name));
        let Some(name) = values.find(|value| !value.is_empty()) else {
            return Ok(None);
        };
        if connection.client_chain.is_empty() {
            return Ok(None);
        }
        let slot = &connection.known_proxy;
        let chain = &connection.client_chain;
        // A certificate from another CA is an ordinary client's, whose headers are ignored.
        let Ok(proxy) = self.authority.verify_cached(slot, chain, unix_now) else {
            return Ok(None);
        };
        if !self.allowed_names.is_empty() && !self.allowed_names.contains(&proxy.name) {
            return Ok(None);
        }
        Ok(Some(self.read(text(name)?, headers)?))
    }

    fn read(&self, name: String, headers: &HeaderMap) -> Result<UserInfo, InvalidHeader> {
        let mut groups = Vec::new();
        for value in header_values(&self.headers.group, headers).filter(|value| !value.is_empty()) {
            groups.push(text(value)?);
        }
        add_authenticated_group(&name, &mut groups);
        let mut uids = header_values(&self.headers.uid, headers).filter(|value| !value.is_empty());
        Ok(UserInfo {
            name,
            uid: uids.next().map(text).transpose()?.unwrap_or_default(),
            groups,
            extra: self.extra(headers)?,
        })
    }

    fn extra(&self, headers: &HeaderMap) -> Result<Vec<(String, Vec<String>)>, InvalidHeader> {
        let mut extra: Vec<(String, Vec<String>)> = Vec::new();
        for (name, value) in headers {
            let prefixes = &self.headers.extra_prefixes;
            let key = prefixes
                .iter()
                .find_map(|p| name.as_str().strip_prefix(p.as_str()));
            let Some(key) = key.filter(|key| !key.is_empty()) else {
                continue;
            };
            add_extra(&mut extra, key, vec![text(value)?]);
        }
        Ok(extra)
    }
}

/// Merges values by decoded key, because a key can be percent-encoded in several ways.
pub(super) fn add_extra(extra: &mut Vec<(String, Vec<String>)>, key: &str, values: Vec<String>) {
    let key = unescape(key);
    match extra.iter_mut().find(|(known, _)| *known == key) {
        Some((_, known)) => known.extend(values),
        None => extra.push((key, values)),
    }
}

/// Percent-decodes the key of an extra from its header name. As in an apiserver, one invalid escape
/// leaves the whole key unchanged. So does a result that is not UTF-8.
fn unescape(key: &str) -> String {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !key.split('%').skip(1).all(is_escape) {
        return key.to_owned();
    }
    percent_decode_str(key)
        .decode_utf8()
        .map_or_else(|_| key.to_owned(), Into::into)
}

fn header_values<'a>(
    names: &'a [HeaderName],
    headers: &'a HeaderMap,
) -> impl Iterator<Item = &'a HeaderValue> {
    names.iter().flat_map(|name| headers.get_all(name))
}

/// Requires UTF-8, because the apiserver might decode other bytes differently.
fn text(value: &HeaderValue) -> Result<String, InvalidHeader> {
    std::str::from_utf8(value.as_bytes())
        .map(str::to_owned)
        .map_err(|_| InvalidHeader)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_invalid_escape_leaves_the_whole_key_unchanged() {
        assert_eq!(unescape("a%2fb%2Fc"), "a/b/c");
        for key in ["a%2fb%zz", "a%2fb%2", "a%2fb%", "a%%2f", "a%2f%ff"] {
            assert_eq!(unescape(key), key);
        }
    }
}
