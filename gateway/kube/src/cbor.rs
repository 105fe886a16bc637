//! Reads small request bodies in CBOR, such as DeleteOptions. The caller limits their size, and the
//! decoder their depth.

use cbor4ii::core::{Value as Cbor, dec::Decode as _, utils::SliceReader};
use serde_json::{Map, Value};

/// The `Content-Type` of such a body.
pub const MEDIA_TYPE: &str = "application/cbor";

/// The body as JSON. `None` for what an apiserver may read differently, such as duplicate keys.
#[must_use]
pub fn decode(body: &[u8]) -> Option<Value> {
    // The tag for self-described CBOR is optional.
    let mut reader = SliceReader::new(body.strip_prefix(b"\xd9\xd9\xf7").unwrap_or(body));
    to_json(Cbor::decode(&mut reader).ok()?)
}

fn to_json(value: Cbor) -> Option<Value> {
    Some(match value {
        Cbor::Null => Value::Null,
        Cbor::Bool(flag) => flag.into(),
        Cbor::Integer(number) => i64::try_from(number).ok()?.into(),
        // Kubernetes writes strings as bytes, and also reads them as text.
        Cbor::Bytes(bytes) => String::from_utf8(bytes).ok()?.into(),
        Cbor::Text(text) => text.into(),
        Cbor::Array(items) => items.into_iter().map(to_json).collect::<Option<_>>()?,
        Cbor::Map(fields) => {
            let mut object = Map::new();
            for (key, value) in fields {
                let key = to_json(key)?.as_str()?.to_owned();
                if object.insert(key, to_json(value)?).is_some() {
                    return None;
                }
            }
            object.into()
        }
        _ => return None,
    })
}
