//! A persistent B+tree with subtree counts. A clone copies one pointer, and a change copies only
//! the shared nodes on its path.
//!
//! The sequencer modifies one copy in place, and publishes a clone per batch. Readers never wait,
//! and a failed batch is undone by reverting to an earlier clone. Each subtree stores its *weight*
//! (live keys at the newest revision) and its *stamp* (the newest revision that changed a weight).
//! A count at an older revision visits only the subtrees that have changed since.
//!
//! Values are stored in the leaves and contain their own keys, so an entry costs only eight more
//! bytes. The tree requires only [`Weigh`] and [`Keyed`] of them.

use std::sync::Arc;

use super::heads::Heads;

mod build;

pub(crate) use build::Builder;

/// The values per leaf. Copying a leaf touches one reference count per value, so leaves are small.
/// This number fills the allocator's size classes of 320 bytes, and 160 for the heads.
const LEAF_MAX: usize = 19;
/// The children per inner node. Copies share the separators, so it can be wider.
const INNER_MAX: usize = 32;

/// The per-value numbers that the tree aggregates.
pub(crate) trait Weigh: Clone {
    /// The entry's weight at the newest revision.
    fn weight(&self) -> u64;
    /// The entry's weight at revision `at`.
    fn weight_at(&self, at: u64) -> u64;
    /// A revision since which the weight has not changed.
    fn stamp(&self) -> u64;
}

/// A value that contains its key, which must not change while it is in the tree.
pub(crate) trait Keyed {
    /// The value's key.
    fn key(&self) -> &[u8];
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Summary {
    weight: u64,
    stamp: u64,
}

#[derive(Clone, Debug)]
enum Node<V> {
    Leaf(Leaf<V>),
    Inner(Inner<V>),
}

#[derive(Debug)]
struct Leaf<V> {
    heads: Heads,
    entries: Vec<V>,
    /// The index after the last insertion, used to detect runs of ascending keys.
    next: usize,
}

#[derive(Clone, Debug)]
struct Inner<V> {
    bounds: Arc<Bounds>,
    children: Vec<Child<V>>,
}

/// The separator keys of an inner node, shared by its copies.
#[derive(Clone, Debug)]
struct Bounds {
    /// The heads of all keys but the first.
    heads: Heads,
    /// `keys[i]` is at most any key of child `i`, and greater than all of child `i - 1`. Searches
    /// ignore `keys[0]`.
    keys: Vec<Arc<[u8]>>,
}

#[derive(Clone, Debug)]
struct Child<V> {
    node: Arc<Node<V>>,
    summary: Summary,
}

/// The tree. A clone is an immutable snapshot.
#[derive(Clone, Debug)]
pub(crate) struct Tree<V> {
    root: Child<V>,
}

impl<V: Weigh + Keyed> Tree<V> {
    pub(crate) fn new() -> Self {
        Tree {
            root: Child::leaf(Leaf::new(Vec::new())),
        }
    }

    /// The value at exactly this key.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&V> {
        let mut node = self.root.node.as_ref();
        loop {
            match node {
                Node::Inner(inner) => {
                    node = inner.children.get(inner.child_index(key))?.node.as_ref()
                }
                Node::Leaf(leaf) => {
                    let at = leaf.find(key).ok()?;
                    return leaf.entries.get(at);
                }
            }
        }
    }

    /// Calls `change` with the value at `key`. If there is none, inserts the value that it returns.
    pub(crate) fn upsert(&mut self, key: &[u8], change: impl FnOnce(Option<&mut V>) -> Option<V>) {
        if let Some((bound, right)) = self.root.upsert(key, change) {
            let least = Arc::from([]);
            self.root = Child::inner(vec![least, bound], vec![self.root.clone(), right]);
        }
    }

    /// Removes a key, and returns whether it existed.
    pub(crate) fn remove(&mut self, key: &[u8]) -> bool {
        if self.get(key).is_none() {
            return false;
        }
        self.root.remove(key);
        while let Node::Inner(inner) = self.root.node.as_ref() {
            match inner.children.as_slice() {
                [only] => self.root = only.clone(),
                [] => *self = Tree::new(),
                _ => break,
            }
        }
        true
    }

    /// The weight of all keys from `start` up to `end` (exclusive; `None` is no end) as of `at`.
    pub(crate) fn count(&self, start: &[u8], end: Option<&[u8]>, at: u64) -> u64 {
        if end.is_some_and(|end| end <= start) {
            return 0;
        }
        let start = Some(start).filter(|start| !start.is_empty());
        self.root.count(start, end, at)
    }

