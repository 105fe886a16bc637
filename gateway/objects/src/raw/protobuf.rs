//! Lists, events and items in protobuf. In every kind, `metadata` is field 1.

use bytes::Bytes;

use super::{Field, Item, List, Malformed};
use crate::protobuf::Fault;
use crate::protobuf::wire::{self, Content, Fields};

/// An apiserver writes each field once. Readers differ in which of two they take.
const REPEATED: Malformed = Malformed::Protobuf("a field occurs twice");

impl From<Fault> for Malformed {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Message { why, .. } => Malformed::Protobuf(why),
            Fault::Envelope | Fault::Kind { .. } => Malformed::NotProtobuf,
        }
    }
}

pub(super) fn list(body: &Bytes) -> Result<List, Malformed> {
    let (types, message) = wire::open(body)?;
    let mut resource_version = "";
    let mut continue_token = "";
    let mut items = Vec::new();
    let mut remaining = 0;
    for field in Fields::new(message) {
        match field? {
            (1, metadata) => {
                for field in Fields::new(metadata.bytes()?) {
                    match field? {
                        (2, text) => resource_version = text.text()?,
                        (3, text) => continue_token = text.text()?,
                        (4, count) => remaining = count.number()?,
                        _ => {}
                    }
                }
            }
            (2, item) => items.push(body.slice_ref(item.bytes()?)),
            _ => {}
        }
    }
    Ok(List {
        kind: types.kind.to_owned(),
        is_custom: false,
        resource_version: resource_version.to_owned(),
        continue_token: continue_token.to_owned(),
        remaining,
        items,
    })
}

/// The type of a `WatchEvent`, and the message inside its `RawExtension` and envelope.
pub(super) fn event(frame: &[u8]) -> Result<(&str, &[u8]), Malformed> {
    let mut event_type = "";
    let mut object = [].as_slice();
    for field in Fields::new(frame) {
        match field? {
            (1, text) => event_type = text.text()?,
            (2, extension) => {
                for field in Fields::new(extension.bytes()?) {
                    if let (1, raw) = field? {
                        object = raw.bytes()?;
                    }
                }
            }
            _ => {}
        }
    }
    let (_, message) = wire::open(object)?;
    Ok((event_type, message))
}

pub(super) fn item<'a>(bytes: &'a [u8], fields: &[Field]) -> Result<Item<'a>, Malformed> {
    let mut metadata = None;
    for field in Fields::new(bytes) {
        if let (1, content) = field?
            && metadata.replace(content.bytes()?).is_some()
        {
            return Err(REPEATED);
        }
    }
    let mut item = Item::default();
    let mut resource_version = None;
    for field in Fields::new(metadata.unwrap_or_default()) {
        match field? {
            (1, text) => item.name = text.text()?.into(),
            (3, text) => item.namespace = text.text()?.into(),
            (6, _) if resource_version.is_some() => return Err(REPEATED),
            (6, text) => resource_version = Some(text.text()?),
            (11, entry) => {
                let (key, value) = wire::map_entry(entry.bytes()?)?;
                item.labels.insert(key.into(), value.text()?.into());
            }
            _ => {}
        }
    }
    item.resource_version = resource_version.unwrap_or_default();
    let value = |it: &Field| field_value(bytes, it).unwrap_or_else(|| it.zero());
    item.fields = fields.iter().map(value).collect();
    Ok(item)
}

fn field_value(item: &[u8], field: &Field) -> Option<String> {
    let mut content = Content::Bytes(item);
    for &number in field.numbers {
        let (_, inner) = wire::find(content.bytes().ok()?, number)?;
        content = inner;
    }
    let value = if field.is_boolean {
        (content.number().ok()? != 0).to_string()
    } else {
        String::from_utf8_lossy(content.bytes().ok()?).into_owned()
    };
    Some(value)
}
