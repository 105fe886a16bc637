//! The three fields in which the requests, responses and stored values of renewals differ.
//!
//! Leases are compared as bytes, so a field that this code does not know cannot go unnoticed.

use prost::Message;
use sluice_objects::protobuf::wire::{Fields, MAGIC, find};

use crate::codec::protobuf::replace;

/// Paths of field numbers from the envelope, whose field 2 is the Lease.
const METADATA: &[u32] = &[2, 1];
const RESOURCE_VERSION: &[u32] = &[2, 1, 6];
const MANAGED_TIME: &[u32] = &[2, 1, 17, 4];
const RENEW_TIME: &[u32] = &[2, 2, 4];

const MANAGED_FIELDS: u64 = 17;

/// The end of the year 9999. A later time cannot be written as JSON.
const SECONDS_MAX: i64 = 253_402_300_799;

/// `Time` and `MicroTime`. Required fields, because Kubernetes writes them even when they are zero.
#[derive(Message)]
struct Time {
    #[prost(int64, required, tag = 1)]
    seconds: i64,
    #[prost(int32, required, tag = 2)]
    nanos: i32,
}

fn get<'a>(object: &'a [u8], path: &[u32]) -> Option<&'a [u8]> {
    let envelope = object.strip_prefix(MAGIC)?;
    let step = |message, number: &u32| {
        let (_, content) = find(message, *number)?;
        content.bytes().ok()
    };
    path.iter().try_fold(envelope, step)
}

fn with(object: &[u8], path: &[u32], content: &[u8]) -> Option<Vec<u8>> {
    Some([MAGIC, &replace(object.strip_prefix(MAGIC)?, path, content)?].concat())
}

/// A stored value as an apiserver returns it.
pub(super) fn with_version(stored: &[u8], revision: u64) -> Option<Vec<u8>> {
    with(stored, RESOURCE_VERSION, revision.to_string().as_bytes())
}

/// What an apiserver stores for a renewal that it handles at this time.
pub(super) fn to_stored(request: &[u8], seconds: i64) -> Option<Vec<u8>> {
    // Several managers are sorted by their times, so their order could change.
    let fields = Fields::new(get(request, METADATA)?);
    let managers = fields.filter(|it| matches!(it, Ok((MANAGED_FIELDS, _))));
    (managers.count() == 1).then_some(())?;
    let time = Time { seconds, nanos: 0 }.encode_to_vec();
    with(&with(request, RESOURCE_VERSION, b"")?, MANAGED_TIME, &time)
}

/// Whether an apiserver has stored for `request` what [`to_stored`] gives.
pub(super) fn is_stored_form(request: &[u8], stored: &[u8]) -> bool {
    let time = get(stored, MANAGED_TIME).and_then(|it| Time::decode(it).ok());
    time.and_then(|it| to_stored(request, it.seconds))
        .is_some_and(|it| it == stored)
}

/// Whether `request` is the stored Lease at its version, with nothing but another `renewTime`.
pub(super) fn is_renewal(request: &[u8], stored: &[u8], revision: u64) -> bool {
    let expected = || {
        let time = get(request, RENEW_TIME).filter(|it| is_kept_as_sent(it))?;
        // An apiserver does not write an unchanged object.
        (get(stored, RENEW_TIME)? != time).then_some(())?;
        with(&with_version(stored, revision)?, RENEW_TIME, time)
    };
    expected().is_some_and(|it| it == request)
}

/// Whether an apiserver would encode this `MicroTime` in the same way.
fn is_kept_as_sent(bytes: &[u8]) -> bool {
    Time::decode(bytes).is_ok_and(|time| {
        (0..=SECONDS_MAX).contains(&time.seconds)
            && (0..1_000_000_000).contains(&time.nanos)
            && time.nanos % 1000 == 0
            && time.encode_to_vec() == bytes
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::protobuf::write_field;

    fn message(fields: &[(u32, &[u8])]) -> Vec<u8> {
        let mut out = Vec::new();
        for (number, content) in fields {
            write_field(&mut out, *number, content);
        }
        out
    }

    fn time(seconds: i64, nanos: i32) -> Vec<u8> {
        Time { seconds, nanos }.encode_to_vec()
    }

    fn lease(version: &str, managers: usize, renewed: &[u8]) -> Vec<u8> {
        let manager = message(&[(1, b"kubelet"), (4, &time(5, 0))]);
        let mut metadata = message(&[(1, b"node"), (6, version.as_bytes())]);
        metadata.extend(message(&[(17, &manager)]).repeat(managers));
        let spec = message(&[(1, b"node"), (4, renewed)]);
        let lease = message(&[(1, &metadata), (2, &spec)]);
        [MAGIC, &message(&[(2, &lease)])].concat()
    }

    #[test]
    fn only_a_new_time_in_its_usual_encoding_is_a_renewal() {
        let stored = lease("", 1, &time(5, 0));
        let accepts = |version, time: &[u8]| is_renewal(&lease(version, 1, time), &stored, 7);
        assert!(accepts("7", &time(15, 123_000)));
        assert!(accepts("7", &time(1, 0)), "a node's clock can go back");
        for version in ["6", "07", ""] {
            assert!(!accepts(version, &time(15, 0)), "{version}");
        }
        for odd in [
            time(5, 0),
            time(15, 1),
            time(15, -1000),
            time(15, 1_000_000_000),
            time(SECONDS_MAX + 1, 0),
            time(15, 0).repeat(2),
            Vec::new(),
        ] {
            assert!(!accepts("7", &odd), "{odd:?}");
        }
    }

    #[test]
    fn any_other_changed_byte_is_not_a_renewal() {
        let stored = lease("", 1, &time(5, 0));
        let new_time = time(15, 0);
        let request = lease("7", 1, &new_time);
        for at in 0..request.len() - new_time.len() {
            for bit in 0..8 {
                let mut changed = request.clone();
                changed[at] ^= 1 << bit;
                assert!(!is_renewal(&changed, &stored, 7), "byte {at}");
            }
            assert!(!is_renewal(&request[..at], &stored, 7));
        }
    }

    #[test]
    fn only_a_plain_value_with_one_manager_confirms_the_stored_form() {
        let form = |version, managers| lease(version, managers, &time(15, 0));
        assert!(is_stored_form(&form("7", 1), &form("", 1)));
        assert!(!is_stored_form(&form("7", 0), &form("", 0)));
        assert!(!is_stored_form(&form("7", 2), &form("", 2)));
        assert!(!is_stored_form(&form("7", 1), b"k8s:enc:aescbc:v1:key:.."));
    }
}
