//! What an audit event takes from a response body: the name of a created object, and the reason and
//! message of an error.
//!
//! The name comes from the response because only that has a generated name. Only the beginning of a
//! body is kept, which is enough for the readers in `sluice_objects::raw`.

use std::sync::Arc;

use parking_lot::Mutex;
use sluice_core::request::{RequestInfo, Verb};
use sluice_core::status::Refusal;
use sluice_objects::raw::{self, Status};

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
        let mut found = ResponseSummary::default();
        if code >= 400 {
            let status = Status::read(&bytes);
            found.name = status.name;
            found.reason = status.reason;
            found.message = status.message;
        } else {
            found.name = raw::name(&bytes);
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
