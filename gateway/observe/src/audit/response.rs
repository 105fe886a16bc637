//! What an audit event takes from a response body: the name of a created object, and the reason and
//! message of an error.
//!
//! The name comes from the response because only that has a generated name. Only the beginning of a
//! body is kept, so both readers use what they found before the text broke off.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use prost::encoding::{WireType, decode_key, decode_varint};
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};
use sluice_core::request::{RequestInfo, Verb};
use sluice_core::status::Refusal;

/// The keys of a custom resource are sorted, so its annotations and managed fields precede its name.
const PREFIX_MAX: usize = 64 * 1024;

/// A validation error can quote a whole object.
const MESSAGE_MAX: usize = 2048;

/// The longest object name.
const NAME_MAX: usize = 253;

/// The parts of a response that its audit event records. Each may be empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResponseSummary {
    pub(super) name: String,
    pub(super) reason: String,
    pub(super) message: String,
}

impl ResponseSummary {
    /// The summary of an error of the gateway's own.
    #[must_use]
    pub fn of_refusal(refusal: &Refusal) -> Self {
        ResponseSummary {
            name: String::new(),
            reason: refusal.reason.to_owned(),
            message: refusal.message.clone(),
        }
    }
}

/// The beginning of a response body, shared between the body and its audit event.
#[derive(Clone, Default)]
pub struct ResponsePrefix(Arc<Mutex<Vec<u8>>>);

impl ResponsePrefix {
    /// Adds the next part of the body, up to the limit.
    pub fn push(&self, data: &[u8]) {
        let mut bytes = self.0.lock();
        let free = PREFIX_MAX.saturating_sub(bytes.len());
        bytes.extend_from_slice(data.get(..free).unwrap_or(data));
    }

    /// Reads a JSON or protobuf body. `None` if it has nothing to record.
    #[must_use]
    pub fn summary(&self, info: &RequestInfo, code: u16) -> Option<ResponseSummary> {
        let bytes = std::mem::take(&mut *self.0.lock());
        let is_status = code >= 400;
        let mut found = ResponseSummary::default();
        match bytes.strip_prefix(b"k8s\0") {
            Some(envelope) => read_protobuf(field(envelope, 2)?, is_status, &mut found),
            None => {
                let level = if is_status {
                    Level::Status
                } else {
                    Level::Object
                };
                let mut json = serde_json::Deserializer::from_slice(&bytes);
                // An error only ends the search.
                let _ = Scan(level, &mut found).deserialize(&mut json);
            }
        }
        if info.verb() != Verb::Create {
            found.name.clear();
        }
        // An error message can quote the request body.
        if matches!(info.resource(), "secrets" | "tokenreviews") {
            found.message.clear();
        }
        for (text, max) in [
            (&mut found.name, NAME_MAX),
            (&mut found.reason, NAME_MAX),
            (&mut found.message, MESSAGE_MAX),
        ] {
            text.truncate(text.floor_char_boundary(max));
            text.shrink_to_fit();
        }
        (found != ResponseSummary::default()).then_some(found)
    }
}

fn read_protobuf(message: &[u8], is_status: bool, found: &mut ResponseSummary) {
    let text =
        |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
    // `Status.details` and every object's `metadata` have the name as their first field.
    let named = field(message, if is_status { 5 } else { 1 });
    found.name = text(named.and_then(|it| field(it, 1)));
    if is_status {
        found.message = text(field(message, 3));
        found.reason = text(field(message, 4));
    }
}

/// As much of a length-delimited field as is there.
fn field(mut message: &[u8], number: u32) -> Option<&[u8]> {
    loop {
        let (tag, wire_type) = decode_key(&mut message).ok()?;
        let value = decode_varint(&mut message).ok()?;
        match wire_type {
            WireType::Varint => {}
            WireType::LengthDelimited => {
                let length = usize::try_from(value).ok()?.min(message.len());
                let (content, rest) = message.split_at(length);
                if tag == number {
                    return Some(content);
                }
                message = rest;
            }
            _ => return None,
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Level {
    Object,
    Status,
    Metadata,
    Details,
}

struct Scan<'a>(Level, &'a mut ResponseSummary);

impl<'de> DeserializeSeed<'de> for Scan<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        from.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Scan<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let Scan(level, found) = self;
        while let Some(key) = map.next_key::<&str>()? {
            match (level, key) {
                (Level::Object, "metadata") => {
                    return map.next_value_seed(Scan(Level::Metadata, found));
                }
                (Level::Status, "details") => {
                    map.next_value_seed(Scan(Level::Details, &mut *found))?
                }
                (Level::Details, "name") => found.name = map.next_value()?,
                (Level::Status, "reason") => found.reason = map.next_value()?,
                (Level::Status, "message") => found.message = map.next_value()?,
                // Stopping here skips the rest of a large object.
                (Level::Metadata, "name") => {
                    found.name = map.next_value()?;
                    break;
                }
                _ => {
                    map.next_value::<IgnoredAny>()?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(body: &[u8], resource: &str, code: u16) -> [String; 3] {
        let uri = format!("/api/v1/namespaces/a/{resource}").parse().unwrap();
        let info = RequestInfo::parse(&http::Method::POST, &uri, &http::HeaderMap::new()).unwrap();
        let prefix = ResponsePrefix::default();
        body.chunks(7).for_each(|part| prefix.push(part));
        let found = prefix.summary(&info, code).unwrap_or_default();
        [found.name, found.reason, found.message]
    }

    #[test]
    fn a_name_is_found_in_a_body_that_is_cut_off() {
        let data = "x".repeat(PREFIX_MAX);
        let json = format!(
            r#"{{"spec":{{"name":"no"}},"metadata":{{"labels":{{"name":"no"}},"name":"web-x7"}},"data":"{data}"}}"#
        );
        assert_eq!(summary(json.as_bytes(), "pods", 201), ["web-x7", "", ""]);
        let protobuf = include_bytes!("../../../objects/fixtures/protobuf/deployment.pb");
        let twin = include_bytes!("../../../objects/fixtures/protobuf/deployment.json");
        let twin = sluice_core::json::read(twin).unwrap();
        let [name, ..] = summary(&protobuf[..200], "pods", 201);
        assert_eq!(twin["metadata"]["name"], name);
    }

    #[test]
    fn a_status_reads_the_same_in_both_encodings() {
        let json = include_bytes!("../../../core/fixtures/status/invalid.json");
        let protobuf = include_bytes!("../../../core/fixtures/status/invalid.pb");
        let status = sluice_core::json::read(json).unwrap();
        let expected = ["/details/name", "/reason", "/message"].map(|path| {
            status
                .pointer(path)
                .and_then(|it| it.as_str())
                .unwrap_or_default()
        });
        assert_eq!(expected[1], "Invalid");
        assert_eq!(summary(json, "pods", 422), expected);
        assert_eq!(summary(protobuf, "pods", 422), expected);
        assert_eq!(summary(json, "secrets", 422)[1..], ["Invalid", ""]);
        assert_eq!(summary(b"404 page not found", "pods", 404), ["", "", ""]);
    }
}
