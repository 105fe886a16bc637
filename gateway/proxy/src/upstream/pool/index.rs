//! The connections of a pool, indexed so that a request never looks at a full one.
//!
//! The oldest connection with a free stream comes first. When the load falls, the newest ones
//! therefore empty and can be closed.

use std::collections::BTreeMap;

use sluice_core::runtime::workers::WorkerId;

/// Connections by their number, which counts up as they are opened.
pub(super) struct Index<C> {
    all: BTreeMap<u64, Entry<C>>,
    /// Those with a free stream, for each worker.
    free: Vec<(WorkerId, BTreeMap<u64, C>)>,
}

/// A connection, and the worker that it belongs to.
struct Entry<C> {
    worker: WorkerId,
    connection: C,
}

impl<C: Clone> Index<C> {
    pub(super) fn new() -> Self {
        Index {
            all: BTreeMap::new(),
            free: Vec::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn get(&self, number: u64) -> Option<&C> {
        self.all.get(&number).map(|entry| &entry.connection)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &C> {
        self.all.values().map(|entry| &entry.connection)
    }

    /// The connections with a free stream, those of the worker `here` first.
    pub(super) fn free(&self, here: WorkerId) -> impl Iterator<Item = &C> {
        let own = self.free.iter().filter(move |(worker, _)| *worker == here);
        let others = self.free.iter().filter(move |(worker, _)| *worker != here);
        own.chain(others).flat_map(|(_, free)| free.values())
    }

    pub(super) fn insert(&mut self, number: u64, worker: WorkerId, connection: C) {
        if self.free.iter().all(|(known, _)| *known != worker) {
            self.free.push((worker, BTreeMap::new()));
        }
        self.all.insert(number, Entry { worker, connection });
        self.set_free(number, true);
    }

    /// Does nothing for a connection that has been removed.
    pub(super) fn set_free(&mut self, number: u64, is_free: bool) {
        if let Some(Entry { worker, connection }) = self.all.get(&number)
            && let Some((_, free)) = self.free.iter_mut().find(|(known, _)| known == worker)
        {
            if is_free {
                free.insert(number, connection.clone());
            } else {
                free.remove(&number);
            }
        }
    }

    pub(super) fn remove(&mut self, number: u64) {
        self.set_free(number, false);
        self.all.remove(&number);
    }
}

#[cfg(test)]
mod tests {
    use sluice_core::runtime::workers::here;

    use super::*;

    #[test]
    fn a_search_sees_only_free_connections_and_the_oldest_first() {
        let mut index = Index::new();
        for number in 0..2000 {
            index.insert(number, here(), number);
            index.set_free(number, false);
        }
        index.remove(5);
        for number in [1999, 5, 700, 8] {
            index.set_free(number, true);
        }
        index.remove(8);
        assert_eq!(Vec::from_iter(index.free(here()).copied()), [700, 1999]);
        assert_eq!(index.len(), 1998);
    }
}
