//! Chooses the batches that go when a class of callers has filled its part of the bin. No I/O.
//!
//! The heaviest user loses their oldest batch. A user's largest batch does not count towards their
//! weight: in a full bin, the deletion of one large namespace would otherwise evict itself.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

/// A batch that may be evicted. Older batches have lower keys, and no two have the same.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a, K> {
    pub(super) user: &'a str,
    pub(super) key: K,
    pub(super) size: u64,
}

/// The batches of one user.
struct User<K> {
    by_age: BTreeSet<K>,
    by_size: BTreeSet<(u64, K)>,
    total: u64,
}

/// The highest rank loses a batch. Among users of equal weight, that is the oldest batch.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank<K> {
    weight: u64,
    oldest: Reverse<K>,
}

impl<K: Copy + Ord> User<K> {
    /// `None` without batches.
    fn rank(&self) -> Option<Rank<K>> {
        let (largest, _) = self.by_size.last()?;
        Some(Rank {
            weight: self.total - largest,
            oldest: Reverse(*self.by_age.first()?),
        })
    }
}

/// Knows which batch goes next. It follows each change, so that no deletion has to scan a full bin.
/// It holds only the catalog's batches, and so has the catalog's bound.
pub(super) struct Victims<K> {
    users: HashMap<String, User<K>>,
    ranks: BTreeSet<Rank<K>>,
}

impl<K> Default for Victims<K> {
    fn default() -> Self {
        Victims {
            users: HashMap::new(),
            ranks: BTreeSet::new(),
        }
    }
}

impl<K: Copy + Ord> Victims<K> {
    pub(super) fn add(&mut self, batch: Candidate<'_, K>) {
        self.change(batch.user, |user| {
            user.by_age.insert(batch.key);
            user.by_size.insert((batch.size, batch.key));
            user.total += batch.size;
        });
    }

    /// `batch` must be as it was added.
    pub(super) fn remove(&mut self, batch: Candidate<'_, K>) {
        self.change(batch.user, |user| {
            user.by_age.remove(&batch.key);
            user.by_size.remove(&(batch.size, batch.key));
            user.total -= batch.size;
        });
    }

    /// The batch to evict first.
    pub(super) fn first(&self) -> Option<K> {
        self.ranks.last().map(|rank| rank.oldest.0)
    }

    fn change(&mut self, name: &str, change: impl FnOnce(&mut User<K>)) {
        let user = self.users.entry(name.to_owned()).or_insert_with(|| User {
            by_age: BTreeSet::new(),
            by_size: BTreeSet::new(),
            total: 0,
        });
        if let Some(rank) = user.rank() {
            self.ranks.remove(&rank);
        }
        change(user);
        if let Some(rank) = user.rank() {
            self.ranks.insert(rank);
        } else {
            self.users.remove(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_user_goes_first_and_one_large_batch_last() {
        let batches = [
            ("admin", "precious", 1),
            ("tenant", "first", 10),
            ("tenant", "second", 10),
            ("tenant", "third", 10),
            ("other", "namespace", 50),
        ];
        let candidate = |key: usize| {
            let (user, _, size) = batches[key];
            Candidate { user, key, size }
        };
        let mut victims = Victims::default();
        (0..batches.len()).for_each(|key| victims.add(candidate(key)));
        let mut order = Vec::new();
        while let Some(key) = victims.first() {
            victims.remove(candidate(key));
            order.push(batches[key].1);
        }
        assert_eq!(order, ["first", "second", "precious", "third", "namespace"]);
        assert!(victims.users.is_empty());
    }
}
