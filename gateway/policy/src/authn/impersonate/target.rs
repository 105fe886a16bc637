//! Whom a request asks to be made as: read from its headers, and made a user once it may.
//!
//! The rules are kube-apiserver's. This module makes no authorization calls.

use http::HeaderMap;
use sluice_core::identity::{UserInfo, add_implied_groups};
use sluice_core::net::dns_names::is_subdomain;
use sluice_core::status::{Refusal, Stage};

use crate::authn::front_proxy::unescape;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::authn) struct Target {
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) groups: Vec<String>,
    pub(super) extra: Vec<(String, Vec<String>)>,
}

impl Target {
    /// The header lines that say it.
    pub(super) fn lines(&self) -> usize {
        let extra: usize = self.extra.iter().map(|(_, values)| values.len()).sum();
        1 + usize::from(!self.uid.is_empty()) + self.groups.len() + extra
    }

    /// The node whose user it is.
    pub(super) fn node(&self) -> Option<&str> {
        self.name
            .strip_prefix("system:node:")
            .filter(|name| is_subdomain(name))
    }

    /// The user the request is then made as. Only constrained impersonation gives a node its group.
    pub(in crate::authn) fn into_user(self, is_constrained: bool) -> UserInfo {
        let is_node = is_constrained && self.node().is_some();
        let Target {
            name,
            uid,
            mut groups,
            extra,
        } = self;
        if is_node && groups.is_empty() {
            groups.push("system:nodes".to_owned());
        }
        add_implied_groups(&name, &mut groups);
        UserInfo {
            name,
            uid,
            groups,
            extra,
        }
    }
}

/// Reads the impersonation headers; an empty user name counts as absent.
///
/// # Errors
/// 400 when a header is not text, is not known or can be read in two ways, or there is a group, UID
/// or extra without a user.
pub(in crate::authn) fn read(headers: &HeaderMap) -> Result<Option<Target>, Refusal> {
    let mut target = Target {
        name: String::new(),
        uid: String::new(),
        groups: Vec::new(),
        extra: Vec::new(),
    };
    let mut any = false;
    for header in headers.keys() {
        let Some(field) = header.as_str().strip_prefix("impersonate-") else {
            continue;
        };
        let bad = |what: &str| {
            let text = format!("header {header} {what}");
            Refusal::bad_request(Stage::Authn, text)
        };
        let mut values = Vec::new();
        for value in headers.get_all(header) {
            let text = std::str::from_utf8(value.as_bytes());
            values.push(
                text.map_err(|_| bad("contains invalid characters"))?
                    .to_owned(),
            );
        }
        any |= field != "user" && values.iter().any(|value| !value.is_empty());
        match field {
            "user" | "uid" => {
                // Another reader might take another one.
                let Ok([value]) = <[String; 1]>::try_from(values) else {
                    return Err(bad("is given more than once"));
                };
                if field == "user" {
                    target.name = value;
                } else {
                    target.uid = value;
                }
            }
            "group" => {
                if values.iter().any(String::is_empty) {
                    return Err(bad("names no group"));
                }
                target.groups = values;
            }
            _ => {
                let key = field.strip_prefix("extra-").filter(|key| !key.is_empty());
                let key = key.ok_or_else(|| bad("is not a known impersonation header"))?;
                add_extra(&mut target.extra, unescape(key), values);
            }
        }
    }
    if !target.name.is_empty() {
        return Ok(Some(target));
    }
    if any {
        let text =
            "requested impersonation without impersonating a user: Impersonate-User is missing";
        return Err(Refusal::bad_request(Stage::Authn, text));
    }
    Ok(None)
}

/// One key may be escaped in several ways.
fn add_extra(extra: &mut Vec<(String, Vec<String>)>, key: String, mut values: Vec<String>) {
    match extra.iter_mut().find(|(known, _)| *known == key) {
        Some((_, known)) => known.append(&mut values),
        None => extra.push((key, values)),
    }
}
