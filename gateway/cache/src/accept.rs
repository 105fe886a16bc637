//! Predicts which encoding an apiserver chooses for an `Accept` header.
//!
//! The apiserver's ranking differs from RFC 9110: a concrete type can overtake a wildcard of higher
//! quality, and `q=0` excludes nothing. A general-purpose library would therefore choose otherwise.

use crate::codec::{Encoding, Form};

/// Go sorts up to this many clauses by insertion. The order of more is not predictable.
const CLAUSES_MAX: usize = 12;

struct Clause<'a> {
    main_type: &'a str,
    subtype: &'a str,
    quality: f32,
    is_plain: bool,
    /// The group, version and kind that it asks to convert to.
    target: [Option<&'a str>; 3],
}

impl<'a> Clause<'a> {
    /// The outer `None` is for a quality that Go might read differently, the inner for a clause
    /// that an apiserver skips.
    fn parse(text: &'a str) -> Option<Option<Self>> {
        let trim = |it: &'a str| it.trim_matches(' ');
        let mut parts = trim(text).split(';');
        let name = parts.next()?;
        let (main_type, subtype) = match name.split_once('/').unwrap_or((name, "")) {
            (top, "") if trim(top) == "*" => ("*", "*"),
            (_, "") => return Some(None),
            (_, sub) if sub.contains('/') => return None,
            (top, sub) => (trim(top), trim(sub)),
        };
        let mut quality = 1.0;
        let mut is_plain = true;
        let mut group = None;
        let mut version = None;
        let mut kind = None;
        for (key, value) in parts.map(|part| part.split_once('=').unwrap_or((part, ""))) {
            match (trim(key), value) {
                ("q", _) if value.bytes().all(|it| it.is_ascii_digit() || it == b'.') => {
                    quality = value.parse().ok()?;
                }
                ("q", _) => return None,
                ("stream", "watch") => {}
                ("g", _) => group = Some(value),
                ("v", _) => version = Some(value),
                ("as", _) => kind = Some(value),
                ("charset" | "", _) => {}
                // It may change the response, if not today then in a later release.
                _ => is_plain = false,
            }
        }
        Some(Some(Clause {
            main_type,
            subtype,
            quality,
            is_plain,
            target: [group, version, kind],
        }))
    }

    fn form(&self, is_list: bool) -> Option<Form> {
        let kind = if is_list {
            "PartialObjectMetadataList"
        } else {
            "PartialObjectMetadata"
        };
        match self.target {
            _ if !self.is_plain => None,
            [None, None, None] => Some(Form::Whole),
            target => (target == ["meta.k8s.io", "v1", kind].map(Some)).then_some(Form::Metadata),
        }
    }

    fn overtakes(&self, other: &Self) -> bool {
        self.quality > other.quality
            || (self.main_type != "*" && other.main_type == "*")
            || (self.subtype != "*" && other.subtype == "*")
    }
}

/// The encoding and form of a built-in kind, and whether a custom resource would be sent as JSON
/// instead of protobuf. `None` for anything that the cache does not store.
pub(crate) fn negotiate(accept: &str, is_list: bool) -> Option<(Encoding, Form, bool)> {
    if accept.is_empty() || accept == "application/json" {
        return Some((Encoding::Json, Form::Whole, false));
    }
    let mut ranked: Vec<Clause<'_>> = Vec::new();
    for text in accept.split(',') {
        let Some(clause) = Clause::parse(text)? else {
            continue;
        };
        if ranked.len() == CLAUSES_MAX {
            return None;
        }
        let ahead = ranked.iter().rposition(|it| !clause.overtakes(it));
        ranked.insert(ahead.map_or(0, |it| it + 1), clause);
    }
    let mut choices = ranked.iter().filter_map(|clause| {
        let encoding = match (clause.main_type, clause.subtype) {
            ("*", "*") | ("application", "*" | "json") => Some(Encoding::Json),
            ("application", "vnd.kubernetes.protobuf") => Some(Encoding::Protobuf),
            ("application", "yaml" | "cbor" | "cbor-seq") => None,
            _ => return None,
        };
        Some(encoding.zip(clause.form(is_list)))
    });
    let first = choices.next()??;
    let protobuf = (Encoding::Protobuf, Form::Whole);
    let fallback = choices.find(|it| *it != Some(protobuf)).flatten();
    let falls_back = first == protobuf && fallback == Some((Encoding::Json, Form::Whole));
    let (encoding, form) = first;
    Some((encoding, form, falls_back))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_choice_is_the_apiservers() {
        let json = Some((Encoding::Json, Form::Whole, false));
        let protobuf = |falls_back| Some((Encoding::Protobuf, Form::Whole, falls_back));
        for (accept, expected) in [
            ("application/json, */*;q=0.8", json),
            ("text/html, image/gif, *; q=.2, */*; q=.2", json),
            ("application/json; charset=utf-8", json),
            ("application/yaml;q=0.5,application/*", json),
            ("application/json;q=0", json),
            ("PROTOBUF;q=0.9,application/json", json),
            ("PROTOBUF,application/json;q=0.9", protobuf(true)),
            ("*/*,PROTOBUF;q=0.1", protobuf(true)),
            ("PROTOBUF;stream=watch", protobuf(false)),
            ("PROTOBUF,application/yaml,*/*", protobuf(false)),
            ("*/*,application/yaml", None),
            ("application/json,application/yaml;q=2", None),
            ("application/cbor,application/json;q=0.9", None),
            ("application/json;as=Table;v=v1;g=meta.k8s.io,*/*", None),
            (
                "PROTOBUF;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,*/*",
                Some((Encoding::Protobuf, Form::Metadata, false)),
            ),
            ("PROTOBUF;as=PartialObjectMetadata;g=meta.k8s.io;v=v1", None),
            (
                "*/*;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1beta1",
                None,
            ),
            ("application/json;pretty=1", None),
            ("PROTOBUF;drop=metadata.managedFields,*/*", None),
            ("application/json;compact", None),
            ("application/json;", json),
            ("application/json,application/yaml;unknown=1", json),
            ("application/json;q=0x1p0", None),
            ("text/html", None),
            (&["application/json"; 13].join(","), None),
        ] {
            let accept = accept.replace("PROTOBUF", Encoding::Protobuf.media_type());
            assert_eq!(negotiate(&accept, true), expected, "{accept}");
        }
    }
}
