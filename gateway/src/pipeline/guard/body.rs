//! Reads request bodies in JSON, YAML and protobuf.

use serde_json::{Map, Value};
use sluice_core::json::Written;
use sluice_objects::protobuf::{self, TypeMeta};

pub(super) const JSON: &str = "application/json";
pub(super) const APPLY: &str = "application/apply-patch+yaml";

/// Decodes a body. The error says why it cannot be read, and quotes none of it.
pub(super) fn decode(
    media_type: &str,
    bytes: &[u8],
    expected: TypeMeta<'_>,
) -> Result<Written, String> {
    let json = || serde_json::from_slice::<Written>(bytes);
    match media_type {
        protobuf::MEDIA_TYPE => {
            let object = protobuf::decode(bytes, expected).map_err(|it| it.to_string())?;
            Ok(Written {
                value: object.into(),
                duplicates: Vec::new(),
            })
        }
        "application/yaml" | APPLY => json().or_else(|_| yaml(bytes)),
        other if other == JSON || other.ends_with("+json") => json().map_err(|it| {
            let (line, column) = (it.line(), it.column());
            format!("the body is not valid JSON at {line}:{column}")
        }),
        _ => Err("the body is not JSON, YAML or protobuf".to_owned()),
    }
}

fn yaml(bytes: &[u8]) -> Result<Written, String> {
    // Kubernetes reads YAML 1.1, where a file mode such as 0644 is octal.
    let options = serde_saphyr::options! { legacy_octal_numbers: true };
    let text = std::str::from_utf8(bytes).ok();
    text.and_then(|it| serde_saphyr::from_str_with_options(it, options).ok())
        .ok_or_else(|| "the body is not valid YAML".to_owned())
}

/// The object under `key`, which is created if it is absent or null.
pub(super) fn child<'a>(
    parent: &'a mut Map<String, Value>,
    key: &str,
) -> Result<&'a mut Map<String, Value>, String> {
    let value = parent.entry(key).or_insert(Value::Null);
    if value.is_null() {
        *value = Map::new().into();
    }
    value
        .as_object_mut()
        .ok_or_else(|| format!("{key} in the body is not an object"))
}

pub(super) fn object(value: Value) -> Result<Map<String, Value>, String> {
    match value {
        Value::Object(object) => Ok(object),
        _ => Err("the body is not an object".to_owned()),
    }
}
