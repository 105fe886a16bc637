//! The keys of one index term, in order.
//!
//! Most terms have few: the pods of a node or of a ReplicaSet, or one object with a label of its
//! own. A tree would take several times their size, so they are kept in a sorted vector.

use std::collections::BTreeSet;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

/// More than the 110 pods of a full node. An insertion moves at most 2 KiB.
const FEW_MAX: usize = 128;

pub(super) enum KeySet {
    Few(Vec<Arc<str>>),
    Many(BTreeSet<Arc<str>>),
}

impl Default for KeySet {
    fn default() -> Self {
        KeySet::Few(Vec::with_capacity(1))
    }
}

impl KeySet {
    pub(super) fn len(&self) -> usize {
        match self {
            KeySet::Few(keys) => keys.len(),
            KeySet::Many(keys) => keys.len(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn insert(&mut self, key: Arc<str>) {
        match self {
            KeySet::Few(keys) if keys.len() == FEW_MAX => {
                *self = KeySet::Many(keys.drain(..).chain([key]).collect());
            }
            KeySet::Few(keys) => {
                if let Err(position) = keys.binary_search(&key) {
                    keys.insert(position, key);
                }
            }
            KeySet::Many(keys) => {
                keys.insert(key);
            }
        }
    }

    pub(super) fn remove(&mut self, key: &Arc<str>) {
        match self {
            KeySet::Few(keys) => {
                if let Ok(position) = keys.binary_search(key) {
                    keys.remove(position);
                    keys.shrink_to(2 * keys.len());
                }
            }
            KeySet::Many(keys) => {
                keys.remove(key);
            }
        }
    }

    pub(super) fn range<'a>(
        &'a self,
        bounds: (Bound<&'a str>, Bound<&'a str>),
    ) -> impl Iterator<Item = &'a Arc<str>> {
        let (few, many) = match self {
            KeySet::Few(keys) => (keys.as_slice(), None),
            KeySet::Many(keys) => (&[][..], Some(keys.range::<str, _>(bounds))),
        };
        few.iter()
            .filter(move |key| RangeBounds::<str>::contains::<str>(&bounds, key))
            .chain(many.into_iter().flatten())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_matches_a_tree_at_every_size() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut set = KeySet::default();
        let mut tree = BTreeSet::new();
        for _ in 0..1000 {
            let key: Arc<str> = rng.usize(..2 * FEW_MAX).to_string().into();
            if rng.u8(..4) == 0 {
                set.remove(&key);
                tree.remove(&key);
            } else {
                set.insert(Arc::clone(&key));
                tree.insert(Arc::clone(&key));
            }
            assert_eq!(set.len(), tree.len());
            for bounds in [
                (Bound::Included(&*key), Bound::Unbounded),
                (Bound::Unbounded, Bound::Excluded(&*key)),
            ] {
                assert!(set.range(bounds).eq(tree.range::<str, _>(bounds)));
            }
        }
        assert!(matches!(set, KeySet::Many(_)));
    }
}
