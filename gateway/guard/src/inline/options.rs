//! DeleteOptions and Evictions as small typed values. What is sent on is encoded from these, so the
//! apiserver acts on exactly what the guards have read.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sluice_objects::protobuf::TypeMeta;

use super::body::{self, SMALL_BYTES_MAX, Unreadable};
use super::query::Query;
use crate::rules::Operation;

/// No object has this UID, so a deletion that requires it can only fail.
pub(super) const NO_UID: &str = "00000000-0000-0000-0000-000000000000";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct DeleteOptions {
    #[serde(skip_serializing_if = "Option::is_none")]
    grace_period_seconds: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    preconditions: Option<Preconditions>,
    #[serde(skip_serializing_if = "Option::is_none")]
    orphan_dependents: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    propagation_policy: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dry_run: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ignore_store_read_error_with_cluster_breaking_potential: Option<bool>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Preconditions {
    #[serde(skip_serializing_if = "Option::is_none")]
    uid: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    resource_version: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Eviction {
    api_version: Option<String>,
    kind: Option<String>,
    metadata: Option<EvictionMeta>,
    delete_options: Option<DeleteOptions>,
}

/// Admission webhooks read the labels and annotations of an Eviction.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct EvictionMeta {
    name: Option<String>,
    namespace: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<BTreeMap<String, String>>,
}

/// A request's DeleteOptions, and the Eviction around them if it is one.
#[derive(Clone, Debug)]
pub(super) struct Options {
    delete: DeleteOptions,
    eviction: Option<Eviction>,
}

impl Options {
    /// As in kube-apiserver, the query counts only if there is no body. A large body is not decoded.
    pub(super) fn read(
        op: &Operation<'_>,
        query: &Query,
        media_type: &str,
        body: &[u8],
    ) -> Result<Self, Unreadable> {
        if op.is_eviction() {
            let mut eviction: Eviction = decode(media_type, body, "policy/v1", "Eviction")?;
            return Ok(Options {
                delete: eviction.delete_options.take().unwrap_or_default(),
                eviction: Some(eviction),
            });
        }
        let delete = match body.is_empty() {
            true => from_query(op, query)?,
            false => decode(media_type, body, "v1", "DeleteOptions")?,
        };
        Ok(Options {
            delete,
            eviction: None,
        })
    }

    /// Options that cannot delete anything, even on a server that ignores dry runs.
    pub(super) fn harmless(op: &Operation<'_>) -> Self {
        let eviction = || Eviction {
            api_version: Some("policy/v1".to_owned()),
            kind: Some("Eviction".to_owned()),
            metadata: Some(EvictionMeta {
                name: Some(op.name.to_owned()),
                ..EvictionMeta::default()
            }),
            delete_options: None,
        };
        let mut options = Options {
            delete: DeleteOptions {
                dry_run: Some(vec!["All".to_owned()]),
                ..DeleteOptions::default()
            },
            eviction: op.is_eviction().then(eviction),
        };
        options.require_uid(NO_UID);
        // Without a version, the apiserver retries a conflicting eviction for ten seconds.
        options.require_version("1");
        options
    }

    pub(super) fn is_dry_run(&self, query: &Query) -> bool {
        let first = self.delete.dry_run.as_ref().and_then(|it| it.first());
        first.is_some_and(|it| it == "All") || (self.eviction.is_some() && query.is_dry_run())
    }

    /// Whether the dependents stay. The deprecated field wins, as in kube-apiserver.
    pub(super) fn orphans(&self) -> bool {
        let by_policy = self.delete.propagation_policy.as_deref() == Some("Orphan");
        self.delete.orphan_dependents.unwrap_or(by_policy)
    }

    /// The UID that the deletion requires.
    pub(super) fn uid(&self) -> Option<&str> {
        self.delete.preconditions.as_ref()?.uid.as_deref()
    }

    /// Adds a precondition, unless the client has its own.
    pub(super) fn require_uid(&mut self, uid: &str) {
        if !uid.is_empty() {
            let preconditions = self.delete.preconditions.get_or_insert_default();
            preconditions.uid.get_or_insert_with(|| uid.to_owned());
        }
    }

    /// Adds a precondition, unless the client has its own.
    pub(super) fn require_version(&mut self, version: &str) {
        if !version.is_empty() {
            let preconditions = self.delete.preconditions.get_or_insert_default();
            (preconditions.resource_version).get_or_insert_with(|| version.to_owned());
        }
    }

    pub(super) fn into_json(self) -> Bytes {
        let json = match self.eviction {
            Some(eviction) => serde_json::to_vec(&Eviction {
                delete_options: Some(self.delete),
                ..eviction
            }),
            None => serde_json::to_vec(&self.delete),
        };
        json.expect("all keys are strings").into()
    }
}

fn decode<T: DeserializeOwned>(
    media_type: &str,
    bytes: &[u8],
    api_version: &'static str,
    kind: &'static str,
) -> Result<T, Unreadable> {
    if bytes.len() > SMALL_BYTES_MAX {
        return Err(Unreadable::TooLarge(kind));
    }
    let value = body::decode(media_type, bytes, TypeMeta { api_version, kind })?.value;
    // The apiserver rejects another kind, which must not become a valid deletion here.
    let written = value.get("kind").and_then(Value::as_str);
    if !value.is_object() || written.is_some_and(|it| !it.is_empty() && it != kind) {
        return Err(Unreadable::Kind(kind));
    }
    serde_json::from_value(value).map_err(|_| Unreadable::Kind(kind))
}

fn from_query(op: &Operation<'_>, query: &Query) -> Result<DeleteOptions, Unreadable> {
    let text = |key| query.get(key).map(str::to_owned);
    let is_true = |it: &str| it != "0" && !it.eq_ignore_ascii_case("false");
    let flag = |key| query.get(key).map(is_true);
    let grace = query.get("gracePeriodSeconds").map(str::parse).transpose();
    Ok(DeleteOptions {
        grace_period_seconds: grace.map_err(|_| Unreadable::GracePeriod)?,
        // For a collection, `resourceVersion` belongs to the list.
        preconditions: (!op.is_collection()).then(|| Preconditions {
            uid: text("uid"),
            resource_version: text("resourceVersion"),
        }),
        orphan_dependents: flag("orphanDependents"),
        propagation_policy: text("propagationPolicy"),
        dry_run: text("dryRun").map(|it| vec![it]),
        ignore_store_read_error_with_cluster_breaking_potential: flag(
            "ignoreStoreReadErrorWithClusterBreakingPotential",
        ),
    })
}

#[cfg(test)]
mod tests {
    use crate::rules::{Action, Resource};
    use serde_json::json;
    use sluice_core::identity::UserInfo;

    use super::*;

    fn read(subresource: &str, query: &str, body: &str) -> Result<Value, Unreadable> {
        let op = Operation {
            action: Action::Delete,
            resource: Resource {
                group: "",
                version: "v1",
                plural: "pods",
            },
            subresource,
            namespace: "shop",
            name: "db",
            user: &UserInfo::default(),
            is_dry_run: false,
        };
        let query = Query::parse(query).unwrap();
        let options = Options::read(&op, &query, body::JSON, body.as_bytes())?;
        Ok(serde_json::from_slice(&options.into_json()).unwrap())
    }

    #[test]
    fn a_body_replaces_the_options_in_the_query() {
        let query = "dryRun=All&gracePeriodSeconds=0&uid=u";
        assert_eq!(
            read("", query, "").unwrap(),
            json!({"dryRun": ["All"], "gracePeriodSeconds": 0, "preconditions": {"uid": "u"}})
        );
        let body = r#"{"propagationPolicy": "Orphan", "dryRun": null, "other": [{}]}"#;
        assert_eq!(
            read("", query, body).unwrap(),
            json!({"propagationPolicy": "Orphan"})
        );
    }

    #[test]
    fn an_eviction_keeps_its_options_and_annotations() {
        let body = json!({
            "metadata": {"name": "db", "annotations": {"a": "b"}},
            "deleteOptions": {"gracePeriodSeconds": 5},
        });
        let sent = read("eviction", "", &body.to_string()).unwrap();
        for field in ["/metadata/name", "/metadata/annotations", "/deleteOptions"] {
            assert_eq!(sent.pointer(field), body.pointer(field));
        }
    }

    #[test]
    fn large_bodies_and_other_kinds_are_not_read() {
        let large = format!("{}{{}}", " ".repeat(SMALL_BYTES_MAX));
        for subresource in ["", "eviction"] {
            let error = |body| read(subresource, "", body).unwrap_err();
            assert!(matches!(error(&large), Unreadable::TooLarge(_)));
            assert!(matches!(error(r#"{"kind": "Pod"}"#), Unreadable::Kind(_)));
            assert!(matches!(error("[]"), Unreadable::Kind(_)));
        }
    }
}
