//! Reads request bodies in JSON, YAML and protobuf.

use serde_json::{Map, Value};
use sluice_core::json::Written;
use sluice_objects::protobuf::{self, TypeMeta};

pub(super) const JSON: &str = "application/json";
pub(super) const APPLY: &str = "application/apply-patch+yaml";

/// Decoding can take 400 times the size of a body. Up to this size that is harmless, so anybody's
/// body is decoded. A larger update must be authorized first, and larger DeleteOptions are not read.
pub(super) const SMALL_BYTES_MAX: usize = 16 << 10;

/// Why a request cannot be read. It quotes nothing of the body.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unreadable {
    #[error("the body is not JSON, YAML or protobuf")]
    MediaType,
    #[error("the body is not valid JSON at {line}:{column}")]
    Json { line: usize, column: usize },
    #[error("the body is not valid YAML")]
    Yaml,
    #[error("{0}")]
    Protobuf(protobuf::Fault),
    #[error("{0} is not an object")]
    NotAnObject(&'static str),
    #[error("the body is not a valid {0}")]
    Kind(&'static str),
    #[error("the {0} body is larger than {limit} KiB", limit = SMALL_BYTES_MAX >> 10)]
    TooLarge(&'static str),
    #[error("gracePeriodSeconds is not a number")]
    GracePeriod,
    #[error("the result of its dry run is not JSON")]
    DryRunResult,
}

pub(super) fn decode(
    media_type: &str,
    bytes: &[u8],
    expected: TypeMeta<'_>,
) -> Result<Written, Unreadable> {
    let json = || serde_json::from_slice::<Written>(bytes);
    match media_type {
        protobuf::MEDIA_TYPE => {
            let object = protobuf::decode(bytes, expected).map_err(Unreadable::Protobuf)?;
            Ok(Written {
                value: object.into(),
                duplicates: Vec::new(),
            })
        }
        "application/yaml" | APPLY => json().or_else(|_| yaml(bytes)),
        other if other == JSON || other.ends_with("+json") => json().map_err(|it| {
            let (line, column) = (it.line(), it.column());
            Unreadable::Json { line, column }
        }),
        _ => Err(Unreadable::MediaType),
    }
}

fn yaml(bytes: &[u8]) -> Result<Written, Unreadable> {
    // Kubernetes reads YAML 1.1, where a file mode such as 0644 is octal.
    let options = serde_saphyr::options! { legacy_octal_numbers: true };
    let text = std::str::from_utf8(bytes).ok();
    text.and_then(|it| serde_saphyr::from_str_with_options(it, options).ok())
        .ok_or(Unreadable::Yaml)
}

/// The object under `key`, which is created if it is absent or null.
pub(super) fn child<'a>(
    parent: &'a mut Map<String, Value>,
    key: &'static str,
) -> Result<&'a mut Map<String, Value>, Unreadable> {
    let value = parent.entry(key).or_insert(Value::Null);
    if value.is_null() {
        *value = Map::new().into();
    }
    value.as_object_mut().ok_or(Unreadable::NotAnObject(key))
}

pub(super) fn object(value: Value) -> Result<Map<String, Value>, Unreadable> {
    match value {
        Value::Object(object) => Ok(object),
        _ => Err(Unreadable::NotAnObject("the body")),
    }
}
