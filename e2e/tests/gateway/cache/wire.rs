//! Reads lists, objects and watch events in JSON and protobuf, and keeps their bytes for comparison.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Read as _;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf as _, Bytes, BytesMut};
use http::{HeaderMap, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use prost::Message;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::cluster::LIMIT;

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Encoding {
    Json,
    Protobuf,
}

impl Encoding {
    /// As client-go sends it.
    pub(super) fn accept(self) -> &'static str {
        match self {
            Encoding::Json => "application/json, */*",
            Encoding::Protobuf => "application/vnd.kubernetes.protobuf,application/json",
        }
    }

    fn of(headers: &HeaderMap) -> Encoding {
        if header(headers, "content-type").starts_with(PROTOBUF) {
            Encoding::Protobuf
        } else {
            Encoding::Json
        }
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).map_or("", |it| it.to_str().unwrap())
}

/// `runtime.Unknown`.
#[derive(Message)]
struct Envelope {
    #[prost(message, required, tag = "1")]
    types: TypeMeta,
    #[prost(bytes = "bytes", tag = "2")]
    raw: Bytes,
}

impl Envelope {
    fn open(bytes: &[u8]) -> Envelope {
        Envelope::decode(bytes.strip_prefix(b"k8s\0").expect("the protobuf magic")).unwrap()
    }
}

#[derive(Deserialize, Message, PartialEq)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

#[derive(Deserialize, Message)]
#[serde(default, rename_all = "camelCase")]
struct ObjectMeta {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "3")]
    namespace: String,
    #[prost(string, tag = "6")]
    resource_version: String,
    #[prost(btree_map = "string, string", tag = "12")]
    annotations: BTreeMap<String, String>,
}

#[derive(Deserialize, Message)]
struct AnyObject {
    #[prost(message, required, tag = "1")]
    metadata: ObjectMeta,
}

#[derive(Deserialize, Message)]
#[serde(default, rename_all = "camelCase")]
struct ListMeta {
    #[prost(string, tag = "2")]
    resource_version: String,
    #[prost(string, tag = "3")]
    r#continue: String,
    #[prost(int64, optional, tag = "4")]
    remaining_item_count: Option<i64>,
}

#[derive(Message)]
struct ProtobufList {
    #[prost(message, required, tag = "1")]
    metadata: ListMeta,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    items: Vec<Bytes>,
}

#[derive(Deserialize)]
struct JsonList<'a> {
    metadata: ListMeta,
    #[serde(borrow)]
    items: Vec<&'a RawValue>,
}

#[derive(Message)]
struct RawExtension {
    #[prost(bytes = "bytes", tag = "1")]
    raw: Bytes,
}

#[derive(Message)]
struct ProtobufEvent {
    #[prost(string, tag = "1")]
    r#type: String,
    #[prost(message, required, tag = "2")]
    object: RawExtension,
}

#[derive(Deserialize)]
struct JsonEvent<'a> {
    r#type: String,
    #[serde(borrow)]
    object: &'a RawValue,
}

#[derive(PartialEq)]
pub(super) struct Object {
    /// `namespace/name`.
    pub(super) key: String,
    pub(super) version: u64,
    annotations: BTreeMap<String, String>,
    bytes: Bytes,
}

impl Object {
    fn parse(encoding: Encoding, bytes: Bytes) -> Object {
        let AnyObject { metadata } = match encoding {
            Encoding::Json => serde_json::from_slice(&bytes).unwrap(),
            Encoding::Protobuf => AnyObject::decode(&bytes[..]).unwrap(),
        };
        Object {
            key: format!("{}/{}", metadata.namespace, metadata.name),
            version: metadata.resource_version.parse().unwrap(),
            annotations: metadata.annotations,
            bytes,
        }
    }

    /// An object outside a list, which names its type.
    fn parse_typed(encoding: Encoding, bytes: &[u8]) -> (TypeMeta, Bytes) {
        match encoding {
            Encoding::Json => (
                serde_json::from_slice(bytes).unwrap(),
                Bytes::copy_from_slice(bytes),
            ),
            Encoding::Protobuf => {
                let envelope = Envelope::open(bytes);
                (envelope.types, envelope.raw)
            }
        }
    }

    pub(super) fn has_annotation(&self, name: &str) -> bool {
        self.annotations.get(name).is_some_and(|it| it == "true")
    }
}

impl fmt::Debug for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.key, self.version)
    }
}

pub(super) struct List {
    pub(super) version: u64,
    pub(super) token: String,
    remaining: Option<i64>,
    pub(super) items: Vec<Object>,
}

/// A whole response, decompressed.
pub(super) struct Reply {
    pub(super) path: String,
    pub(super) status: u16,
    headers: HeaderMap,
    pub(super) body: Bytes,
}