    /// Iterates from `start` up to `end` in key order, skipping subtrees with no live key at `at`.
    pub(crate) fn range<'a>(&'a self, start: &[u8], end: Option<&'a [u8]>, at: u64) -> Walk<'a, V> {
        let mut walk = Walk {
            above: Vec::new(),
            leaf: [].iter(),
            end,
            at: Some(at),
        };
        walk.seek(&self.root, start);
        walk
    }

    /// Iterates over every entry, including deleted keys.
    pub(crate) fn iter(&self) -> Walk<'_, V> {
        self.iter_from(b"")
    }

    pub(crate) fn iter_from(&self, start: &[u8]) -> Walk<'_, V> {
        let mut walk = self.range(start, None, 0);
        walk.at = None;
        walk
    }
}

impl<V: Weigh + Keyed> Child<V> {
    fn leaf(leaf: Leaf<V>) -> Self {
        let summary = Summary {
            weight: leaf.entries.iter().map(Weigh::weight).sum(),
            stamp: leaf.entries.iter().map(Weigh::stamp).max().unwrap_or(0),
        };
        let node = Arc::new(Node::Leaf(leaf));
        Child { node, summary }
    }

    fn inner(keys: Vec<Arc<[u8]>>, children: Vec<Child<V>>) -> Self {
        let bounds = Arc::new(Bounds::new(keys));
        let inner = Inner { bounds, children };
        let summary = inner.summary();
        let node = Arc::new(Node::Inner(inner));
        Child { node, summary }
    }

    /// Like [`Tree::upsert`]. If the node splits, returns the right half and its first key.
    fn upsert(
        &mut self,
        key: &[u8],
        change: impl FnOnce(Option<&mut V>) -> Option<V>,
    ) -> Option<(Arc<[u8]>, Child<V>)> {
        match Arc::make_mut(&mut self.node) {
            Node::Leaf(leaf) => leaf.upsert(&mut self.summary, key, change),
            Node::Inner(inner) => {
                let at = inner.child_index(key);
                let child = inner.children.get_mut(at)?;
                let before = child.summary.weight;
                let Some((bound, right)) = child.upsert(key, change) else {
                    // Without a split, the summary can be updated from this child alone.
                    let after = child.summary;
                    self.summary.weight = self.summary.weight - before + after.weight;
                    self.summary.stamp = self.summary.stamp.max(after.stamp);
                    return None;
                };
                inner.change_bounds(|keys| insert_tight(keys, at + 1, bound));
                insert_tight(&mut inner.children, at + 1, right);
                let split = inner.split();
                self.summary = inner.summary();
                split
            }
        }
    }

    fn remove(&mut self, key: &[u8]) {
        match Arc::make_mut(&mut self.node) {
            Node::Leaf(leaf) => {
                if let Ok(at) = leaf.find(key) {
                    let gone = leaf.entries.remove(at);
                    leaf.heads.remove(at);
                    self.summary.weight -= gone.weight();
                }
            }
            Node::Inner(inner) => {
                let at = inner.child_index(key);
                if let Some(child) = inner.children.get_mut(at) {
                    child.remove(key);
                }
                inner.rebalance(at);
                self.summary = inner.summary();
            }
        }
    }

    fn count(&self, start: Option<&[u8]>, end: Option<&[u8]>, at: u64) -> u64 {
        if start.is_none() && end.is_none() && self.summary.stamp <= at {
            return self.summary.weight;
        }
        match self.node.as_ref() {
            Node::Leaf(leaf) => leaf
                .entries
                .iter()
                .filter(|entry| start.is_none_or(|start| start <= entry.key()))
                .filter(|entry| end.is_none_or(|end| entry.key() < end))
                .map(|entry| entry.weight_at(at))
                .sum(),
            Node::Inner(inner) => {
                let first = start.map_or(0, |key| inner.child_index(key));
                let last = end.map_or(inner.children.len(), |key| inner.child_index(key));
                let within = inner.children.iter().enumerate().skip(first);
                within
                    .take_while(|(index, _)| *index <= last)
                    .map(|(index, child)| {
                        let start = start.filter(|_| index == first);
                        let end = end.filter(|_| index == last);
                        child.count(start, end, at)
                    })
                    .sum()
            }
        }
    }

    fn len(&self) -> usize {
        match self.node.as_ref() {
            Node::Leaf(leaf) => leaf.entries.len(),
            Node::Inner(inner) => inner.children.len(),
        }
    }

    fn max(&self) -> usize {
        match self.node.as_ref() {
            Node::Leaf(_) => LEAF_MAX,
            Node::Inner(_) => INNER_MAX,
        }
    }

