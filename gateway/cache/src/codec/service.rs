//! An apiserver removes `spec.internalTrafficPolicy` from an `ExternalName` Service whenever it reads
//! one, except for live watch events. The cache serves gets and lists from those events, so it
//! removes the field from the object that it stores.

use serde::Deserialize;
use serde_json::value::RawValue;
use sluice_objects::protobuf::wire::find;
use sluice_objects::raw;

use super::Encoding;
use super::protobuf::replace;

const EXTERNAL_NAME: &str = "ExternalName";

const SPEC: u32 = 2;
const TYPE: u32 = 4;
const INTERNAL_TRAFFIC_POLICY: u32 = 22;

/// The item as a list has it; `None` if that is the same.
pub(super) fn as_listed(encoding: Encoding, item: &[u8]) -> Option<Vec<u8>> {
    match encoding {
        Encoding::Json => json_as_listed(item),
        Encoding::Protobuf => protobuf_as_listed(item),
    }
}

fn json_as_listed(item: &[u8]) -> Option<Vec<u8>> {
    #[derive(Deserialize)]
    struct Service<'a> {
        #[serde(borrow)]
        spec: Spec<'a>,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Spec<'a> {
        r#type: &'a str,
        #[serde(borrow)]
        internal_traffic_policy: &'a RawValue,
    }
    let Service { spec } = raw::typed(item).ok()?;
    (spec.r#type == EXTERNAL_NAME).then_some(())?;
    // The value is a slice of the item, whose other bytes must stay as they are.
    let value = spec.internal_traffic_policy.get();
    let start = value.as_ptr().addr() - item.as_ptr().addr();
    let before = item
        .get(..start)?
        .strip_suffix(br#","internalTrafficPolicy":"#)?;
    Some([before, item.get(start + value.len()..)?].concat())
}

fn protobuf_as_listed(item: &[u8]) -> Option<Vec<u8>> {
    let (_, spec) = find(item, SPEC)?;
    let spec = spec.bytes().ok()?;
    let (_, service_type) = find(spec, TYPE)?;
    (service_type.bytes().ok()? == EXTERNAL_NAME.as_bytes()).then_some(())?;
    let (policy, _) = find(spec, INTERNAL_TRAFFIC_POLICY)?;
    let spec = [spec.get(..policy.start)?, spec.get(policy.end..)?].concat();
    replace(item, &[SPEC], &spec)
}
