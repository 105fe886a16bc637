//! A segment is one file of the log: a header written once, then frames.
//!
//! ```text
//!  0  magic         8 bytes "SLUICELG"
//!  8  version       u32
//! 12  salt          u32   seeds the checksums of its frames
//! 16  sequence      u64   1 for the first; also in the file name
//! 24  epoch         u64   of the process that created it
//! 32  base          u64   last revision before its first batch, 0 when there is none
//! 40  previous end  u64   where the previous segment's data ends; anything beyond is a torn
//!                         frame, or a late write by a fenced process
//! 48  zeros         12 bytes
//! 60  crc           u32   crc32c of the 60 bytes before
//! 64  zeros up to 4096, so that frames never share a block with the header
//! ```

use bytes::{Buf, BufMut};
use crc32c::crc32c;

use super::super::Batch;
use crate::Revision;

/// The offset of the first frame.
pub(super) const FRAMES_AT: u64 = 4096;
pub(super) const HEADER_BYTES: usize = 64;
/// The format version that this build writes and reads.
pub(super) const VERSION: u32 = 1;
const MAGIC: &[u8; 8] = b"SLUICELG";
const SUFFIX: &str = ".log";

/// A segment's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) salt: u32,
    pub(super) sequence: u64,
    pub(super) epoch: u64,
    pub(super) base: Revision,
    pub(super) previous_end: u64,
}

/// Why a header cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum HeaderError {
    #[error("the segment header does not match its checksum")]
    Damaged,
    #[error("is of format version {0}, this build reads {VERSION}")]
    Version(u32),
}

impl Header {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES);
        bytes.put_slice(MAGIC);
        bytes.put_u32_le(VERSION);
        bytes.put_u32_le(self.salt);
        bytes.put_u64_le(self.sequence);
        bytes.put_u64_le(self.epoch);
        bytes.put_u64_le(self.base.get());
        bytes.put_u64_le(self.previous_end);
        bytes.put_bytes(0, 12);
        bytes.put_u32_le(crc32c(&bytes));
        bytes
    }

    pub(super) fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, HeaderError> {
        let (mut fields, mut crc) = bytes.split_at(HEADER_BYTES - 4);
        if crc.get_u32_le() != crc32c(fields) || !fields.starts_with(MAGIC) {
            return Err(HeaderError::Damaged);
        }
        fields.advance(MAGIC.len());
        let version = fields.get_u32_le();
        if version != VERSION {
            return Err(HeaderError::Version(version));
        }
        Ok(Header {
            salt: fields.get_u32_le(),
            sequence: fields.get_u64_le(),
            epoch: fields.get_u64_le(),
            base: Revision::new(fields.get_u64_le()),
            previous_end: fields.get_u64_le(),
        })
    }
}

/// The file name of a segment.
pub(super) fn name(sequence: u64) -> String {
    format!("{sequence:020}{SUFFIX}")
}

/// Parses the sequence number from a segment's file name.
pub(super) fn sequence(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(SUFFIX)?;
    (digits.len() == 20).then(|| digits.parse().ok())?
}

/// The revisions of a [`Batch`], without its payload.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchRevisions {
    pub(super) previous: Revision,
    pub(super) last: Revision,
}

impl BatchRevisions {
    pub(super) fn of(batch: &Batch) -> Self {
        BatchRevisions {
            previous: batch.previous,
            last: batch.last,
        }
    }
}

/// A segment's metadata, kept in memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct Info {
    pub(super) sequence: u64,
    pub(super) base: Revision,
    /// Where its data ends.
    pub(super) end: u64,
    pub(super) last_batch: Option<BatchRevisions>,
}

impl Info {
    /// The total size of its frames.
    pub(super) fn bytes(&self) -> u64 {
        self.end.saturating_sub(FRAMES_AT)
    }

    /// Whether a checkpoint at `at` replaces the whole segment. A last batch at `at` that uses no
    /// revision may be newer than the checkpoint, so it is not covered.
    pub(super) fn is_covered(&self, at: Revision) -> bool {
        match self.last_batch {
            Some(batch) => batch.previous < at && batch.last <= at,
            None => self.base <= at,
        }
    }
}
