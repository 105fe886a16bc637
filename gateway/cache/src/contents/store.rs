//! The current objects in key order, with an index by label and node.

use std::sync::Arc;

use foldhash::HashMap;

use super::bases::compact;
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

/// A version that has left the store.
pub(crate) struct Removed {
    pub(super) object: Arc<Object>,
    /// The memory that the store no longer counts. That includes a base which has no user left.
    pub(super) released_bytes: u64,
}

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

    pub(crate) fn raw_bytes(&self) -> u64 {
        self.raw_bytes
    }

    pub(crate) fn held_bytes(&self) -> u64 {
        self.charge.bytes()
    }

    /// Returns the object as it is stored, and the version that it replaces.
    pub(crate) fn put(
        &mut self,
        codec: &Codec,
        object: &Arc<Object>,
    ) -> (Arc<Object>, Option<Removed>) {
        let object = compact(&self.objects, object);
        let key = Arc::clone(&object.key);
        let old = self.objects.insert(key, Arc::clone(&object));
        // The new version comes first, so that a base which both use stays with the store.
        self.acquire(&object);
        let old = old.map(|old| self.release(old));
        match old.as_ref().map(|old| &*old.object) {
            Some(old) if Term::indexed(codec, old).eq(Term::indexed(codec, &object)) => {}
            Some(old) => {
                self.unindex(codec, old);
                self.index(codec, &object);
            }
            None => self.index(codec, &object),
        }
        (object, old)
    }

    pub(super) fn remove(&mut self, codec: &Codec, key: &str) -> Option<Removed> {
        let old = self.objects.remove(key)?;
        self.unindex(codec, &old);
        Some(self.release(old))
    }

    /// A base counts once, for as long as any current object uses it.
    fn acquire(&mut self, object: &Object) {
        let is_first_user = object.stored.base().is_some_and(|base| base.add_user());
        self.raw_bytes += object.stored.len() as u64;
        self.charge.add(object_bytes(object, is_first_user));
    }

    fn release(&mut self, object: Arc<Object>) -> Removed {
        let is_last_user = object.stored.base().is_some_and(|base| base.remove_user());
        let released_bytes = object_bytes(&object, is_last_user);
        self.raw_bytes -= object.stored.len() as u64;
        self.charge.release(released_bytes);
        Removed {
            object,
            released_bytes,
        }
    }

    fn index(&mut self, codec: &Codec, object: &Object) {
        for term in Term::indexed(codec, object) {
            let keys = self.index.entry(term).or_default();
            self.charge.add(entry_bytes(keys.is_empty()));
            keys.insert(Arc::clone(&object.key));
        }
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

fn object_bytes(object: &Object, with_base: bool) -> u64 {
    if with_base {
        object.held_bytes()
    } else {
        object.own_bytes()
    }
}

fn entry_bytes(is_only_entry: bool) -> u64 {
    ENTRY_BYTES + if is_only_entry { SET_BYTES } else { 0 }
}
