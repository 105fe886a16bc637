//! Searches the keys of a tree node without reading them all.
//!
//! Keys share long prefixes and are scattered over the heap, so each comparison costs a cache miss
//! or two. A node therefore stores the length of its keys' common prefix, and each key's *head*:
//! the next eight bytes, as a number. A search compares heads, and reads a key only if its head is
//! equal.

use std::cmp::Ordering;

/// The heads of one node's keys, in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Heads {
    /// The length of a prefix that all keys share.
    common: usize,
    /// The next eight bytes of each key, big-endian and padded with zeros.
    heads: Vec<u64>,
}

/// How a key compares with the common prefix.
enum Probe {
    /// It sorts before or after all keys of the node.
    Outside(Ordering),
    /// It has the prefix, followed by this head.
    Head(u64),
}

impl Heads {
    /// Computes the heads of keys in ascending order.
    pub(crate) fn of<'a>(keys: impl Iterator<Item = &'a [u8]> + Clone) -> Self {
        let first = keys.clone().next().unwrap_or_default();
        let last = keys.clone().last().unwrap_or_default();
        let pairs = first.iter().zip(last);
        let common = pairs.take_while(|(one, two)| one == two).count();
        Heads {
            common,
            heads: keys.map(|key| head(key, common)).collect(),
        }
    }

    /// How many heads fit without reallocating.
    #[cfg(test)]
    pub(crate) fn capacity(&self) -> usize {
        self.heads.capacity()
    }

    /// Like `binary_search`. `at` returns the key at an index.
    pub(crate) fn search<'a>(
        &self,
        key: &[u8],
        at: impl Fn(usize) -> &'a [u8],
    ) -> Result<usize, usize> {
        if self.heads.is_empty() {
            return Err(0);
        }
        let head = match self.probe(key, at(0)) {
            Probe::Outside(Ordering::Less) => return Err(0),
            Probe::Outside(_) => return Err(self.heads.len()),
            Probe::Head(head) => head,
        };
        let mut least = self.heads.partition_point(|noted| *noted < head);
        let equal = self.heads.get(least..).unwrap_or_default();
        let mut past = least + equal.partition_point(|noted| *noted == head);
        while least < past {
            let middle = least.midpoint(past);
            match at(middle).cmp(key) {
                Ordering::Less => least = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => past = middle,
            }
        }
        Err(least)
    }

    /// Adds the head of a key inserted at `index`, in a node of at most `most` keys. `other` is any
    /// existing key. Returns `false` if the key lacks the common prefix, so that the heads must be
    /// rebuilt.
    pub(crate) fn insert(&mut self, index: usize, key: &[u8], other: &[u8], most: usize) -> bool {
        match self.probe(key, other) {
            Probe::Head(head) if !self.heads.is_empty() => {
                let spare = most.saturating_sub(self.heads.len());
                self.heads.reserve_exact(spare);
                self.heads.insert(index, head);
                true
            }
            _ => false,
        }
    }

    pub(crate) fn remove(&mut self, index: usize) {
        self.heads.remove(index);
    }

    fn probe(&self, key: &[u8], other: &[u8]) -> Probe {
        let shared = other.get(..self.common).unwrap_or(other);
        let start = key.get(..self.common).unwrap_or(key);
        match start.cmp(shared) {
            Ordering::Equal => Probe::Head(head(key, self.common)),
            outside => Probe::Outside(outside),
        }
    }
}

fn head(key: &[u8], common: usize) -> u64 {
    let rest = key.get(common..).unwrap_or_default();
    if let Some(eight) = rest.first_chunk::<8>() {
        return u64::from_be_bytes(*eight);
    }
    let mut filled = [0; 8];
    filled
        .iter_mut()
        .zip(rest)
        .for_each(|(to, from)| *to = *from);
    u64::from_be_bytes(filled)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        // A small alphabet that includes zero gives many shared prefixes and equal heads.
        let part = |most| prop::collection::vec(prop::sample::select(vec![0u8, 1, 255]), 0..most);
        (
            prop::sample::select(vec!["", "/registry/", "/registry/pods/x"]),
            part(12),
        )
            .prop_map(|(start, rest)| [start.as_bytes(), &rest].concat())
    }

    proptest! {
        #[test]
        fn finds_what_a_plain_search_finds(
            keys in prop::collection::btree_set(key(), 0..20),
            probes in prop::collection::vec(key(), 20),
            added in key(),
        ) {
            let mut keys: Vec<Vec<u8>> = keys.into_iter().collect();
            let mut heads = Heads::of(keys.iter().map(Vec::as_slice));
            let check = |heads: &Heads, keys: &[Vec<u8>]| {
                for probe in keys.iter().chain(&probes) {
                    let given = heads.search(probe, |index| &keys[index]);
                    assert_eq!(given, keys.binary_search(probe));
                }
            };
            check(&heads, &keys);
            if let Err(index) = keys.binary_search(&added) {
                let other = keys.first().cloned().unwrap_or_default();
                let is_noted = heads.insert(index, &added, &other, 20);
                keys.insert(index, added);
                if !is_noted {
                    heads = Heads::of(keys.iter().map(Vec::as_slice));
                }
                check(&heads, &keys);
                heads.remove(index);
                keys.remove(index);
                check(&heads, &keys);
            }
        }
    }
}
