//! Parses the impersonation headers, and builds the user that they name.
//!
//! The rules are kube-apiserver's. This module makes no authorization calls.

use http::HeaderMap;
use sluice_core::identity::{UserInfo, add_implied_groups};
use sluice_core::net::dns_names::is_subdomain;
use sluice_core::status::{Refusal, Stage};

use crate::authn::front_proxy::add_extra;

/// The identity that a request wants to impersonate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::authn) struct RequestedIdentity {
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) groups: Vec<String>,
    pub(super) extra: Vec<(String, Vec<String>)>,
}

impl RequestedIdentity {
    /// The number of header fields that describe it.
    pub(in crate::authn) fn header_count(&self) -> usize {
        let extra: usize = self.extra.iter().map(|(_, values)| values.len()).sum();
        1 + usize::from(!self.uid.is_empty()) + self.groups.len() + extra
    }

    pub(super) fn node(&self) -> Option<&str> {
        self.name
            .strip_prefix("system:node:")
            .filter(|name| is_subdomain(name))
    }

    /// The effective user. Only constrained impersonation adds a node to `system:nodes`.
    pub(in crate::authn) fn into_user(self, is_constrained: bool) -> UserInfo {
        let is_node = is_constrained && self.node().is_some();
        let mut groups = self.groups;
        if is_node && groups.is_empty() {
            groups.push("system:nodes".to_owned());
        }
        add_implied_groups(&self.name, &mut groups);
        UserInfo {
            name: self.name,
            uid: self.uid,
            groups,
            extra: self.extra,
        }
    }
}

/// Parses the impersonation headers. An empty user name counts as absent.
///
/// # Errors
/// 400 if a header is unknown, ambiguous or not UTF-8, or if there is a group, UID or extra without
/// a user.
pub(in crate::authn) fn read(headers: &HeaderMap) -> Result<Option<RequestedIdentity>, Refusal> {
    let mut target = RequestedIdentity::default();
    let mut needs_user = false;
    for header in headers.keys() {
        let Some(field) = header.as_str().strip_prefix("impersonate-") else {
            continue;
        };
        let invalid = |what: &str| {
            let text = format!("header {header} {what}");
            Refusal::bad_request(Stage::Authn, text)
        };
        let mut values = Vec::new();
        for value in headers.get_all(header) {
            let text = std::str::from_utf8(value.as_bytes());
            values.push(
                text.map_err(|_| invalid("contains invalid characters"))?
                    .to_owned(),
            );
        }
        needs_user |= field != "user" && values.iter().any(|value| !value.is_empty());
        match field {
            "user" | "uid" => {
                // With several values, the apiserver might use a different one.
                let Ok([value]) = <[String; 1]>::try_from(values) else {
                    return Err(invalid("is given more than once"));
                };
                if field == "user" {
                    target.name = value;
                } else {
                    target.uid = value;
                }
            }
            "group" => {
                if values.iter().any(String::is_empty) {
                    return Err(invalid("names no group"));
                }
                target.groups = values;
            }
            _ => {
                let key = field.strip_prefix("extra-").filter(|key| !key.is_empty());
                let key = key.ok_or_else(|| invalid("is not a known impersonation header"))?;
                add_extra(&mut target.extra, key, values);
            }
        }
    }
    if !target.name.is_empty() {
        return Ok(Some(target));
    }
    if needs_user {
        let text =
            "requested impersonation without impersonating a user: Impersonate-User is missing";
        return Err(Refusal::bad_request(Stage::Authn, text));
    }
    Ok(None)
}
