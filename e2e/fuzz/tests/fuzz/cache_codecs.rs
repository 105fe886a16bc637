//! The cache's codecs: an object that the cache accepts is served unchanged in a watch, a list and
//! a GET, and its `DELETED` event differs only in the resource version.
//!
//! An input is a pod as a list item: JSON if it starts with a brace, else a protobuf message. The
//! responses are checked with serde_json and prost, which share no code with the cache's readers.
//! The same bytes are also read as a list, a `Status` and a watch stream in two chunk sizes.

use bytes::Bytes;
use prost::Message;
use serde_json::{Value, json};
use sluice_cache::fuzzing::{Responses, serve_pod};
use sluice_kube::{Encoding, Event, Framer};
use sluice_objects::protobuf::wire;
use sluice_objects::raw;

use crate::corpus;
use crate::harness::{FuzzTarget, Verdict};
use crate::mutate::InputFormat;

/// Longer than the resource versions of the seeds, so that replacing them changes every length.
const REVISION: u64 = 1_234_567_890_123;

const WORDS: &[&str] = &[
    r#""metadata""#,
    r#""resourceVersion""#,
    r#""labels""#,
    r#""name""#,
    r#""spec""#,
    r#""kind""#,
    r#""7""#,
    r#""07""#,
    r#""\u0037""#,
    "null",
    "true",
    "[]",
    "{}",
    " ",
];

pub(crate) fn target() -> FuzzTarget {
    let pod = std::fs::read(corpus::repository(
        "gateway/objects/fixtures/protobuf/pod.pb",
    ));
    let pod = pod.unwrap();
    FuzzTarget {
        name: "cache_codecs",
        format: InputFormat {
            separators: b"{}[]:,",
            words: WORDS,
            max_bytes: 4096,
        },
        seeds: vec![wire::open(&pod).unwrap().1.to_vec(), pod],
        check: Box::new(check),
    }
}

fn check(input: &[u8]) -> Result<Verdict, String> {
    let input = Bytes::copy_from_slice(input);
    for encoding in [Encoding::Json, Encoding::Protobuf] {
        drop(raw::list(encoding, &input));
        if frames(encoding, &input, 3) != frames(encoding, &input, usize::MAX) {
            return Err(format!("{encoding:?} events depend on the chunk size"));
        }
    }
    drop((raw::Status::read(&input), raw::name(&input)));
    let (encoding, stream) = match input.strip_prefix(b"{") {
        Some(members) => {
            let start = br#"{"type":"ADDED","object":{"kind":"Pod","apiVersion":"v1","#;
            (Encoding::Json, [start, members, b"}\n"].concat())
        }
        None => (Encoding::Protobuf, protobuf_event("ADDED", &input)),
    };
    let [frame] = &frames(encoding, &stream, usize::MAX)[..] else {
        return Ok(Verdict::Rejected);
    };
    let Ok(Ok(event @ Event::Added(_))) = raw::event(encoding, frame) else {
        return Ok(Verdict::Rejected);
    };
    let Some(served) = serve_pod(encoding, &event, REVISION) else {
        return Ok(Verdict::Rejected);
    };
    match encoding {
        Encoding::Json => check_json(frame, &served),
        Encoding::Protobuf => check_protobuf(&input, &served),
    }
}

fn frames(encoding: Encoding, stream: &[u8], chunk_size: usize) -> Vec<Bytes> {
    let mut framer = Framer::new(encoding, 1 << 20);
    let mut frames = Vec::new();
    for chunk in stream.chunks(chunk_size) {
        framer.push(Bytes::copy_from_slice(chunk));
        frames.extend(std::iter::from_fn(|| framer.pop().unwrap()));
    }
    frames
}

fn same<T: PartialEq + std::fmt::Debug>(what: &str, found: T, expected: T) -> Result<(), String> {
    if found == expected {
        Ok(())
    } else {
        Err(format!("{what} is\n{found:?}\ninstead of\n{expected:?}"))
    }
}

