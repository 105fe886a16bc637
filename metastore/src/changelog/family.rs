//! Groups keys by prefix, so that watchers can skip unrelated events without comparing keys.
//!
//! A key's *family* is its prefix up to the third slash, such as `/registry/pods/`. A watch within
//! one family skips another family's event by comparing two integers, skips a whole chunk by
//! testing one bit, and is not woken for it. A key with fewer slashes is its own family. This is
//! only a prefilter: it never excludes an event that could match.

use std::hash::{BuildHasher, Hasher};

use foldhash::fast::FixedState;

use crate::KeyRange;

/// The number of slots that families hash to, one per bit of a [`Mask`]. A cluster has about 70
/// built-in resources, so most get their own.
pub(crate) const SLOTS: usize = 128;

/// A set of slots.
pub(crate) type Mask = u128;

/// The hash of a family's prefix. Collisions are rare and harmless.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Family(u64);

impl Family {
    pub(crate) fn of(key: &[u8]) -> Self {
        let mut hasher = FixedState::default().build_hasher();
        hasher.write(key.get(..prefix_len(key)).unwrap_or(key));
        Family(hasher.finish())
    }

    /// Returns the family if all keys in the range share one.
    pub(crate) fn of_range(range: &KeyRange) -> Option<Self> {
        match range {
            KeyRange::Key(key) => Some(Family::of(key)),
            KeyRange::Between(start, end) => {
                let prefix = start.get(..prefix_len(start))?;
                if !prefix.ends_with(b"/") || slashes(prefix) < DEPTH {
                    return None;
                }
                let whole = KeyRange::prefix(prefix);
                let inside = whole.end().is_some_and(|least| end.as_ref() <= least);
                inside.then(|| Family::of(start))
            }
            KeyRange::From(_) | KeyRange::All => None,
        }
    }

    pub(crate) fn slot(self) -> usize {
        usize::try_from(self.0 % (SLOTS as u64)).unwrap_or(0)
    }

    pub(crate) fn mask(self) -> Mask {
        1 << self.slot()
    }
}

/// The number of slashes in a family's prefix.
const DEPTH: usize = 3;

fn slashes(bytes: &[u8]) -> usize {
    bytes.iter().filter(|byte| **byte == b'/').count()
}

/// The length up to and including the third slash, or of the whole key.
fn prefix_len(key: &[u8]) -> usize {
    let mut slash_positions = key.iter().enumerate().filter(|(_, byte)| **byte == b'/');
    slash_positions
        .nth(DEPTH - 1)
        .map_or(key.len(), |(at, _)| at + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    #[test]
    fn a_range_has_a_family_only_if_all_its_keys_do() {
        let pods = Some(Family::of(b"/registry/pods/a/x"));
        for prefix in ["/registry/pods/", "/registry/pods/a/", "/registry/pods/a"] {
            let range = KeyRange::prefix(prefix.as_bytes());
            assert_eq!(Family::of_range(&range), pods, "{prefix}");
        }
        for prefix in ["/registry/pods", "/registry/", "", "a", "/registry/pod"] {
            let range = KeyRange::prefix(prefix.as_bytes());
            assert_eq!(Family::of_range(&range), None, "{prefix}");
        }
        let wide = KeyRange::Between(
            Bytes::from_static(b"/registry/pods/"),
            Bytes::from_static(b"/registry/pods0z"),
        );
        assert_eq!(Family::of_range(&wide), None);
        let key = KeyRange::Key(Bytes::from_static(b"compact_rev_key"));
        assert_eq!(Family::of_range(&key), Some(Family::of(b"compact_rev_key")));
    }
}