    /// Merges in the right neighbor, whose keys start at `bound`.
    fn absorb(&mut self, bound: Arc<[u8]>, right: Child<V>) {
        match (Arc::make_mut(&mut self.node), right.node.as_ref()) {
            (Node::Leaf(leaf), Node::Leaf(more)) => {
                leaf.entries.extend(more.entries.iter().cloned());
                leaf.rebuild_heads();
            }
            (Node::Inner(inner), Node::Inner(more)) => {
                inner.change_bounds(|keys| {
                    keys.push(bound);
                    keys.extend(more.bounds.keys.iter().skip(1).cloned());
                });
                inner.children.extend(more.children.iter().cloned());
            }
            // All leaves are at the same depth, so neighbors are of the same kind.
            _ => unreachable!("neighbours of different depth"),
        }
        self.summary.weight += right.summary.weight;
        self.summary.stamp = self.summary.stamp.max(right.summary.stamp);
    }
}

impl<V: Weigh + Keyed> Inner<V> {
    /// The index of the child that a key belongs to.
    fn child_index(&self, key: &[u8]) -> usize {
        let Bounds { heads, keys } = self.bounds.as_ref();
        // Skip the first bound, which counts as less than every key.
        let at = |index: usize| keys.get(index + 1).map_or(&b""[..], Arc::as_ref);
        match heads.search(key, at) {
            Ok(index) => index + 1,
            Err(below) => below,
        }
    }

    fn change_bounds<T>(&mut self, change: impl FnOnce(&mut Vec<Arc<[u8]>>) -> T) -> T {
        let bounds = Arc::make_mut(&mut self.bounds);
        let result = change(&mut bounds.keys);
        bounds.heads = Bounds::heads(&bounds.keys);
        result
    }

    fn summary(&self) -> Summary {
        let mut sum = Summary::default();
        for child in &self.children {
            sum.weight += child.summary.weight;
            sum.stamp = sum.stamp.max(child.summary.stamp);
        }
        sum
    }

    fn split(&mut self) -> Option<(Arc<[u8]>, Child<V>)> {
        if self.children.len() <= INNER_MAX {
            return None;
        }
        let at = self.children.len() / 2;
        let keys = self.change_bounds(|keys| keys.split_off(at));
        let bound = keys.first().cloned()?;
        Some((bound, Child::inner(keys, self.children.split_off(at))))
    }

    /// After a removal below child `at`, drops it if it is empty, or merges it if it is small.
    fn rebalance(&mut self, at: usize) {
        let Some(child) = self.children.get(at) else {
            return;
        };
        if child.len() == 0 {
            self.children.remove(at);
            self.change_bounds(|keys| drop(keys.remove(at)));
            return;
        }
        if child.len() > child.max() / 4 {
            return;
        }
        for left in [at.checked_sub(1), Some(at)].into_iter().flatten() {
            let (Some(one), Some(two)) = (self.children.get(left), self.children.get(left + 1))
            else {
                continue;
            };
            if one.len() + two.len() <= one.max() * 3 / 4 {
                let right = self.children.remove(left + 1);
                let bound = self.change_bounds(|keys| keys.remove(left + 1));
                if let Some(child) = self.children.get_mut(left) {
                    child.absorb(bound, right);
                }
                return;
            }
        }
    }
}

impl Bounds {
    fn new(keys: Vec<Arc<[u8]>>) -> Self {
        let heads = Bounds::heads(&keys);
        Bounds { heads, keys }
    }

    fn heads(keys: &[Arc<[u8]>]) -> Heads {
        Heads::of(keys.iter().skip(1).map(Arc::as_ref))
    }
}

/// Inserts with little spare capacity. Most nodes never grow again, so doubling would waste memory.
fn insert_tight<T>(values: &mut Vec<T>, at: usize, value: T) {
    if values.len() == values.capacity() {
        values.reserve_exact(INNER_MAX / 4);
    }
    values.insert(at, value);
}

impl<V: Clone> Clone for Leaf<V> {
    /// Allocates the full capacity, because a leaf is copied in order to be changed.
    fn clone(&self) -> Self {
        let mut entries = Vec::with_capacity(LEAF_MAX);
        entries.extend_from_slice(&self.entries);
        Leaf {
            heads: self.heads.clone(),
            entries,
            next: self.next,
        }
    }
}

impl<V: Weigh + Keyed> Leaf<V> {
    fn new(entries: Vec<V>) -> Self {
        let mut leaf = Leaf {
            heads: Heads::default(),
            entries,
            next: 0,
        };
        leaf.rebuild_heads();
        leaf
    }

    fn rebuild_heads(&mut self) {
        self.heads = Heads::of(self.entries.iter().map(Keyed::key));
    }

    fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let at = |index: usize| match self.entries.get(index) {
            Some(entry) => entry.key(),
            None => &b""[..],
        };
        self.heads.search(key, at)
    }

    fn upsert(
        &mut self,
        summary: &mut Summary,
        key: &[u8],
        change: impl FnOnce(Option<&mut V>) -> Option<V>,
    ) -> Option<(Arc<[u8]>, Child<V>)> {
        match self.find(key) {
            Ok(at) => {
                let value = self.entries.get_mut(at)?;
                let before = value.weight();
                let _unused = change(Some(value));
                summary.weight = summary.weight - before + value.weight();
                summary.stamp = summary.stamp.max(value.stamp());
                None
            }
            Err(at) => {
                let value = change(None)?;
                summary.weight += value.weight();
                summary.stamp = summary.stamp.max(value.stamp());
                if self.entries.len() < LEAF_MAX {
                    self.insert(at, value);
                    return None;
                }
                Some(self.split(at, value, summary))
            }
        }
    }

    fn insert(&mut self, at: usize, value: V) {
        let other = self.entries.first();
        let has_head = other.is_some_and(|other| {
            let key = value.key();
            let other = other.key();
            self.heads.insert(at, key, other, LEAF_MAX)
        });
        // Allocate exactly a full leaf.
        let spare = LEAF_MAX.saturating_sub(self.entries.len());
        self.entries.reserve_exact(spare);
        self.entries.insert(at, value);
        self.next = at + 1;
        if !has_head {
            self.rebuild_heads();
        }
    }

    /// Splits a full leaf and inserts `value` at `at`.
    ///
    /// The leaf is normally halved. During a run of ascending keys it is split at the insertion
    /// point instead, so that the run leaves full leaves behind.
    fn split(&mut self, at: usize, value: V, summary: &mut Summary) -> (Arc<[u8]>, Child<V>) {
        let is_run = at > 0 && (at == self.next || at == self.entries.len());
        let cut = if is_run { at } else { self.entries.len() / 2 };
        let mut entries = Vec::with_capacity(LEAF_MAX);
        entries.extend(self.entries.drain(cut..));
        let mut next = 0;
        if entries.is_empty() || at >= cut && !is_run {
            entries.insert(at - cut, value);
            next = at - cut + 1;
        } else {
            self.entries.insert(at, value);
            self.next = at + 1;
        }
        self.rebuild_heads();
        let right = Leaf {
            next,
            ..Leaf::new(entries)
        };
        let first = right.entries.first();
        let bound = first.map_or(Arc::from([]), |first| Arc::from(first.key()));
        let right = Child::leaf(right);
        summary.weight -= right.summary.weight;
        (bound, right)
    }
}

/// An iterator in key order.
pub(crate) struct Walk<'a, V> {
    above: Vec<std::slice::Iter<'a, Child<V>>>,
    leaf: std::slice::Iter<'a, V>,
    end: Option<&'a [u8]>,
    /// The revision being read, or `None` to include deleted keys.
    at: Option<u64>,
}

impl<'a, V: Weigh + Keyed> Walk<'a, V> {
    fn seek(&mut self, root: &'a Child<V>, start: &[u8]) {
        let mut node = root.node.as_ref();
        loop {
            match node {
                Node::Inner(inner) => {
                    let mut rest = inner.children.iter();
                    let Some(child) = rest.nth(inner.child_index(start)) else {
                        return;
                    };
                    self.above.push(rest);
                    node = child.node.as_ref();
                }
                Node::Leaf(leaf) => {
                    let (Ok(skip) | Err(skip)) = leaf.find(start);
                    self.leaf = leaf.entries.get(skip..).unwrap_or_default().iter();
                    return;
                }
            }
        }
    }

    /// The next value, ignoring `end`. This avoids the cache miss of reading its key.
    pub(crate) fn next_value(&mut self) -> Option<&'a V> {
        loop {
            let value = self.leaf.next();
            if value.is_some() || !self.advance() {
                return value;
            }
        }
    }

    /// Moves to the next leaf that may have live keys, or returns `false` at the end.
    fn advance(&mut self) -> bool {
        while let Some(level) = self.above.last_mut() {
            let Some(child) = level.next() else {
                self.above.pop();
                continue;
            };
            let summary = child.summary;
            if summary.weight == 0 && self.at.is_some_and(|at| summary.stamp <= at) {
                continue;
            }
            match child.node.as_ref() {
                Node::Inner(inner) => self.above.push(inner.children.iter()),
                Node::Leaf(leaf) => {
                    self.leaf = leaf.entries.iter();
                    return true;
                }
            }
        }
        false
    }
}

impl<'a, V: Weigh + Keyed> Iterator for Walk<'a, V> {
    type Item = (&'a [u8], &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        let value = self.next_value()?;
        let key = value.key();
        if self.end.is_some_and(|end| end <= key) {
            self.above.clear();
            self.leaf = [].iter();
            return None;
        }
        Some((key, value))
    }
}

#[cfg(test)]
mod tests;
