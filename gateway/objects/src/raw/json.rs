//! Lists, events and items in JSON.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::{Field, Item, List, Malformed};

/// Reads JSON into a struct, which must not contain a `Value`: trees need a budget, and are read
/// with [`sluice_core::json`].
///
/// # Errors
/// The JSON is invalid or has another shape.
pub fn typed<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Malformed> {
    Ok(serde_json::from_slice(bytes)?)
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ListMeta {
    resource_version: String,
    #[serde(rename = "continue")]
    continue_token: String,
    remaining_item_count: Option<u64>,
}

pub(super) fn list(body: &Bytes) -> Result<List, Malformed> {
    #[derive(Deserialize)]
    struct Page<'a> {
        #[serde(default)]
        kind: String,
        metadata: ListMeta,
        #[serde(borrow)]
        items: Option<Vec<&'a RawValue>>,
    }
    let page: Page<'_> = typed(body)?;
    let items = page.items.iter().flatten();
    Ok(List {
        kind: page.kind,
        is_custom: body.starts_with(br#"{"apiVersion":"#),
        resource_version: page.metadata.resource_version,
        continue_token: page.metadata.continue_token,
        remaining: page.metadata.remaining_item_count.unwrap_or(0),
        items: items
            .map(|it| body.slice_ref(it.get().as_bytes()))
            .collect(),
    })
}

/// The event's type and object.
pub(super) fn event(line: &[u8]) -> Result<(&str, &[u8]), Malformed> {
    #[derive(Deserialize)]
    struct Line<'a> {
        r#type: &'a str,
        #[serde(borrow)]
        object: &'a RawValue,
    }
    let line: Line<'_> = typed(line)?;
    Ok((line.r#type, line.object.get().as_bytes()))
}

pub(super) fn resource_version(object: &[u8]) -> Result<String, Malformed> {
    #[derive(Deserialize)]
    struct Bookmark {
        metadata: ListMeta,
    }
    Ok(typed::<Bookmark>(object)?.metadata.resource_version)
}

#[derive(Deserialize)]
struct Object<'a> {
    #[serde(borrow)]
    metadata: Metadata<'a>,
    #[serde(borrow)]
    spec: Option<&'a RawValue>,
    #[serde(borrow)]
    status: Option<&'a RawValue>,
    #[serde(borrow)]
    r#type: Option<&'a RawValue>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata<'a> {
    #[serde(borrow)]
    name: Cow<'a, str>,
    #[serde(borrow, default)]
    namespace: Cow<'a, str>,
    resource_version: &'a str,
    labels: Option<BTreeMap<Cow<'a, str>, Cow<'a, str>>>,
}

pub(super) fn item<'a>(bytes: &'a [u8], fields: &[Field]) -> Result<Item<'a>, Malformed> {
    // serde would also fill a struct from an array.
    if !bytes.starts_with(b"{") {
        return Err(Malformed::Json { column: 1 });
    }
    let object: Object<'a> = typed(bytes)?;
    let fields = field_values(fields, &object)?;
    let meta = object.metadata;
    Ok(Item {
        namespace: meta.namespace,
        name: meta.name,
        resource_version: meta.resource_version,
        // A borrowed string is a slice of the input.
        resource_version_at: meta.resource_version.as_ptr().addr() - bytes.as_ptr().addr(),
        labels: meta.labels.unwrap_or_default(),
        fields,
    })
}

fn field_values<'a>(fields: &[Field], object: &Object<'a>) -> Result<Vec<String>, Malformed> {
    let members = |prefix: &str, raw: Option<&'a RawValue>| match raw {
        Some(raw) if fields.iter().any(|it| it.name.starts_with(prefix)) => {
            typed::<BTreeMap<&str, &RawValue>>(raw.get().as_bytes())
        }
        _ => Ok(BTreeMap::new()),
    };
    let spec = members("spec.", object.spec)?;
    let status = members("status.", object.status)?;
    let value = |field: &Field| {
        let raw = match field.name.split_once('.') {
            Some(("spec", name)) => spec.get(name).copied(),
            Some((_, name)) => status.get(name).copied(),
            None => object.r#type,
        };
        match raw {
            None => Ok(field.zero()),
            Some(raw) if field.is_boolean => Ok(raw.get().to_owned()),
            Some(raw) => typed(raw.get().as_bytes()),
        }
    };
    fields.iter().map(value).collect()
}
