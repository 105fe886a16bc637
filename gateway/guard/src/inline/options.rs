//! What guards read from DeleteOptions and Evictions, and the preconditions that they append.

use bytes::Bytes;
use prost::encoding;
use serde_json::{Map, Value, json};
use sluice_kube::cbor;
use sluice_objects::protobuf::{self, TypeMeta, wire};

use super::body::{self, JSON};
use super::query::Query;
use crate::rules::{Operation, text};

/// No object has this UID, so a deletion that requires it can only fail.
pub(super) const NO_UID: &str = "00000000-0000-0000-0000-000000000000";

/// The option that deletes an object which cannot be decrypted or decoded.
pub(super) const UNSAFE: &str = "ignoreStoreReadErrorWithClusterBreakingPotential";

/// The preconditions of one attempt.
#[derive(PartialEq, Eq)]
pub(super) struct Pin {
    pub(super) uid: String,
    /// Empty to delete whichever version there is.
    pub(super) version: String,
}

/// Options that cannot be read count as the defaults: a real deletion, with its dependents.
#[derive(Default)]
pub(super) struct Options {
    pub(super) is_dry_run: bool,
    /// Whether the dependents stay.
    pub(super) orphans: bool,
    /// Whether the DELETE of one object sets [`UNSAFE`].
    pub(super) is_unsafe: bool,
    /// The UID that the deletion requires, or nothing.
    pub(super) uid: String,
    /// The DeleteOptions, if they could be read.
    pub(super) fields: Option<Value>,
    body: Bytes,
    is_protobuf: bool,
    /// Whether the body is DeleteOptions without preconditions.
    takes_pin: bool,
}

impl Options {
    /// As in kube-apiserver, the query of a DELETE counts only if there is no body.
    pub(super) fn read(op: &Operation<'_>, query: &Query, media_type: &str, body: &Bytes) -> Self {
        let decode = |api_version, kind| match media_type {
            cbor::MEDIA_TYPE if body.len() <= body::SMALL_BYTES_MAX => cbor::decode(body),
            _ => body::decode_small(media_type, body, TypeMeta { api_version, kind }),
        };
        let options = if op.is_eviction() {
            decode("policy/v1", "Eviction")
                .map(|eviction| eviction.get("deleteOptions").cloned().unwrap_or_default())
        } else if body.is_empty() {
            let is_true = |it: &str| it == "1" || it.eq_ignore_ascii_case("true");
            Some(json!({
                "dryRun": query.get("dryRun").map(|value| [value]),
                "gracePeriodSeconds": query.get("gracePeriodSeconds").and_then(|text| text.parse::<i64>().ok()),
                "orphanDependents": query.get("orphanDependents").map(is_true),
                "propagationPolicy": query.get("propagationPolicy"),
                UNSAFE: query.get(UNSAFE).map(is_true),
            }))
        } else {
            // In protobuf, another kind gives the same field numbers another meaning.
            decode("v1", "DeleteOptions")
                .filter(|it| matches!(text(it, "/kind"), "" | "DeleteOptions"))
        };
        let fields = options.as_ref().map(known_fields);
        let options = options.unwrap_or_default();
        // The deprecated field wins, as in kube-apiserver.
        let by_field = options.get("orphanDependents").and_then(Value::as_bool);
        Options {
            is_dry_run: text(&options, "/dryRun/0") == "All"
                || (op.is_eviction() && query.is_dry_run()),
            orphans: by_field.unwrap_or(text(&options, "/propagationPolicy") == "Orphan"),
            is_unsafe: options.get(UNSAFE) == Some(&Value::Bool(true))
                && !op.is_eviction()
                && !op.is_collection(),
            uid: text(&options, "/preconditions/uid").to_owned(),
            fields,
            body: body.clone(),
            is_protobuf: media_type == protobuf::MEDIA_TYPE,
            takes_pin: !op.is_eviction()
                && matches!(media_type, JSON | protobuf::MEDIA_TYPE)
                && options
                    .as_object()
                    .is_some_and(|it| !it.contains_key("preconditions")),
        }
    }

