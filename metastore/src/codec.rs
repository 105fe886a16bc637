//! Encodes batch payloads and checkpoint chunks: a format byte, followed by entries.
//!
//! Both use the same entries, so one function replays them. The engine provides framing and
//! checksums. A payload that does not parse is corrupt or from a later version, and is rejected.
//!
//! | tag | entry | content |
//! | ---: | --- | --- |
//! | 1 | put | length, encoded `mvccpb.KeyValue` |
//! | 2 | delete | revision, length, key |
//! | 3 | grant | lease id, time to live in ms |
//! | 4 | revoke | lease id |
//! | 5 | compaction | the compact revision |
//! | 6 | mark | the checkpoint's revision, the next lease id to assign |
//! | 7 | order | revision, number of its changes, the sorted position of each change's key |
//!
//! Numbers are varints. Entries are in the order in which they took effect.

use std::time::Duration;

use bytes::{BufMut, BytesMut};

use crate::record::Fields;
use crate::varint::{Reader, put_varint};
use crate::{Error, LeaseId, Record, Revision};

const PUT: u8 = 1;
const DELETE: u8 = 2;
const GRANT: u8 = 3;
const REVOKE: u8 = 4;
const COMPACT_REVISION: u8 = 5;
const MARK: u8 = 6;
const ORDER: u8 = 7;

/// The first byte of every payload: format 1. The top bit distinguishes it from an entry tag.
const FORMAT: u8 = 0x81;

