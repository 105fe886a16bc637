//! Both encodings of what Kubernetes' own encoders wrote read the same.

use super::*;
use crate::protobuf::wire;

#[test]
fn an_item_reads_the_same_in_both_encodings() {
    let fields = [
        Field::text("spec.nodeName", &[2, 10]),
        Field::boolean("spec.hostNetwork", &[2, 11]),
        Field::text("status.phase", &[3, 1]),
    ];
    let mut twin = sluice_core::json::read(include_bytes!("../../fixtures/protobuf/pod.json"));
    let twin = twin.as_mut().unwrap();
    let version = &mut twin["metadata"]["resourceVersion"];
    *version = version.as_str().unwrap_or_default().into();
    let text = twin.to_string();
    let json = item(Encoding::Json, text.as_bytes(), &fields).unwrap();
    let (_, message) = wire::open(include_bytes!("../../fixtures/protobuf/pod.pb")).unwrap();
    let protobuf = item(Encoding::Protobuf, message, &fields).unwrap();
    assert_eq!(twin["metadata"]["name"], *json.name);
    assert_eq!(
        (json.name, json.namespace, json.labels, json.fields),
        (
            protobuf.name,
            protobuf.namespace,
            protobuf.labels,
            protobuf.fields
        )
    );
}

#[test]
fn a_status_reads_the_same_in_both_encodings() {
    let json = Status::read(include_bytes!("../../../core/fixtures/status/invalid.json"));
    let protobuf = Status::read(include_bytes!("../../../core/fixtures/status/invalid.pb"));
    assert_eq!(
        (json.code, &*json.reason, &*json.name),
        (422, "Invalid", "n")
    );
    assert_eq!(json, protobuf);
    assert_eq!(Status::read(b"404 page not found"), Status::default());
}

#[test]
fn ambiguous_items_are_refused() {
    let array = br#"[{"name":"p","resourceVersion":"1"},null,null,null]"#;
    assert!(item(Encoding::Json, array, &[]).is_err());
    let once = b"\x0a\x03\x32\x011";
    assert!(item(Encoding::Protobuf, once, &[]).is_ok());
    // To Go, the field number 2^32 + 6 is another `resourceVersion`.
    let overlong = b"\x0a\x0b\x32\x011\xb2\x80\x80\x80\x80\x01\x012";
    let repeated = b"\x0a\x06\x32\x011\x32\x012";
    for twice in [&once.repeat(2)[..], repeated, overlong] {
        assert!(item(Encoding::Protobuf, twice, &[]).is_err());
    }
}