    /// The body with preconditions after the client's own fields, if they can be added that way.
    pub(super) fn pinned(&self, pin: &Pin) -> Option<Bytes> {
        if !self.takes_pin {
            return None;
        }
        let fields = [(1, "uid", &pin.uid), (2, "resourceVersion", &pin.version)];
        let fields = fields.into_iter().filter(|(_, _, value)| !value.is_empty());
        if self.is_protobuf {
            // The envelope's `raw` and the options' `preconditions` both have the number 2. Of two
            // fields with one number, the last counts.
            let mut envelope = self.body.to_vec();
            let mut preconditions = Vec::new();
            let (_, options) = wire::open(&self.body).ok()?;
            let mut options = options.to_vec();
            for (number, _, value) in fields {
                encoding::string::encode(number, value, &mut preconditions);
            }
            encoding::bytes::encode(2, &preconditions, &mut options);
            encoding::bytes::encode(2, &options, &mut envelope);
            return Some(envelope.into());
        }
        let open = self.body.trim_ascii_end().strip_suffix(b"}")?;
        let comma = if open.trim_ascii_end().ends_with(b"{") {
            ""
        } else {
            ","
        };
        let preconditions: Value = fields.map(|(_, key, it)| (key, it.as_str())).collect();
        let rest = format!(r#"{comma}"preconditions":{preconditions}}}"#);
        Some([open, rest.as_bytes()].concat().into())
    }
}

/// The fields of DeleteOptions. The result outlives the check, so it keeps no tree of a client's choice.
fn known_fields(options: &Value) -> Value {
    let scalar = |pointer: &str| {
        let value = options.pointer(pointer)?;
        (value.is_string() || value.is_number() || value.is_boolean()).then(|| value.clone())
    };
    let preconditions: Map<_, _> = ["uid", "resourceVersion"]
        .into_iter()
        .filter_map(|key| Some((key.to_owned(), scalar(&format!("/preconditions/{key}"))?)))
        .collect();
    json!({
        "dryRun": scalar("/dryRun/0").map(|value| [value]),
        "gracePeriodSeconds": scalar("/gracePeriodSeconds"),
        "orphanDependents": scalar("/orphanDependents"),
        "preconditions": (!preconditions.is_empty()).then_some(preconditions),
        "propagationPolicy": scalar("/propagationPolicy"),
        UNSAFE: scalar(&format!("/{UNSAFE}")),
    })
}

#[cfg(test)]
mod tests {
    use sluice_core::identity::UserInfo;

    use super::*;
    use crate::rules::{Action, Resource};

    fn read(subresource: &str, query: &str, media_type: &str, body: &[u8]) -> Options {
        let op = Operation {
            action: Action::Delete,
            resource: Resource::core("pods"),
            subresource,
            namespace: "shop",
            name: "db",
            user: &UserInfo::default(),
            is_dry_run: false,
        };
        let query = Query::parse(query).unwrap();
        Options::read(&op, &query, media_type, &body.to_vec().into())
    }

    fn pin() -> Pin {
        let uid = "u".to_owned();
        let version = "7".to_owned();
        Pin { uid, version }
    }