fn check_json(upstream: &[u8], served: &Responses) -> Result<Verdict, String> {
    let read = |bytes: &[u8]| serde_json::from_slice(bytes).unwrap_or(Value::Null);
    // The cache skips what it does not need, such as a number that is out of range.
    let mut pod = match read(upstream).get("object") {
        Some(pod) => pod.clone(),
        None => return Ok(Verdict::Rejected),
    };
    same("the GET", &read(&served.object), &pod)?;
    let mut list = read(&served.list);
    let version = json!(REVISION.to_string());
    same(
        "its version",
        &list["metadata"]["resourceVersion"],
        &version,
    )?;
    for index in 0..2 {
        let item = list["items"].get_mut(index).and_then(Value::as_object_mut);
        let item = item.ok_or("the list lacks an item")?;
        item.entry("kind").or_insert("Pod".into());
        item.entry("apiVersion").or_insert("v1".into());
    }
    same("the list", &list["items"], &json!([pod, pod]))?;
    let events: Vec<_> = served.watch.split(|it| *it == b'\n').map(read).collect();
    same(
        "ADDED",
        &events[0],
        &json!({"type": "ADDED", "object": pod}),
    )?;
    let found = pod.pointer_mut("/metadata/resourceVersion");
    *found.ok_or("an object without metadata was cached")? = version;
    let deleted = json!({"type": "DELETED", "object": pod});
    same("DELETED", &events[1], &deleted)?;
    Ok(Verdict::Accepted)
}

/// `runtime.Unknown`, without the fields that are always empty.
#[derive(PartialEq, Message)]
struct Envelope {
    #[prost(bytes = "vec", tag = 2)]
    raw: Vec<u8>,
}

#[derive(PartialEq, Message)]
struct WatchEvent {
    #[prost(string, tag = 1)]
    event_type: String,
    #[prost(message, required, tag = 2)]
    object: RawExtension,
}

#[derive(PartialEq, Message)]
struct RawExtension {
    #[prost(bytes = "vec", tag = 1)]
    raw: Vec<u8>,
}

#[derive(PartialEq, Message)]
struct PodList {
    #[prost(bytes = "vec", repeated, tag = 2)]
    items: Vec<Vec<u8>>,
}

#[derive(PartialEq, Message)]
struct Pod {
    #[prost(message, required, tag = 1)]
    metadata: Metadata,
    #[prost(bytes = "vec", tag = 2)]
    spec: Vec<u8>,
    #[prost(bytes = "vec", tag = 3)]
    status: Vec<u8>,
}

#[derive(PartialEq, Message)]
struct Metadata {
    #[prost(string, tag = 1)]
    name: String,
    #[prost(string, tag = 6)]
    resource_version: String,
    #[prost(bytes = "vec", repeated, tag = 11)]
    labels: Vec<Vec<u8>>,
}

fn protobuf_event(event_type: &str, item: &[u8]) -> Vec<u8> {
    let envelope = Envelope { raw: item.to_vec() }.encode_to_vec();
    let event = WatchEvent {
        event_type: event_type.to_owned(),
        object: RawExtension {
            raw: [b"k8s\0", &envelope[..]].concat(),
        },
    };
    let length = u32::try_from(event.encoded_len()).unwrap().to_be_bytes();
    [&length[..], &event.encode_to_vec()].concat()
}

fn decode<M: Message + Default>(bytes: &[u8]) -> Result<M, String> {
    M::decode(bytes).map_err(|error| error.to_string())
}

fn check_protobuf(item: &[u8], served: &Responses) -> Result<Verdict, String> {
    let open = |body: &[u8]| {
        let envelope = body.strip_prefix(b"k8s\0").ok_or("no envelope")?;
        decode::<Envelope>(envelope).map(|it| it.raw)
    };
    same("the GET", &open(&served.object)?[..], item)?;
    let list: PodList = decode(&open(&served.list)?)?;
    same("the list", list.items, vec![item.to_vec(); 2])?;
    let mut events = Vec::new();
    for frame in frames(Encoding::Protobuf, &served.watch, usize::MAX) {
        let event: WatchEvent = decode(&frame)?;
        events.push((event.event_type, open(&event.object.raw)?));
    }
    let types: Vec<&str> = events.iter().map(|it| &*it.0).collect();
    same("the watch", &types[..], &["ADDED", "DELETED", "BOOKMARK"])?;
    same("ADDED", &events[0].1[..], item)?;
    // The cache skips what it does not need, such as a spec of the wrong wire type.
    let Ok(mut pod) = decode::<Pod>(item) else {
        return Ok(Verdict::Rejected);
    };
    pod.metadata.resource_version = REVISION.to_string();
    same("DELETED", decode::<Pod>(&events[1].1)?, pod)?;
    Ok(Verdict::Accepted)
}