/// One entry, borrowed from its payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Entry<'a> {
    /// A key was put.
    Put(Fields<'a>),
    /// A key was deleted.
    Delete { key: &'a [u8], revision: Revision },
    /// A lease was granted.
    Grant { id: LeaseId, ttl: Duration },
    /// A lease was revoked. The deletes of its keys precede this entry.
    Revoke(LeaseId),
    /// History below this revision was compacted.
    CompactRevision(Revision),
    /// The first entry of a checkpoint.
    Mark { revision: Revision, next_lease: i64 },
    /// In a checkpoint, the order of a revision that did not write in key order. See [`order`].
    ///
    /// [`order`]: crate::changelog::order
    Order {
        revision: Revision,
        positions: Vec<usize>,
    },
}

/// Starts an empty payload.
pub(crate) fn payload(capacity: usize) -> BytesMut {
    payload_in(BytesMut::with_capacity(capacity))
}

/// Starts an empty payload in a reused buffer.
pub(crate) fn payload_in(mut buffer: BytesMut) -> BytesMut {
    buffer.clear();
    buffer.put_u8(FORMAT);
    buffer
}

/// Whether a payload has no entries.
pub(crate) fn is_blank(payload: &[u8]) -> bool {
    payload.len() <= 1
}

impl<'a> Entry<'a> {
    /// The revision and key, if this is a put or a delete.
    pub(crate) fn change(&self) -> Option<(Revision, &'a [u8])> {
        match self {
            Entry::Put(fields) => Some((fields.mod_revision, fields.key)),
            Entry::Delete { key, revision } => Some((*revision, key)),
            _ => None,
        }
    }

    /// Appends the entry to a payload.
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        match self {
            Entry::Put(fields) => put_encoded(out, fields.encoded),
            Entry::Delete { key, revision } => encode_delete(out, key, *revision),
            Entry::Grant { id, ttl } => {
                out.put_u8(GRANT);
                put_varint(out, id.0.cast_unsigned());
                put_varint(out, u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
            }
            Entry::Revoke(id) => {
                out.put_u8(REVOKE);
                put_varint(out, id.0.cast_unsigned());
            }
            Entry::CompactRevision(at) => {
                out.put_u8(COMPACT_REVISION);
                put_varint(out, at.get());
            }
            Entry::Mark {
                revision,
                next_lease,
            } => {
                out.put_u8(MARK);
                put_varint(out, revision.get());
                put_varint(out, next_lease.cast_unsigned());
            }
            Entry::Order {
                revision,
                positions,
            } => {
                out.put_u8(ORDER);
                put_varint(out, revision.get());
                put_varint(out, positions.len() as u64);
                positions
                    .iter()
                    .for_each(|position| put_varint(out, *position as u64));
            }
        }
    }

    fn decode(reader: &mut Reader<'a>) -> Option<Self> {
        Some(match reader.byte()? {
            PUT => Entry::Put(Fields::of(reader.slice()?)?),
            DELETE => {
                let revision = Revision::new(reader.varint()?);
                let key = reader.slice()?;
                Entry::Delete { key, revision }
            }
            GRANT => Entry::Grant {
                id: LeaseId(reader.varint()?.cast_signed()),
                ttl: Duration::from_millis(reader.varint()?),
            },
            REVOKE => Entry::Revoke(LeaseId(reader.varint()?.cast_signed())),
            COMPACT_REVISION => Entry::CompactRevision(Revision::new(reader.varint()?)),
            MARK => Entry::Mark {
                revision: Revision::new(reader.varint()?),
                next_lease: reader.varint()?.cast_signed(),
            },
            ORDER => {
                let revision = Revision::new(reader.varint()?);
                // The count is untrusted, so do not allocate for it up front.
                let positions = (0..reader.varint()?).map(|_| reader.number());
                let positions = positions.collect::<Option<_>>()?;
                Entry::Order {
                    revision,
                    positions,
                }
            }
            _ => return None,
        })
    }
}

/// Appends a put without building an [`Entry`].
pub(crate) fn encode_put(out: &mut BytesMut, record: &Record) {
    put_encoded(out, record.encoded());
}

fn put_encoded(out: &mut BytesMut, encoded: &[u8]) {
    out.put_u8(PUT);
    put_varint(out, encoded.len() as u64);
    out.put_slice(encoded);
}

/// Appends a delete without building an [`Entry`].
pub(crate) fn encode_delete(out: &mut BytesMut, key: &[u8], revision: Revision) {
    out.put_u8(DELETE);
    put_varint(out, revision.get());
    put_varint(out, key.len() as u64);
    out.put_slice(key);
}

/// An upper bound on what [`encode_delete`] writes.
pub(crate) fn delete_bytes(key: &[u8]) -> usize {
    key.len() + 16
}

/// Passes each entry to `sink` in order, with its offset in the payload. For a put, that is the
/// offset of the encoded record.
///
/// # Errors
/// `Corrupt` if the payload has another format or does not parse, or any error from `sink`.
pub(crate) fn decode<'a>(
    payload: &'a [u8],
    mut sink: impl FnMut(Entry<'a>, u64) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut reader = Reader::new(payload);
    match reader.byte() {
        Some(FORMAT) => {}
        format => {
            return Err(Error::Corrupt {
                reason: format!(
                    "payload is of format {format:02x?}, this version reads {FORMAT:02x?} only; was the log written by another version?"
                ),
            });
        }
    }
    while !reader.is_empty() {
        let at = reader.position();
        let entry = Entry::decode(&mut reader).ok_or_else(|| Error::Corrupt {
            reason: format!(
                "entry does not parse offset={at} length={}; was the log written by a later version?",
                payload.len()
            ),
        })?;
        let version_at = match &entry {
            // The record is the last field of the entry.
            Entry::Put(fields) => reader.position() - fields.encoded.len(),
            _ => at,
        };
        sink(entry, version_at as u64)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> Record {
        let create = Revision::new(7);
        let modified = Revision::new(300);
        Record::new(b"/a", b"v", create, modified, 9, LeaseId(-3))
    }

    fn samples(record: &Record) -> Vec<Entry<'_>> {
        vec![
            Entry::Put(Fields::of(record.encoded()).unwrap()),
            Entry::Delete {
                key: b"/b",
                revision: Revision::MAX,
            },
            Entry::Grant {
                id: LeaseId(i64::MIN),
                ttl: Duration::from_secs(5),
            },
            Entry::Revoke(LeaseId(4)),
            Entry::CompactRevision(Revision::new(128)),
            Entry::Mark {
                revision: Revision::new(1 << 40),
                next_lease: 12,
            },
            Entry::Order {
                revision: Revision::new(9),
                positions: vec![2, 0, 300, 1],
            },
        ]
    }

    #[test]
    fn entries_round_trip() {
        let record = record();
        let mut out = payload(0);
        samples(&record)
            .iter()
            .for_each(|entry| entry.encode(&mut out));
        let mut back = Vec::new();
        decode(&out, |entry, _| {
            back.push(entry);
            Ok(())
        })
        .unwrap();
        assert_eq!(back, samples(&record));
    }

    #[test]
    fn truncated_payload_is_rejected() {
        for sample in samples(&record()) {
            let mut out = payload(0);
            sample.encode(&mut out);
            for length in (0..out.len()).filter(|length| *length != 1) {
                let result = decode(&out[..length], |_, _| Ok(()));
                assert!(result.is_err(), "{length} bytes of {sample:?} parsed");
            }
        }
    }

    #[test]
    fn unknown_format_is_rejected() {
        let mut out = payload(0);
        Entry::Revoke(LeaseId(4)).encode(&mut out);
        decode(&out, |_, _| Ok(())).unwrap();
        out[0] += 1;
        let result = decode(&out, |_, _| Ok(()));
        assert!(matches!(result, Err(Error::Corrupt { reason }) if reason.contains("format")));
    }
}
