//! Events survive a round trip through each encoding, in any chunking.

use serde_json::{Value, json};
use sluice_kube::Framer;

use super::*;

pub(crate) fn pod_codec(encoding: Encoding) -> Arc<Codec> {
    Arc::new(Codec::new(encoding, &ResourceType::POD))
}

fn field(number: u8, value: &[u8]) -> Vec<u8> {
    [
        &[number << 3 | 2, u8::try_from(value.len()).unwrap()],
        value,
    ]
    .concat()
}

/// An annotation looks like the version, to catch a textual replacement.
fn pod(encoding: Encoding) -> Vec<u8> {
    if encoding == Encoding::Json {
        let text = r#"{"metadata":{"annotations":{"resourceVersion":"9"},"name":"p","namespace":"n",
            "resourceVersion":"9","labels":{"a":"b"}},"spec":{"nodeName":"x","hostNetwork":true}}"#;
        return text.replace(char::is_whitespace, "").into_bytes();
    }
    let label = field(11, &[field(1, b"a"), field(2, b"b")].concat());
    let metadata = [field(1, b"p"), field(3, b"n"), field(6, b"9"), label].concat();
    let spec = [field(10, b"x"), vec![11 << 3, 1]].concat();
    [field(1, &metadata), field(2, &spec)].concat()
}

#[test]
fn events_round_trip_byte_by_byte() {
    for encoding in [Encoding::Json, Encoding::Protobuf] {
        let codec = pod_codec(encoding);
        let object = codec.decode_item(&pod(encoding)).unwrap();
        assert_eq!((&*object.key, object.label("a")), ("n/p", Some("b")));
        assert_eq!([0, 1, 4].map(|it| object.field(it)), ["x", "", "true"]);

        let mut stream = Vec::new();
        let item = object.stored.read();
        codec.write_event(&mut stream, "ADDED", &item);
        codec.write_deleted(&mut stream, &object, &item, 1000);
        codec.write_bookmark(&mut stream, 1001, true);
        let mut framer = Framer::new(encoding, 1000);
        let mut events = Vec::new();
        for byte in stream {
            framer.push(vec![byte].into());
            if let Some(frame) = framer.pop().unwrap() {
                let event = raw::event(encoding, &frame).unwrap().unwrap();
                events.push(codec.decode_event(&event).unwrap());
            }
        }
        let [
            Event::Put(put),
            Event::Deleted(deleted),
            Event::Bookmark(1001),
        ] = &events[..]
        else {
            panic!("unexpected events in {encoding:?}");
        };
        assert_eq!(put.stored.read(), item);
        assert_eq!(deleted.resource_version(), 1000);
        assert_eq!(deleted.stored.len(), item.len() + 3);
        if encoding == Encoding::Json {
            let deleted: Value = serde_json::from_slice(&deleted.json()).unwrap();
            assert_eq!(
                deleted["metadata"]["annotations"],
                json!({"resourceVersion": "9"})
            );
        }
    }
}

#[test]
fn errors_do_not_quote_the_object() {
    let item = br#"{"metadata":{"name":"p","resourceVersion":"1","labels":"hunter2"}}"#;
    let error = pod_codec(Encoding::Json).decode_item(item).unwrap_err();
    assert!(!error.to_string().contains("hunter2"), "{error}");
}

#[test]
fn the_expired_event_is_a_status_with_code_410() {
    for encoding in [Encoding::Json, Encoding::Protobuf] {
        let mut framer = Framer::new(encoding, 1000);
        framer.push(pod_codec(encoding).expired_event("why").into());
        let frame = framer.pop().unwrap().unwrap();
        let status = raw::event(encoding, &frame).unwrap().unwrap_err();
        assert_eq!(
            (status.code, &*status.reason, &*status.message),
            (410, "Expired", "why")
        );
    }
}

#[test]
fn the_uid_and_the_deletion_timestamp_are_read_in_both_encodings() {
    for is_terminating in [false, true] {
        let mut json = json!({"metadata": {"name": "p", "uid": "u", "resourceVersion": "9"}});
        let mut metadata = [
            field(1, b"p"),
            field(5, b"u"),
            field(6, b"9"),
            field(8, &[8, 1]),
        ]
        .concat();
        if is_terminating {
            json["metadata"]["deletionTimestamp"] = "1970-01-01T00:00:02Z".into();
            metadata.extend(field(9, &[8, 2]));
        }
        for (encoding, item) in [
            (Encoding::Json, json.to_string().into_bytes()),
            (Encoding::Protobuf, field(1, &metadata)),
        ] {
            let codec = pod_codec(encoding);
            let object = codec.decode_item(&item).unwrap();
            assert_eq!(codec.is_terminating(&object, "u"), Some(is_terminating));
            assert_eq!(codec.is_terminating(&object, "earlier"), None);
            assert_eq!(codec.uid(&item).unwrap(), "u");
        }
    }
}
