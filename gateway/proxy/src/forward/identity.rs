//! Encodes a user as request headers, according to the cluster's identity mode.
//!
//! The name, each group and each extra value get their own header field, because group names may
//! contain commas. In extra keys, every byte that is not a lower-case token character is
//! percent-escaped, because receivers lower-case header names.

use std::net::SocketAddr;
use std::sync::Arc;

use http::header::{AUTHORIZATION, VIA};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use sluice_core::context::{HeaderLines, RequestContext};
use sluice_core::identity::{ANONYMOUS, RequestHeaders, UserInfo};
use sluice_core::status::{Refusal, Stage};

use super::Identity;
use crate::upstream::{Cluster, IdentityMode, View};

pub(super) fn mode(
    cluster: &Cluster,
    view: &View,
    ctx: &RequestContext,
    identity: Identity,
    headers: &HeaderMap,
) -> IdentityMode {
    let is_passed = match identity {
        // Without its headers, an impersonation would run as the caller.
        Identity::CheckedByApiserver => ctx.impersonator.is_none() || names_target(headers),
        // A certificate would take precedence over the token.
        Identity::CheckedByGateway => {
            cluster.passes_tokens()
                && ctx.connection.client_chain.is_empty()
                && ctx.impersonator.is_none()
                && ctx.user.name != ANONYMOUS
                && headers.contains_key(AUTHORIZATION)
        }
    };
    if is_passed {
        IdentityMode::PassThrough
    } else {
        view.spec.identity
    }
}

/// Whether the headers ask to impersonate somebody.
pub(super) fn names_target(headers: &HeaderMap) -> bool {
    let [user, ..] = &IMPERSONATE;
    headers.get(user).is_some_and(|it| !it.is_empty())
}

/// The header names of one identity mode. A part without a name is not sent.
struct Names<'a> {
    user: &'a HeaderName,
    uid: Option<&'a HeaderName>,
    group: &'a HeaderName,
    extra_prefix: Option<&'a str>,
}

static IMPERSONATE: [HeaderName; 3] = [
    HeaderName::from_static("impersonate-user"),
    HeaderName::from_static("impersonate-uid"),
    HeaderName::from_static("impersonate-group"),
];

impl Names<'_> {
    fn impersonate() -> Self {
        let [user, uid, group] = &IMPERSONATE;
        Names {
            user,
            uid: Some(uid),
            group,
            extra_prefix: Some("impersonate-extra-"),
        }
    }

    /// `None` if the headers cannot name a user; the request would then run as the gateway.
    fn remote(headers: &RequestHeaders) -> Option<Names<'_>> {
        Some(Names {
            user: headers.user.first()?,
            uid: headers.uid.first(),
            group: headers.group.first()?,
            extra_prefix: headers.extra_prefixes.first().map(String::as_str),
        })
    }
}

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// kube-apiserver accepts 1 MiB of headers, counting 32 bytes extra for each. With more, it may close
/// the connection, which other clients share. The rest is left for the request's own headers.
const IDENTITY_BYTES_MAX: usize = (1024 - 64) * 1024;

/// The header fields that are the same for all requests of a user on a connection.
pub(super) fn lines(
    user: &Arc<UserInfo>,
    mode: IdentityMode,
    names: &Arc<RequestHeaders>,
    client: SocketAddr,
) -> Result<HeaderLines, Refusal> {
    let mut lines = match mode {
        IdentityMode::Impersonate => encode(user, &Names::impersonate())?,
        IdentityMode::FrontProxy => {
            let names = Names::remote(names).ok_or_else(|| not_encodable("name"))?;
            encode(user, &names)?
        }
        IdentityMode::PassThrough => Vec::new(),
    };
    let bytes = |(name, value): &(HeaderName, HeaderValue)| name.as_str().len() + value.len() + 32;
    if lines.iter().map(bytes).sum::<usize>() > IDENTITY_BYTES_MAX {
        return Err(too_large(user));
    }
    let address = HeaderValue::from_str(&client.ip().to_canonical().to_string());
    let address = address.map_err(|_| not_encodable("address"))?;
    lines.push((X_FORWARDED_FOR, address));
    lines.push((VIA, sluice_core::net::via::own()));
    lines.shrink_to_fit(); // they live as long as the connection
    Ok(HeaderLines {
        user: Arc::clone(user),
        client,
        style: style(mode),
        names: Arc::clone(names),
        lines,
    })
}

/// Identifies the mode for which a connection's cached header fields were encoded. Each mode needs
/// its own value, or a request would get the identity headers of another mode.
pub(super) fn style(mode: IdentityMode) -> u8 {
    match mode {
        IdentityMode::Impersonate => 0,
        IdentityMode::FrontProxy => 1,
        IdentityMode::PassThrough => 2,
    }
}