    #[test]
    fn a_body_replaces_the_options_in_the_query() {
        let query = "dryRun=All&orphanDependents=True";
        let options = read("", query, JSON, b"");
        assert!(options.orphans && options.is_dry_run);
        let options = read("", query, JSON, br#"{"propagationPolicy": "Orphan"}"#);
        assert!(options.orphans && !options.is_dry_run && options.uid.is_empty());
    }

    #[test]
    fn a_deletion_is_unsafe_only_if_an_apiserver_reads_it_so() {
        let query = format!("{UNSAFE}=true");
        assert!(read("", &query, JSON, b"").is_unsafe);
        assert!(read("", "", protobuf::MEDIA_TYPE, b"k8s\0\x12\x02\x30\x01").is_unsafe);
        assert!(!read("", "", protobuf::MEDIA_TYPE, b"k8s\0\x12\x04\x30\x01\x30\0").is_unsafe);
        assert!(!read("", &query, JSON, b"{}").is_unsafe);
        assert!(!read("", &format!("{UNSAFE}=false&{query}"), JSON, b"").is_unsafe);
        let eviction = json!({"deleteOptions": {UNSAFE: true}}).to_string();
        assert!(!read("eviction", "", JSON, eviction.as_bytes()).is_unsafe);
    }

    #[test]
    fn a_grace_period_of_zero_is_read_from_protobuf() {
        let options = read("", "", protobuf::MEDIA_TYPE, b"k8s\0\x12\x02\x08\0");
        assert_eq!(options.fields.unwrap()["gracePeriodSeconds"], 0);
    }

    #[test]
    fn options_in_cbor_are_read_unless_they_are_ambiguous() {
        let body = b"\xd9\xd9\xf7\xa2\x51propagationPolicy\x46Orphan\x72gracePeriodSeconds\x05";
        let options = read("", "", cbor::MEDIA_TYPE, body);
        assert!(options.orphans && options.pinned(&pin()).is_none());
        assert_eq!(options.fields.unwrap()["gracePeriodSeconds"], 5);
        let eviction = b"\xa1\x4ddeleteOptions\xa1\x46dryRun\x81\x43All";
        assert!(read("eviction", "", cbor::MEDIA_TYPE, eviction).is_dry_run);
        // A duplicate key, a tag that encodes its string, and a truncated body.
        for body in [
            &b"\xa2\x46dryRun\x80\x66dryRun\x81\x43All"[..],
            b"\xa1\x46dryRun\x81\xd6\x43All",
            b"\xa2\x46dryRun\x81\x43All",
        ] {
            assert_eq!(read("", "", cbor::MEDIA_TYPE, body).fields, None);
        }
    }

    #[test]
    fn a_pin_follows_the_clients_own_bytes() {
        let added = r#""preconditions":{"resourceVersion":"7","uid":"u"}}"#;
        for (body, kept) in [("{ }\n", "{ "), (r#"{"new": 1e3}"#, r#"{"new": 1e3,"#)] {
            let pinned = read("", "", JSON, body.as_bytes()).pinned(&pin());
            assert_eq!(pinned.unwrap(), format!("{kept}{added}"));
        }
        // A grace period of 5.
        let body = b"k8s\0\x12\x02\x08\x05";
        let pinned = read("", "", protobuf::MEDIA_TYPE, body)
            .pinned(&pin())
            .unwrap();
        assert!(pinned.starts_with(body));
        let api_version = "v1";
        let kind = "DeleteOptions";
        let options = protobuf::decode(&pinned, TypeMeta { api_version, kind }).unwrap();
        assert_eq!(options["gracePeriodSeconds"], 5);
        assert_eq!(
            options["preconditions"],
            json!({"uid": "u", "resourceVersion": "7"})
        );

        let own = br#"{"preconditions": null}"#;
        assert_eq!(read("", "", JSON, own).pinned(&pin()), None);
        let eviction = br#"{"deleteOptions": {}}"#;
        assert_eq!(read("eviction", "", JSON, eviction).pinned(&pin()), None);
    }

    #[test]
    fn ambiguous_options_count_as_a_real_deletion() {
        let large = format!(r#"{}{{"dryRun": ["All"]}}"#, " ".repeat(20_000));
        for (media_type, body) in [
            (JSON, large.as_str()),
            (JSON, r#"{"dryRun": [], "dryRun": ["All"]}"#),
            (protobuf::MEDIA_TYPE, "k8s\0\n\t\n\x02v1\x12\x03Pod\x12\0"),
            ("application/yaml", "dryRun: [All]\n<<: {dryRun: []}"),
        ] {
            let options = read("", "dryRun=All", media_type, body.as_bytes());
            assert!(!options.is_dry_run && options.pinned(&pin()).is_none());
            assert_eq!(options.body, body);
            assert_eq!(options.fields, None);
        }
    }
}
