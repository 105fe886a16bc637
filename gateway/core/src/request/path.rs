//! Derives request attributes from a path, with kube-apiserver's algorithm.
//!
//! The decoded path is parsed, but the raw path goes upstream. A path is rejected if the two could
//! be interpreted differently, because a rule might then match another object than the apiserver
//! serves. That covers encoded slashes, empty and dot segments, double encoding and control bytes.
//! The part after a `proxy` subresource is only checked not to escape the proxied root.

use http::Method;

use super::error::ParseError;
use super::text::{Span, percent_decode};
use super::verb::Verb;

/// The most segments that affect attributes: apis, group, version, watch, namespaces, namespace,
/// resource, name and subresource.
const SEGMENTS_MAX: usize = 9;

/// A path's attributes, as spans of the decoded path.
#[derive(Clone, Copy, Debug)]
pub(super) struct Parts {
    pub(super) verb: Verb,
    pub(super) is_resource: bool,
    /// Whether the verb is a path segment, as in `/watch/`. Selectors are then not attributes.
    pub(super) verb_in_path: bool,
    pub(super) group: Span,
    pub(super) version: Span,
    pub(super) resource: Span,
    pub(super) subresource: Span,
    pub(super) namespace: Span,
    pub(super) name: Span,
    /// The index of the first segment that belongs to the proxied server.
    pub(super) proxied_from: Option<usize>,
}

/// A percent-decoded path.
pub(super) struct Decoded {
    /// `None` when decoding changes nothing.
    pub(super) path: Option<Box<str>>,
    /// The first raw segment with an encoded slash or with bytes that are not UTF-8.
    first_ambiguous: Option<usize>,
}

/// Percent-decodes each segment.
///
/// # Errors
/// An escape is malformed.
pub(super) fn decode(raw: &str) -> Result<Decoded, ParseError> {
    if !raw.contains('%') {
        return Ok(Decoded {
            path: None,
            first_ambiguous: None,
        });
    }
    let mut out = String::with_capacity(raw.len());
    let mut first_ambiguous = None;
    for (index, segment) in raw.strip_prefix('/').unwrap_or(raw).split('/').enumerate() {
        out.push('/');
        let bytes = percent_decode(segment, false).ok_or(ParseError::InvalidEscape)?;
        match String::from_utf8(bytes) {
            Ok(text) => {
                if text.contains('/') {
                    first_ambiguous.get_or_insert(index);
                }
                out.push_str(&text);
            }
            Err(error) => {
                first_ambiguous.get_or_insert(index);
                out.push_str(&String::from_utf8_lossy(error.as_bytes()));
            }
        }
    }
    Ok(Decoded {
        path: Some(out.into_boxed_str()),
        first_ambiguous,
    })
}

/// Resolves a decoded path that begins with a slash.
///
/// # Errors
/// The reason why the path is rejected.
pub(super) fn resolve(method: &Method, path: &str, decoded: &Decoded) -> Result<Parts, ParseError> {
    let mut found = [Span::default(); SEGMENTS_MAX];
    let mut count = 0;
    let mut at = 1;
    for segment in path.get(1..).unwrap_or_default().split('/') {
        let end = at + segment.len();
        // A trailing slash does not start a segment.
        if !(segment.is_empty() && end == path.len()) {
            if let Some(slot) = found.get_mut(count) {
                *slot = Span::new(at, end).ok_or(ParseError::UriTooLong)?;
            }
            count += 1;
        }
        at = end + 1;
    }
    let segments = found.get(..count.min(SEGMENTS_MAX)).unwrap_or_default();
    let parts = attributes(method, path, segments)?;
    check_segments(path, parts.name.of(path), parts.proxied_from)?;
    match (decoded.first_ambiguous, parts.proxied_from) {
        (None, _) => Ok(parts),
        (Some(ambiguous), Some(from)) if ambiguous >= from => Ok(parts),
        (Some(_), _) => Err(ParseError::EncodedSlashOrNonUtf8),
    }
}

