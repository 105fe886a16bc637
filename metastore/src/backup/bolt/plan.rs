//! Assigns rows to pages before anything is written.
//!
//! Leaves are filled in row order, then levels of branches are added until one page is left. Only
//! sizes and row numbers are needed, so a plan takes a few bytes per page however large the values
//! are.

use std::ops::Range;

use bytes::Bytes;

use super::page::{ELEMENT_BYTES, HEADER_BYTES, PAGE_BYTES, RowSizes};
use crate::Error;

/// The rows of one bucket, in ascending key order. No key is empty.
pub(in crate::backup) trait Bucket {
    fn name(&self) -> &'static str;

    fn rows(&self) -> usize;

    fn sizes(&self, row: usize) -> RowSizes;

    fn put_key(&self, row: usize, out: &mut Vec<u8>);

    /// Returns the values of these rows. May block on disk reads.
    ///
    /// # Errors
    /// Any error from reading the store.
    fn values(&self, rows: Range<usize>) -> Result<Vec<Bytes>, Error>;
}

/// A leaf page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Leaf {
    pub(super) id: u64,
    pub(super) rows: Range<usize>,
    /// The bytes used in the page.
    pub(super) bytes: usize,
}

/// A branch page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Branch {
    pub(super) id: u64,
    pub(super) children: Vec<Child>,
    pub(super) bytes: usize,
}

/// A branch's reference to a child page: its first row and page number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Child {
    pub(super) row: usize,
    pub(super) id: u64,
}

/// The pages of one bucket.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) leaves: Vec<Leaf>,
    /// Ordered by level, with the root last.
    pub(super) branches: Vec<Branch>,
    /// `None` for a bucket without rows, which has no pages.
    pub(super) root: Option<u64>,
}

pub(super) fn pages_of(bytes: usize) -> u64 {
    bytes.div_ceil(PAGE_BYTES).max(1) as u64
}

impl Plan {
    /// Plans a bucket starting at page `next`, and advances `next` past it.
    pub(super) fn of(bucket: &dyn Bucket, next: &mut u64) -> Self {
        let leaves = plan_leaves(bucket, next);
        let mut level: Vec<Child> = leaves
            .iter()
            .map(|leaf| Child {
                row: leaf.rows.start,
                id: leaf.id,
            })
            .collect();
        let mut branches = Vec::new();
        while level.len() > 1 {
            let above = plan_branches(bucket, &level, next);
            level = above
                .iter()
                .filter_map(|branch| {
                    let row = branch.children.first()?.row;
                    Some(Child { row, id: branch.id })
                })
                .collect();
            branches.extend(above);
        }
        Plan {
            leaves,
            branches,
            root: level.first().map(|root| root.id),
        }
    }
}

fn plan_leaves(bucket: &dyn Bucket, next: &mut u64) -> Vec<Leaf> {
    let mut leaves = Vec::new();
    let mut start = 0;
    let mut bytes = HEADER_BYTES;
    let mut close = |rows: Range<usize>, bytes: usize| {
        if !rows.is_empty() {
            leaves.push(Leaf {
                id: *next,
                rows,
                bytes,
            });
            *next += pages_of(bytes);
        }
    };
    for row in 0..bucket.rows() {
        let size = ELEMENT_BYTES + bucket.sizes(row).total();
        // A row larger than a page gets a leaf of its own, with overflow pages.
        if bytes + size > PAGE_BYTES {
            close(start..row, bytes);
            start = row;
            bytes = HEADER_BYTES;
        }
        bytes += size;
    }
    close(start..bucket.rows(), bytes);
    leaves
}

fn plan_branches(bucket: &dyn Bucket, below: &[Child], next: &mut u64) -> Vec<Branch> {
    let mut branches: Vec<Branch> = Vec::new();
    let size_of = |child: &Child| ELEMENT_BYTES + bucket.sizes(child.row).key;
    for (at, child) in below.iter().enumerate() {
        let size = size_of(child);
        // Every branch needs two children, so the last two stay together: bbolt panics when it
        // rebalances a page without a sibling.
        let needed = match below.get(at + 1..) {
            // The last child always joins the open branch.
            Some([]) => None,
            Some([last]) => Some(size + size_of(last)),
            _ => Some(size),
        };
        let full = branches.last().is_none_or(|open| {
            open.children.len() > 1 && needed.is_some_and(|it| open.bytes + it > PAGE_BYTES)
        });
        if full {
            branches.push(Branch {
                id: 0,
                children: Vec::new(),
                bytes: HEADER_BYTES,
            });
        }
        if let Some(open) = branches.last_mut() {
            open.children.push(*child);
            open.bytes += size;
        }
    }
    for branch in &mut branches {
        branch.id = *next;
        *next += pages_of(branch.bytes);
    }
    branches
}
