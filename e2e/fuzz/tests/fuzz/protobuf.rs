//! Protobuf request bodies. A ConfigMap that is encoded here from the published field numbers comes
//! back as the equivalent JSON. A damaged one is accepted or rejected, but never causes a 5xx.
//!
//! An input is a program that builds a ConfigMap and then damages it.

use http::{Method, StatusCode};
use serde_json::{Map, Value, json};

use crate::bodies::{Server, verdict};
use crate::choices::Choices;
use crate::harness::{FuzzTarget, Verdict};
use crate::mutate::InputFormat;

const URI: &str = "/api/v1/namespaces/default/configmaps?dryRun=All";
const MEDIA: &str = "application/vnd.kubernetes.protobuf";

pub(crate) fn target() -> FuzzTarget {
    let server = Server::start();
    FuzzTarget {
        name: "protobuf",
        format: InputFormat::program(120),
        seeds: vec![Vec::new()],
        check: Box::new(move |input| check(&server, input)),
    }
}

fn check(server: &Server, input: &[u8]) -> Result<Verdict, String> {
    let mut choices = Choices::new(input);
    let (model, mut bytes) = config_map(&mut choices);
    let is_damaged = !choices.is_empty();
    while !choices.is_empty() {
        damage(&mut choices, &mut bytes);
    }
    let response = server.dry_run(&Method::POST, URI, MEDIA, &bytes)?;
    let response = response.ok_or("protobuf cannot be sent")?;
    if is_damaged {
        return Ok(verdict(response.code));
    }
    if response.code != StatusCode::CREATED {
        return Err(format!("{} was rejected: {}", model, response.json));
    }
    let mut found = response.json;
    if let Some(metadata) = found["metadata"].as_object_mut() {
        metadata.retain(|field, _| field != "uid" && field != "creationTimestamp");
    }
    if found == model {
        Ok(Verdict::Accepted)
    } else {
        Err(format!("sent {model}\nread {found}"))
    }
}

fn varint(out: &mut Vec<u8>, mut number: usize) {
    while number > 127 {
        out.push(u8::try_from(number & 127).unwrap() | 128);
        number >>= 7;
    }
    out.push(u8::try_from(number).unwrap());
}

/// Appends a length-delimited field: a string or a message.
fn put(out: &mut Vec<u8>, field: usize, content: &[u8]) {
    varint(out, field << 3 | 2);
    varint(out, content.len());
    out.extend_from_slice(content);
}

/// Appends the entries of a map field, and returns the map as JSON.
fn map(
    choices: &mut Choices<'_>,
    field: usize,
    out: &mut Vec<u8>,
    values: &[&str],
) -> Option<Value> {
    let mut model = Map::new();
    for _ in 0..choices.below(4) {
        let key = format!("k{}", choices.text(&["a", "0", "-", "."], 3)) + "z";
        let value = choices.text(values, 3);
        let mut entry = Vec::new();
        put(&mut entry, 1, key.as_bytes());
        // An empty string may be omitted.
        if !value.is_empty() || choices.below(2) == 0 {
            put(&mut entry, 2, value.as_bytes());
        }
        put(out, field, &entry);
        model.insert(key, value.into());
    }
    Some(Value::Object(model)).filter(|model| *model != json!({}))
}

fn config_map(choices: &mut Choices<'_>) -> (Value, Vec<u8>) {
    let mut model = json!({"apiVersion": "v1", "kind": "ConfigMap"});
    let mut metadata = Vec::new();
    let mut message = Vec::new();
    let name = format!("n{}z", choices.text(&["a", "b", "-"], 4));
    put(&mut metadata, 1, name.as_bytes());
    put(&mut metadata, 3, b"default");
    model["metadata"] = json!({"name": name, "namespace": "default"});
    if let Some(labels) = map(choices, 11, &mut metadata, &["a", "7"]) {
        model["metadata"]["labels"] = labels;
    }
    if let Some(annotations) = map(
        choices,
        12,
        &mut metadata,
        &["{\"a\":1}", "\u{e9}", "\n", " "],
    ) {
        model["metadata"]["annotations"] = annotations;
    }
    put(&mut message, 1, &metadata);
    if let Some(data) = map(
        choices,
        2,
        &mut message,
        &["text", "\u{1f600}", "\"", "\\u0000", "\t"],
    ) {
        model["data"] = data;
    }
    if choices.below(2) == 1 {
        varint(&mut message, 4 << 3);
        message.push(1);
        model["immutable"] = true.into();
    }
    let mut type_meta = Vec::new();
    let mut envelope = b"k8s\0".to_vec();
    put(&mut type_meta, 1, b"v1");
    put(&mut type_meta, 2, b"ConfigMap");
    put(&mut envelope, 1, &type_meta);
    put(&mut envelope, 2, &message);
    (model, envelope)
}

fn damage(choices: &mut Choices<'_>, bytes: &mut Vec<u8>) {
    let at = choices.below(bytes.len() + 1);
    let until = (at + 1 + choices.below(8)).min(bytes.len());
    match choices.below(6) {
        0 => bytes.insert(at, choices.byte()),
        1 if at < until => drop(bytes.drain(at..until)),
        2 => bytes.truncate(at),
        3 if at < until => {
            let copy = bytes[at..until].to_vec();
            bytes.splice(at..at, copy);
        }
        // Name another kind in the envelope, so that the same fields are decoded with its schema.
        4 => {
            let kind =
                choices.pick(&["Pod", "Service", "Secret", "Node", "Event", "DeleteOptions"]);
            let mut type_meta = Vec::new();
            let mut envelope = b"k8s\0".to_vec();
            put(&mut type_meta, 1, b"v1");
            put(&mut type_meta, 2, kind.as_bytes());
            put(&mut envelope, 1, &type_meta);
            put(&mut envelope, 2, bytes.get(17..).unwrap_or_default());
            *bytes = envelope;
        }
        _ => {
            if let Some(byte) = bytes.get_mut(at) {
                *byte = choices.byte();
            }
        }
    }
}
