//! Block checksums that Sluice adds to a bbolt file in order to locate corruption.
//!
//! bbolt checksums only its meta pages, and a snapshot's SHA-256 covers the whole file. These
//! checksums cover 64 pages each. They are stored in pages on the free list, which other programs
//! may overwrite, so they are valid only while the file's transaction ID is unchanged.

use bytes::{Buf, BufMut};
use crc32c::{crc32c, crc32c_append};

use super::page::{HEADER_BYTES, Header, PAGE_BYTES};

/// The bytes covered by one checksum.
pub(super) const BLOCK_BYTES: u64 = 64 * PAGE_BYTES as u64;
const MAGIC: &[u8; 8] = b"SLUICESM";
const VERSION: u32 = 1;
const SUMS_AT: usize = HEADER_BYTES + 8 + 4 + 4 + 8 + 8;
const SUMS_PER_PAGE: usize = (PAGE_BYTES - SUMS_AT - 4) / 4;

/// The number of pages needed for the checksums of `bytes`.
pub(super) fn pages_for(bytes: u64) -> u64 {
    bytes.div_ceil(BLOCK_BYTES).div_ceil(SUMS_PER_PAGE as u64)
}

/// Computes block checksums while a file is streamed.
#[derive(Debug, Default)]
pub(super) struct Sums {
    done: Vec<u32>,
    current: u32,
    /// The bytes in the current block so far.
    bytes: u64,
}

impl Sums {
    pub(super) fn add(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let remaining = usize::try_from(BLOCK_BYTES - self.bytes).unwrap_or(usize::MAX);
            let (now, later) = bytes.split_at(remaining.min(bytes.len()));
            self.current = crc32c_append(self.current, now);
            self.bytes += now.len() as u64;
            if self.bytes == BLOCK_BYTES {
                self.done.push(std::mem::take(&mut self.current));
                self.bytes = 0;
            }
            bytes = later;
        }
    }

    /// Returns all checksums. The last block may be partial.
    pub(super) fn finish(mut self) -> Vec<u32> {
        if self.bytes > 0 {
            self.done.push(self.current);
        }
        self.done
    }
}

/// Encodes `sums` as pages numbered from `id`.
pub(super) fn encode(sums: &[u32], id: u64, txid: u64) -> Vec<Vec<u8>> {
    let pages = (id..)
        .zip(sums.chunks(SUMS_PER_PAGE))
        .zip((0_u64..).step_by(SUMS_PER_PAGE));
    let page = |((id, sums), first): ((u64, &[u32]), u64)| {
        let mut page = Vec::with_capacity(PAGE_BYTES);
        let header = Header {
            id,
            flags: 0,
            count: 0,
            overflow: 0,
        };
        header.put(&mut page);
        page.put_slice(MAGIC);
        page.put_u32_le(VERSION);
        page.put_u32_le(u32::try_from(sums.len()).unwrap_or(0));
        page.put_u64_le(txid);
        page.put_u64_le(first);
        sums.iter().for_each(|sum| page.put_u32_le(*sum));
        page.resize(PAGE_BYTES - 4, 0);
        page.put_u32_le(crc32c(&page));
        page
    };
    pages.map(page).collect()
}

/// Returns the first block number and the checksums in a page, or `None` if the page is not a
/// checksum page of transaction `txid`.
pub(super) fn decode(page: &[u8], txid: u64) -> Option<(u64, Vec<u32>)> {
    let (fields, mut crc) = page.get(..PAGE_BYTES)?.split_at(PAGE_BYTES - 4);
    let mut rest = fields.get(HEADER_BYTES..)?.strip_prefix(MAGIC)?;
    if rest.get_u32_le() != VERSION || crc.get_u32_le() != crc32c(fields) {
        return None;
    }
    let count = rest.get_u32_le() as usize;
    if rest.get_u64_le() != txid || count > SUMS_PER_PAGE {
        return None;
    }
    let first = rest.get_u64_le();
    let sums = (0..count).map(|_| rest.get_u32_le()).collect();
    Some((first, sums))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_round_trip_only_for_their_transaction() {
        let mut sums = Sums::default();
        let piece: Vec<u8> = (0..=250).collect();
        let mut bytes = 0;
        while bytes < 1200 * BLOCK_BYTES / 512 {
            sums.add(&piece);
            bytes += piece.len() as u64;
        }
        let mut all = sums.finish();
        assert_eq!(all.len() as u64, bytes.div_ceil(BLOCK_BYTES));
        all.resize(SUMS_PER_PAGE + 5, 7);
        let pages = encode(&all, 90, 2);
        assert_eq!(pages.len(), 2);
        let mut back = Vec::new();
        for page in &pages {
            let (first, sums) = decode(page, 2).unwrap();
            assert_eq!(first, back.len() as u64);
            back.extend(sums);
            assert_eq!(decode(page, 4), None);
        }
        assert_eq!(back, all);
        let mut damaged = pages[0].clone();
        damaged[100] ^= 1;
        assert_eq!(decode(&damaged, 2), None);
    }
}