/// The path's attributes. Mirrors `NewRequestInfo` of kube-apiserver, special case by special case.
fn attributes(method: &Method, path: &str, segments: &[Span]) -> Result<Parts, ParseError> {
    let none = Span::default();
    let mut parts = Parts {
        verb: Verb::of_path(method),
        is_resource: false,
        verb_in_path: false,
        group: none,
        version: none,
        resource: none,
        subresource: none,
        namespace: none,
        name: none,
        proxied_from: None,
    };
    let text = |span: &Span| span.of(path);
    let mut rest = match segments {
        [prefix, rest @ ..] if text(prefix) == "api" && rest.len() >= 2 => rest,
        [prefix, group, rest @ ..] if text(prefix) == "apis" && rest.len() >= 2 => {
            parts.group = *group;
            rest
        }
        _ => return Ok(parts),
    };
    parts.is_resource = true;
    if let [version, after @ ..] = rest {
        parts.version = *version;
        rest = after;
    }
    parts.verb = Verb::of_resource(method);
    if let [word, after @ ..] = rest
        && let Some(verb) = verb_word(text(word))
    {
        if after.is_empty() {
            return Err(ParseError::VerbWithoutResource);
        }
        parts.verb = verb;
        parts.verb_in_path = true;
        rest = after;
    }
    if let [word, namespace, after @ ..] = rest
        && text(word) == "namespaces"
    {
        parts.namespace = *namespace;
        // These are the only subresources of a Namespace. Anything else is a resource inside it.
        if let Some(next) = after.first()
            && !matches!(text(next), "status" | "finalize")
        {
            rest = after;
        }
    }
    parts.resource = rest.first().copied().unwrap_or_default();
    parts.name = rest.get(1).copied().unwrap_or_default();
    if parts.verb != Verb::Proxy
        && let Some(subresource) = rest.get(2)
    {
        parts.subresource = *subresource;
        if text(subresource) == "proxy" && !parts.verb_in_path {
            // Skip the resource, the name and `proxy` itself.
            let before = segments.len() - rest.len();
            parts.proxied_from = Some(before + 3);
        }
    }
    Ok(parts)
}

fn verb_word(segment: &str) -> Option<Verb> {
    match segment {
        "watch" => Some(Verb::Watch),
        "proxy" => Some(Verb::Proxy),
        _ => None,
    }
}

/// Rejects ambiguous segments. `name` is the object's name, as a slice of `path`.
fn check_segments(path: &str, name: &str, proxied_from: Option<usize>) -> Result<(), ParseError> {
    let body = path.get(1..).unwrap_or_default();
    let last = body.bytes().filter(|byte| *byte == b'/').count();
    let proxied_start = proxied_from.unwrap_or(usize::MAX);
    let mut depth = 0_usize;
    for (index, segment) in body.split('/').enumerate() {
        // Some servers drop everything after a semicolon as a path parameter.
        let bare = segment.split(';').next().unwrap_or_default();
        if index >= proxied_start {
            match bare {
                ".." => depth = depth.checked_sub(1).ok_or(ParseError::EscapesProxiedRoot)?,
                "" | "." => {}
                _ => depth += 1,
            }
            continue;
        }
        if segment.is_empty() {
            if index == last {
                continue;
            }
            return Err(ParseError::EmptySegment);
        }
        if matches!(bare, "." | "..") {
            return Err(ParseError::DotSegment);
        }
        // RBAC objects have names like `CORP\alice`, and kube-apiserver gives a backslash no meaning.
        let may_have_backslash = std::ptr::eq(segment, name)
            && !segment.split('\\').any(|part| matches!(part, "." | ".."));
        if let Some(invalid) = segment.bytes().find(|byte| {
            byte.is_ascii_control() || *byte == b'%' || (*byte == b'\\' && !may_have_backslash)
        }) {
            return Err(match invalid {
                b'\\' => ParseError::Backslash,
                b'%' => ParseError::DoubleEncoding,
                _ => ParseError::ControlCharacter,
            });
        }
    }
    Ok(())
}