impl Reply {
    pub(super) async fn read(path: &str, response: Response<Incoming>) -> Reply {
        let (parts, body) = response.into_parts();
        let body = tokio::time::timeout(LIMIT, body.collect()).await;
        let mut body = body.expect(path).expect(path).to_bytes();
        if header(&parts.headers, "content-encoding") == "gzip" {
            let mut plain = Vec::new();
            let mut decoder = flate2::read::MultiGzDecoder::new(&body[..]);
            decoder.read_to_end(&mut plain).expect(path);
            body = plain.into();
        }
        Reply {
            path: path.to_owned(),
            status: parts.status.as_u16(),
            headers: parts.headers,
            body,
        }
    }

    pub(super) fn header(&self, name: &str) -> &str {
        header(&self.headers, name)
    }

    pub(super) fn is_cached(&self) -> bool {
        self.header("x-sluice-origin") == "cache"
    }

    pub(super) fn list(&self) -> List {
        assert_eq!(self.status, 200, "{self:?}");
        let encoding = Encoding::of(&self.headers);
        let (metadata, items) = match encoding {
            Encoding::Json => {
                let list: JsonList<'_> = serde_json::from_slice(&self.body).expect(&self.path);
                let items = list.items.iter();
                let items = items.map(|item| self.body.slice_ref(item.get().as_bytes()));
                (list.metadata, items.collect())
            }
            Encoding::Protobuf => {
                let list = ProtobufList::decode(Envelope::open(&self.body).raw).expect(&self.path);
                (list.metadata, list.items)
            }
        };
        let items = items.into_iter().map(|it| Object::parse(encoding, it));
        List {
            version: metadata.resource_version.parse().unwrap(),
            token: metadata.r#continue,
            remaining: metadata.remaining_item_count,
            items: items.collect(),
        }
    }

    pub(super) fn object(&self) -> Object {
        assert_eq!(self.status, 200, "{self:?}");
        let encoding = Encoding::of(&self.headers);
        Object::parse(encoding, Object::parse_typed(encoding, &self.body).1)
    }

    /// Asserts the same status, content type and body as the apiserver's.
    #[track_caller]
    pub(super) fn assert_equals(&self, direct: &Reply) {
        let head = |it: &Reply| (it.status, it.header("content-type").to_owned());
        assert_eq!(head(self), head(direct), "\n{self:?}\n{direct:?}");
        let what = format!("{} (cached: {})", self.path, self.is_cached());
        assert_same_bytes(&what, &self.body, &direct.body);
    }

    /// As `assert_equals`, for a list that may have a continue token. The apiserver begins a token's
    /// key with a slash when it serves from its own cache, and without one when it reads etcd.
    #[track_caller]
    pub(super) fn assert_same_page(&self, direct: &Reply) {
        let ours = self.list();
        let theirs = direct.list();
        if ours.token == theirs.token {
            return self.assert_equals(direct);
        }
        let contents = |list: List| {
            let token = String::from_utf8(URL_SAFE_NO_PAD.decode(list.token).unwrap()).unwrap();
            let token = token.replace(r#""start":"/"#, r#""start":""#);
            (list.version, token, list.remaining, list.items)
        };
        assert_eq!(contents(ours), contents(theirs), "{}", self.path);
    }
}

impl fmt::Debug for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let origin = self.header("x-sluice-origin");
        let body = excerpt(&self.body, 0);
        write!(f, "{}: {} from {origin:?}: {body}", self.path, self.status)
    }
}

fn excerpt(bytes: &[u8], around: usize) -> String {
    let bytes = bytes.iter().skip(around.saturating_sub(150)).take(400);
    let bytes: Vec<u8> = bytes.copied().collect();
    bytes.escape_ascii().to_string().replace("\\\"", "\"")
}

#[track_caller]
fn assert_same_bytes(what: &str, gateway: &[u8], direct: &[u8]) {
    let at = gateway.iter().zip(direct).take_while(|(a, b)| a == b);
    let at = at.count();
    assert!(
        gateway == direct,
        "{what} differs at byte {at}:\n gateway ({} bytes): {}\n direct ({} bytes): {}",
        gateway.len(),
        excerpt(gateway, at),
        direct.len(),
        excerpt(direct, at),
    );
}

pub(super) struct Event {
    pub(super) kind: String,
    pub(super) types: TypeMeta,
    pub(super) object: Object,
    frame: Bytes,
}

impl Event {
    pub(super) fn is_bookmark(&self) -> bool {
        self.kind == "BOOKMARK"
    }

    pub(super) fn ends_initial_events(&self) -> bool {
        self.is_bookmark() && self.object.has_annotation("k8s.io/initial-events-end")
    }
}

impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?}", self.kind, self.object)
    }
}

/// Asserts that both streams have the same frames, apart from bookmarks.
#[track_caller]
pub(super) fn assert_same_events(what: &str, gateway: &[Event], direct: &[Event]) {
    let [gateway, direct] = [gateway, direct].map(|events| {
        let changes = events.iter().filter(|event| !event.is_bookmark());
        changes.collect::<Vec<_>>()
    });
    assert_eq!(format!("{gateway:?}"), format!("{direct:?}"), "{what}");
    for (ours, theirs) in gateway.iter().zip(&direct) {
        assert_same_bytes(&format!("{ours:?} of {what}"), &ours.frame, &theirs.frame);
    }
}

/// An open watch.
pub(super) struct Watch {
    pub(super) path: String,
    headers: HeaderMap,
    body: Incoming,
    buffer: BytesMut,
}

impl Watch {
    pub(super) async fn open(path: &str, response: Response<Incoming>) -> Watch {
        if response.status() != 200 {
            panic!("{:?}", Reply::read(path, response).await);
        }
        let (parts, body) = response.into_parts();
        assert_eq!(header(&parts.headers, "content-encoding"), "", "{path}");
        Watch {
            path: path.to_owned(),
            headers: parts.headers,
            body,
            buffer: BytesMut::new(),
        }
    }

    pub(super) fn is_cached(&self) -> bool {
        header(&self.headers, "x-sluice-origin") == "cache"
    }

    pub(super) fn content_type(&self) -> &str {
        header(&self.headers, "content-type")
    }

    /// The next event, or `None` at a clean end. Panics on an ERROR event or a broken stream.
    pub(super) async fn next(&mut self) -> Option<Event> {
        loop {
            if let Some(frame) = self.take_frame() {
                return Some(self.parse(frame));
            }
            let frame = tokio::time::timeout(LIMIT, self.body.frame()).await;
            let Some(frame) = frame.unwrap_or_else(|_| panic!("{} is silent", self.path)) else {
                assert!(self.buffer.is_empty(), "{} ends in an event", self.path);
                return None;
            };
            let data = frame.expect(&self.path).into_data().unwrap_or_default();
            self.buffer.extend_from_slice(&data);
        }
    }

    /// The events up to and including the first for which `is_last` is true.
    pub(super) async fn until(&mut self, is_last: impl Fn(&Event) -> bool) -> Vec<Event> {
        let mut events = Vec::new();
        while !events.last().is_some_and(&is_last) {
            let event = self.next().await;
            events.push(event.unwrap_or_else(|| panic!("{} ended after {events:?}", self.path)));
        }
        events
    }

    pub(super) async fn rest(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        while let Some(event) = self.next().await {
            events.push(event);
        }
        events
    }

    /// Asserts that the watch ends, and that its last event is an ERROR with the reason `Expired`.
    pub(super) async fn assert_expires(self) {
        let body = tokio::time::timeout(LIMIT, self.body.collect()).await;
        let body = body.expect(&self.path).expect(&self.path).to_bytes();
        let last = body
            .trim_ascii_end()
            .rsplit(|it| *it == b'\n')
            .next()
            .unwrap();
        let event: serde_json::Value = serde_json::from_slice(last).expect(&self.path);
        let is_expired = event["type"] == "ERROR" && event["object"]["reason"] == "Expired";
        assert!(is_expired, "{}: {}", self.path, excerpt(last, 0));
    }

    fn take_frame(&mut self) -> Option<Bytes> {
        let length = match Encoding::of(&self.headers) {
            Encoding::Json => self.buffer.iter().position(|byte| *byte == b'\n')? + 1,
            Encoding::Protobuf => self.buffer.get(..4)?.get_u32() as usize + 4,
        };
        (self.buffer.len() >= length).then(|| self.buffer.split_to(length).freeze())
    }

    fn parse(&self, frame: Bytes) -> Event {
        let encoding = Encoding::of(&self.headers);
        let (kind, object) = match encoding {
            Encoding::Json => {
                let event: JsonEvent<'_> = serde_json::from_slice(&frame).expect(&self.path);
                (event.r#type, frame.slice_ref(event.object.get().as_bytes()))
            }
            Encoding::Protobuf => {
                let event = ProtobufEvent::decode(&frame[4..]).expect(&self.path);
                (event.r#type, event.object.raw)
            }
        };
        assert_ne!(kind, "ERROR", "{}: {}", self.path, excerpt(&object, 0));
        let (types, object) = Object::parse_typed(encoding, &object);
        Event {
            kind,
            types,
            object: Object::parse(encoding, object),
            frame,
        }
    }
}
