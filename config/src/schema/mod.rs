//! JSON Schemas of the configuration kinds, for editors.
//!
//! They are derived from the types, and take each key's description from `REFERENCE.md`. They
//! check keys, types and units; rules that span several fields are left to validation.

mod scalars;

use std::collections::HashMap;

use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use crate::decode::API_VERSION;
use crate::ignored::OBJECT_META;

/// The draft that editors support best.
const DRAFT: &str = "http://json-schema.org/draft-07/schema#";

const REFERENCE: &str = include_str!("../../REFERENCE.md");

type Derive = fn() -> Value;

const KINDS: &[(&str, Derive)] = &[
    ("GatewayConfig", derived::<crate::GatewayConfig>),
    ("UpstreamCluster", derived::<crate::UpstreamCluster>),
    ("RateRules", derived::<crate::RateRules>),
    ("CachePolicy", derived::<crate::CachePolicy>),
    ("Guards", derived::<crate::Guards>),
    ("OverloadPolicy", derived::<crate::OverloadPolicy>),
    ("RecycleBin", derived::<crate::RecycleBin>),
];

/// The names of all configuration kinds.
pub fn schema_kinds() -> impl Iterator<Item = &'static str> {
    KINDS.iter().map(|(kind, _)| *kind)
}

/// The JSON Schema of one kind, whose name may be in any case.
#[must_use]
pub fn schema(kind: &str) -> Option<Value> {
    let (kind, derive) = KINDS.iter().find(|it| it.0.eq_ignore_ascii_case(kind))?;
    let mut schema = of_kind(kind, *derive);
    set(&mut schema, "$schema", json!(DRAFT));
    Some(schema)
}

/// A JSON Schema that selects by a document's `kind`, for files that mix kinds.
#[must_use]
pub fn schema_of_any_kind() -> Value {
    let cases = KINDS.iter().map(|(kind, derive)| {
        json!({
            "if": { "properties": { "kind": { "const": kind } }, "required": ["kind"] },
            "then": of_kind(kind, *derive),
        })
    });
    json!({
        "$schema": DRAFT,
        "title": "Sluice configuration",
        "type": "object",
        "required": ["apiVersion", "kind"],
        "properties": {
            "apiVersion": { "const": API_VERSION },
            "kind": { "enum": schema_kinds().collect::<Vec<_>>() },
        },
        "allOf": cases.collect::<Vec<_>>(),
    })
}

/// Without references, so that each key has a node of its own for its description.
fn derived<T: JsonSchema>() -> Value {
    let settings = SchemaSettings::draft07().with(|settings| {
        settings.inline_subschemas = true;
        settings.meta_schema = None;
    });
    let generator = settings.into_generator();
    generator.into_root_schema_for::<T>().to_value()
}

fn of_kind(kind: &str, derive: Derive) -> Value {
    let mut schema = derive();
    describe(&mut schema, "", &descriptions(kind));
    set(
        &mut schema,
        "description",
        json!(format!("A Sluice {kind}")),
    );
    if let Some(keys) = properties(&mut schema) {
        keys.insert("apiVersion".to_owned(), json!({ "const": API_VERSION }));
        keys.insert("kind".to_owned(), json!({ "const": kind }));
        // The loader skips what Kubernetes tools add to an object.
        keys.insert("status".to_owned(), json!({}));
        if let Some(metadata) = properties(keys.entry("metadata").or_insert(json!({}))) {
            metadata.extend(OBJECT_META.iter().map(|key| ((*key).to_owned(), json!({}))));
        }
    }
    schema
}

/// The text of each key in the kind's section of the reference.
fn descriptions(kind: &str) -> HashMap<String, String> {
    let heading = format!("## {kind}");
    let section = REFERENCE
        .lines()
        .skip_while(|line| *line != heading)
        .skip(1);
    section
        .take_while(|line| !line.starts_with("## "))
        .filter_map(|line| {
            let row = line.strip_prefix("| `")?.strip_suffix(" |")?;
            let cells: Vec<&str> = row.split(" | ").collect();
            let [key, _, default, _, meaning] = cells.as_slice() else {
                return None;
            };
            let text = match *default {
                "required" | "none" => (*meaning).to_owned(),
                default => format!("{meaning} (default: {default})"),
            };
            Some((key.trim_end_matches('`').replace("[]", ""), text))
        })
        .collect()
}

fn describe(schema: &mut Value, path: &str, texts: &HashMap<String, String>) {
    if let Some(items) = schema.get_mut("items") {
        describe(items, path, texts);
    }
    for (name, child) in properties(schema).into_iter().flatten() {
        let path = format!("{path}{name}");
        if let Some(text) = texts.get(&path) {
            set(child, "description", json!(text));
        }
        if crate::nulls::when_absent(&path).is_some()
            && let Some(Value::Array(types)) = child.get_mut("type")
        {
            types.retain(|name| name != "null");
        }
        describe(child, &format!("{path}."), texts);
    }
}

fn properties(schema: &mut Value) -> Option<&mut Map<String, Value>> {
    schema.get_mut("properties")?.as_object_mut()
}

fn set(schema: &mut Value, keyword: &str, value: Value) {
    if let Some(schema) = schema.as_object_mut() {
        schema.insert(keyword.to_owned(), value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decode::FileType;

    #[test]
    fn every_kind_that_loads_has_a_schema() {
        for kind in [FileType::Process, FileType::Rules]
            .into_iter()
            .flat_map(FileType::kinds)
        {
            assert!(schema(kind).is_some(), "add {kind} to KINDS");
        }
    }

    #[test]
    fn keys_are_described_as_in_the_reference() {
        let schema = schema("gatewayconfig").unwrap();
        let key = "/properties/listen/properties/http2/properties/maxStreams/description";
        let expected = json!("concurrent streams per connection (default: `250`)");
        assert_eq!(schema.pointer(key), Some(&expected));
    }

    #[test]
    fn a_rate_has_the_keys_that_users_write() {
        let schema = schema("RateRules").unwrap();
        let rate = "/properties/spec/properties/rules/items/properties/rate/properties";
        let rate = schema.pointer(rate).unwrap();
        assert!(rate.get("perSecond").is_some() && rate.get("period").is_none());
    }
}