fn encode(user: &UserInfo, names: &Names<'_>) -> Result<Vec<(HeaderName, HeaderValue)>, Refusal> {
    // An empty name counts as absent upstream: the request would run as the gateway itself.
    if user.name.is_empty() {
        return Err(not_encodable("name"));
    }
    let mut lines = vec![(names.user.clone(), value(&user.name, "name")?)];
    if let Some(uid) = names.uid
        && !user.uid.is_empty()
    {
        lines.push((uid.clone(), value(&user.uid, "uid")?));
    }
    for group in user.groups.iter().filter(|group| !group.is_empty()) {
        lines.push((names.group.clone(), value(group, "groups")?));
    }
    let Some(prefix) = names.extra_prefix else {
        return Ok(lines);
    };
    for (key, values) in &user.extra {
        let name = format!("{prefix}{}", escape(key));
        let name = HeaderName::try_from(name).map_err(|_| not_encodable("extra"))?;
        for extra in values {
            lines.push((name.clone(), value(extra, "extra")?));
        }
    }
    Ok(lines)
}

fn value(text: &str, what: &'static str) -> Result<HeaderValue, Refusal> {
    // The receiver trims surrounding white space, and would see a different name.
    if text.trim_matches([' ', '\t']).len() != text.len() {
        return Err(not_encodable(what));
    }
    HeaderValue::from_bytes(text.as_bytes()).map_err(|_| not_encodable(what))
}

fn escape(key: &str) -> String {
    // Bytes outside ASCII are always escaped.
    const ESCAPED: &AsciiSet = &{
        let mut set = CONTROLS.add(b' ');
        let mut rest: &[u8] = b"\"%(),/:;<=>?@[\\]{}ABCDEFGHIJKLMNOPQRSTUVWXYZ";
        while let [byte, after @ ..] = rest {
            set = set.add(*byte);
            rest = after;
        }
        set
    };
    let mut escaped = String::with_capacity(key.len());
    escaped.extend(utf8_percent_encode(key, ESCAPED));
    escaped
}

fn too_large(user: &UserInfo) -> Refusal {
    Refusal::new(
        Stage::Forward,
        StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
        "RequestHeaderFieldsTooLarge",
        format!(
            "the caller's {} groups and extras do not fit into the apiserver's 1 MiB of request \
             headers; issue tokens with fewer groups, or use identity mode passThrough",
            user.groups.len() + user.extra.len()
        ),
    )
}

fn not_encodable(what: &'static str) -> Refusal {
    Refusal::forbidden(
        Stage::Forward,
        format!("the caller's {what} cannot be sent to the upstream in a header"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(user: UserInfo, mode: IdentityMode) -> Result<Vec<String>, Refusal> {
        let peer = "[::ffff:192.0.2.7]:1234".parse().unwrap();
        let lines = lines(&Arc::new(user), mode, &Arc::default(), peer)?.lines;
        let text = |(n, v): &(HeaderName, HeaderValue)| {
            format!("{n}: {}", String::from_utf8_lossy(v.as_bytes()))
        };
        Ok(lines
            .iter()
            .map(text)
            .filter(|l| !l.starts_with("via"))
            .collect())
    }

    #[test]
    fn every_part_of_a_user_gets_its_own_header() {
        let user = UserInfo {
            name: "alice".into(),
            uid: "7".into(),
            groups: vec!["a,b".into(), "system:authenticated".into()],
            extra: vec![(
                "authentication.kubernetes.io/Pod%".into(),
                vec!["x".into(), "y".into()],
            )],
        };
        assert_eq!(
            encoded(user.clone(), IdentityMode::Impersonate).unwrap(),
            [
                "impersonate-user: alice",
                "impersonate-uid: 7",
                "impersonate-group: a,b",
                "impersonate-group: system:authenticated",
                "impersonate-extra-authentication.kubernetes.io%2f%50od%25: x",
                "impersonate-extra-authentication.kubernetes.io%2f%50od%25: y",
                "x-forwarded-for: 192.0.2.7",
            ]
        );
        let remote = encoded(user.clone(), IdentityMode::FrontProxy).unwrap();
        assert_eq!(remote[0], "x-remote-user: alice");
        assert_eq!(remote.len(), 7);
        let nothing = encoded(user, IdentityMode::PassThrough).unwrap();
        assert_eq!(nothing, ["x-forwarded-for: 192.0.2.7"]);
    }

    #[test]
    fn an_identity_beyond_the_apiservers_header_limit_gets_431() {
        let with_groups = |count| UserInfo {
            name: "alice".into(),
            groups: vec!["g".repeat(46); count],
            ..UserInfo::default()
        };
        let fits = encoded(with_groups(10_000), IdentityMode::Impersonate);
        assert_eq!(fits.unwrap().len(), 10_002);
        let too_many = encoded(with_groups(11_000), IdentityMode::Impersonate);
        assert_eq!(too_many.unwrap_err().code, 431);
        assert!(encoded(with_groups(11_000), IdentityMode::PassThrough).is_ok());
    }

    #[test]
    fn names_that_cannot_be_encoded_are_rejected() {
        for name in ["", "a\nb", " alice", "alice\t"] {
            let user = UserInfo {
                name: name.into(),
                ..UserInfo::default()
            };
            assert!(
                encoded(user, IdentityMode::Impersonate).is_err(),
                "{name:?}"
            );
        }
    }

    #[test]
    fn only_lower_case_token_characters_of_a_key_are_not_escaped() {
        let is_plain = |c: &char| escape(&c.to_string()).len() == 1;
        let plain: String = ('\0'..='\u{ff}').filter(is_plain).collect();
        assert_eq!(plain, "!#$&'*+-.0123456789^_`abcdefghijklmnopqrstuvwxyz|~");
    }
}
