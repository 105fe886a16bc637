//! Encodes the order in which a revision changed its keys.
//!
//! The index knows which keys a revision changed, but not their order. Most revisions change one
//! key, or several in key order, so an order is stored only for the rest. It lists the position of
//! each change's key among the revision's sorted keys:
//!
//! ```text
//! written    /c /a /b
//! sorted     /a /b /c
//! positions   2  0  1
//! ```
//!
//! Checkpoints and snapshots need this. The change log and batches are in write order already.

use std::collections::BTreeMap;

use super::log::Stored;
use crate::Revision;

/// The positions of each revision that did not write in key order.
pub(crate) type Orders = BTreeMap<Revision, Vec<usize>>;

/// Returns the sorted position of each key, or `None` if the keys are sorted already.
pub(crate) fn positions(keys: &[&[u8]]) -> Option<Vec<usize>> {
    if keys.is_sorted() {
        return None;
    }
    let mut by_key: Vec<(&[u8], usize)> = keys.iter().copied().zip(0..).collect();
    by_key.sort_unstable();
    let written = by_key.iter().map(|(_, written)| *written);
    let mut by_write_order: Vec<(usize, usize)> = written.zip(0..).collect();
    by_write_order.sort_unstable();
    Some(
        by_write_order
            .into_iter()
            .map(|(_, position)| position)
            .collect(),
    )
}

/// Returns the [`Orders`] of whole revisions from the change log.
pub(crate) fn of_changes(changes: &[Stored]) -> impl Iterator<Item = (Revision, Vec<usize>)> {
    let revisions = changes.chunk_by(|one, two| one.revision == two.revision);
    revisions.filter_map(|written| {
        let [first, _, ..] = written else { return None };
        let keys: Vec<&[u8]> = written.iter().map(Stored::key).collect();
        Some((first.revision, positions(&keys)?))
    })
}

/// Reorders items from key order to write order. Returns `None` unless `positions` is a permutation
/// of them.
pub(crate) fn arrange<T>(sorted: impl Iterator<Item = T>, positions: &[usize]) -> Option<Vec<T>> {
    let mut left: Vec<Option<T>> = sorted.map(Some).collect();
    if left.len() != positions.len() {
        return None;
    }
    let take = |position: &usize| left.get_mut(*position)?.take();
    positions.iter().map(take).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn positions_restore_write_order(
            written in Just((0u8..20).collect::<Vec<_>>()).prop_shuffle(),
            count in 0usize..20,
        ) {
            let keys: Vec<[u8; 1]> = written.iter().take(count).map(|key| [*key]).collect();
            let slices: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
            let mut sorted = slices.clone();
            sorted.sort_unstable();
            match positions(&slices) {
                None => assert_eq!(sorted, slices),
                Some(positions) => {
                    assert_ne!(sorted, slices);
                    assert_eq!(arrange(sorted.into_iter(), &positions), Some(slices));
                }
            }
        }
    }

    #[test]
    fn invalid_permutation_is_rejected() {
        for positions in [&[0, 1][..], &[0, 1, 1], &[0, 1, 3], &[0, 1, 2, 3]] {
            assert_eq!(arrange("abc".chars(), positions), None, "{positions:?}");
        }
    }
}
