//! The current objects in key order, with an index by label and node.

use std::sync::Arc;

use foldhash::HashMap;

use super::key_set::KeySet;
use crate::budget::{Budget, Charge, Use};
use crate::codec::Codec;
use crate::object::Object;
use crate::selector::{KeyRange, Selector, Term};

/// A persistent tree: a clone is a snapshot, takes constant time and never blocks the feed.
pub(crate) type Objects = imbl::OrdMap<Arc<str>, Arc<Object>>;

/// Index lookups hold the lock. With more candidates, a scan of a snapshot is used instead.
const CANDIDATES_MAX: usize = 4096;

/// The memory of one key in a set, and of a set's slot in the index.
const ENTRY_BYTES: u64 = 28;
const SET_BYTES: u64 = 80;

pub(crate) struct Store {
    objects: Objects,
    index: HashMap<Term, KeySet>,
    raw_bytes: u64,
    charge: Charge,
}

impl Store {
    pub(crate) fn new(budget: &Arc<Budget>) -> Self {
        Store {
            objects: Objects::new(),
            index: HashMap::default(),
            raw_bytes: 0,
            charge: budget.charge(Use::Loading),
        }
    }

    pub(super) fn loaded(mut self) -> Self {
        let mut charge = self.charge.budget().charge(Use::Objects);
        charge.add(self.charge.bytes());
        self.charge = charge;
        self
    }

    /// Drops the objects. Those that a response still holds stay charged.
    pub(super) fn retire(self) {
        let budget = Arc::clone(self.charge.budget());
        drop(self.charge);
        for object in self.objects.values() {
            object.charge_as_retained(&budget);
        }
    }

    pub(crate) fn objects(&self) -> &Objects {
        &self.objects
    }

    pub(super) fn raw_bytes(&self) -> u64 {
        self.raw_bytes
    }

    pub(crate) fn held_bytes(&self) -> u64 {
        self.charge.bytes()
    }

    /// Returns the version that it replaces.
    pub(crate) fn put(&mut self, codec: &Codec, object: &Arc<Object>) -> Option<Arc<Object>> {
        let old = self
            .objects
            .insert(Arc::clone(&object.key), Arc::clone(object));
        self.raw_bytes += object.bytes.len() as u64;
        self.charge.add(object.held_bytes());
        if let Some(old) = &old {
            self.release(old);
            if Term::indexed(codec, old).eq(Term::indexed(codec, object)) {
                return Some(Arc::clone(old));
            }
            self.unindex(codec, old);
        }
        for term in Term::indexed(codec, object) {
            let keys = self.index.entry(term).or_default();
            self.charge.add(entry_bytes(keys.is_empty()));
            keys.insert(Arc::clone(&object.key));
        }
        old
    }

    pub(super) fn remove(&mut self, codec: &Codec, key: &str) -> Option<Arc<Object>> {
        let old = self.objects.remove(key)?;
        self.release(&old);
        self.unindex(codec, &old);
        Some(old)
    }

    fn release(&mut self, object: &Object) {
        self.raw_bytes -= object.bytes.len() as u64;
        self.charge.release(object.held_bytes());
    }

    fn unindex(&mut self, codec: &Codec, object: &Object) {
        for term in Term::indexed(codec, object) {
            let Some(keys) = self.index.get_mut(&term) else {
                continue;
            };
            keys.remove(&object.key);
            self.charge.release(entry_bytes(keys.is_empty()));
            if keys.is_empty() {
                self.index.remove(&term);
            }
        }
    }

    /// A short list that includes every match in `keys`, if the index has one.
    pub(super) fn candidates(
        &self,
        selector: &Selector,
        keys: &KeyRange,
    ) -> Option<Vec<Arc<Object>>> {
        if selector.is_single_key() {
            return None;
        }
        let sets = selector.index_terms().map(|term| self.index.get(&term));
        let Some(smallest) = sets.min_by_key(|set| set.map_or(0, KeySet::len))? else {
            return Some(Vec::new());
        };
        let in_range = || smallest.range(keys.bounds());
        if in_range().nth(CANDIDATES_MAX).is_some() {
            return None;
        }
        Some(
            in_range()
                .filter_map(|key| self.objects.get(key).cloned())
                .collect(),
        )
    }
}

fn entry_bytes(is_only_entry: bool) -> u64 {
    ENTRY_BYTES + if is_only_entry { SET_BYTES } else { 0 }
}
