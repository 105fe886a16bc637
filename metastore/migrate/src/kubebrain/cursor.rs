//! Chooses the ranges of a paged scan.
//!
//! The TiKV client sends a scan to every region of its range, and each returns a whole page. Scanning
//! to the end of the span each time would take quadratic time, so a range ends with the prefix that
//! the previous page's keys had in common.

use bytes::Bytes;

use crate::side::Span;

pub(super) struct Cursor {
    start: Bytes,
    end: Bytes,
    /// The next range holds only keys that share this many bytes with `start`.
    depth: usize,
}

impl Cursor {
    pub(super) fn new(start: Bytes, end: Bytes) -> Self {
        let depth = start.len();
        Cursor { start, end, depth }
    }

    /// The next range to scan; `None` at the end.
    pub(super) fn range(&self) -> Option<(Bytes, Bytes)> {
        (self.start < self.end).then(|| (self.start.clone(), self.range_end()))
    }

    fn range_end(&self) -> Bytes {
        let shared = self.start.get(..self.depth).unwrap_or(&self.start);
        let end = Span::prefix(shared).end;
        end.filter(|end| *end < self.end)
            .unwrap_or_else(|| self.end.clone())
    }

    /// Moves past the keys that a scan of [`Cursor::range`] with `limit` has returned.
    pub(super) fn advance(&mut self, keys: &[Vec<u8>], limit: usize) {
        match keys {
            [first, .., last] if keys.len() >= limit => {
                self.depth = first.iter().zip(last).take_while(|(a, b)| a == b).count();
                self.start = [last.as_slice(), b"\0"].concat().into();
            }
            _ => {
                self.start = self.range_end();
                self.depth = self.start.len().saturating_sub(1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_key_is_read_once_and_most_ranges_are_narrow() {
        let pods = (0..5000).map(|n| format!("/r/pods/ns-{}/pod-{n}", n % 37).into_bytes());
        let odd: [&[u8]; 6] = [b"/", b"/\xff", b"/\xff\xff\0", b"/r", b"/r\0", b"/r/z\xff"];
        let all: BTreeSet<Vec<u8>> = pods.chain(odd.map(<[u8]>::to_vec)).collect();
        for limit in [2, 50, 10_000] {
            let mut cursor = Cursor::new("/".into(), "0".into());
            let mut read = Vec::new();
            let mut covered = 0;
            while let Some((start, end)) = cursor.range() {
                let range = all.range(start.to_vec()..end.to_vec());
                covered += range.clone().count();
                let page: Vec<Vec<u8>> = range.take(limit).cloned().collect();
                cursor.advance(&page, limit);
                read.extend(page);
            }
            assert!(read.iter().eq(&all), "{limit}");
            // Scans to the end of the span would cover 50 times the keys.
            assert!(limit != 50 || covered < 15 * all.len(), "{covered}");
        }
    }
}
