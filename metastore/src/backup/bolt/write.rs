//! Writes a bbolt file from front to back, following a plan.

use std::ops::Range;

use bytes::{BufMut, Bytes};

use super::page::{
    BRANCH, BUCKET_BYTES, BranchElement, ELEMENT_BYTES, FREELIST, HEADER_BYTES, Header, IS_BUCKET,
    LEAF, LeafElement, META, Meta, PAGE_BYTES, RowSizes,
};
use super::plan::{Branch, Bucket, Leaf, Plan, pages_of};
use super::sums::{self, Sums};
use crate::Error;

/// The transaction ID of written files. It is even, so that it belongs in meta page 0.
const TXID: u64 = 2;
/// How many bytes of values are loaded at a time.
const VALUES_BYTES: usize = 1 << 20;

/// Receives the pages.
pub(in crate::backup) type Sink<'a> = dyn FnMut(Bytes) -> Result<(), Error> + 'a;

/// A planned file, ready to be written.
pub(in crate::backup) struct Image {
    buckets: Vec<PlannedBucket>,
    root: u64,
    freelist: u64,
    sums: Range<u64>,
}

/// A bucket, and the pages that its rows will take.
struct PlannedBucket {
    bucket: Box<dyn Bucket + Send + Sync>,
    plan: Plan,
}

impl std::fmt::Debug for Image {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Image")
            .field("pages", &self.sums.end)
            .finish_non_exhaustive()
    }
}

impl Image {
    /// Plans a file of these buckets.
    pub(in crate::backup) fn of(mut buckets: Vec<Box<dyn Bucket + Send + Sync>>) -> Self {
        buckets.sort_unstable_by_key(|bucket| bucket.name());
        let mut next = 2;
        let plan = |bucket: Box<dyn Bucket + Send + Sync>| {
            let plan = Plan::of(&*bucket, &mut next);
            PlannedBucket { bucket, plan }
        };
        let buckets: Vec<_> = buckets.into_iter().map(plan).collect();
        let root = next;
        let entries = buckets.iter().map(|PlannedBucket { bucket, plan }| {
            ELEMENT_BYTES + bucket.name().len() + root_entry(plan).len()
        });
        next += pages_of(HEADER_BYTES + entries.sum::<usize>());
        let freelist = next;
        // The free list names the checksum pages and is covered by them, so each size depends on
        // the other. Iterate until both fit.
        let mut count = sums::pages_for(freelist * PAGE_BYTES as u64);
        let (freelist_pages, count) = loop {
            let list = pages_of(HEADER_BYTES + usize::try_from(count).unwrap_or(0) * 8);
            let wanted = sums::pages_for((freelist + list) * PAGE_BYTES as u64);
            if wanted <= count {
                break (list, count);
            }
            count = wanted;
        };
        let first = freelist + freelist_pages;
        Image {
            buckets,
            root,
            freelist,
            sums: first..first + count,
        }
    }

    /// The file size in bytes.
    pub(in crate::backup) fn bytes(&self) -> u64 {
        self.sums.end * PAGE_BYTES as u64
    }

    /// Passes the file to `sink` in pieces of one or more pages.
    ///
    /// # Errors
    /// Any error from `sink` or from reading the store.
    pub(in crate::backup) fn write(&self, sink: &mut Sink<'_>) -> Result<(), Error> {
        let mut sums = Sums::default();
        let mut put = |page: Vec<u8>| {
            sums.add(&page);
            sink(Bytes::from(page))
        };
        for id in [0, 1] {
            put(self.meta(id))?;
        }
        for PlannedBucket { bucket, plan } in &self.buckets {
            put_leaves(&**bucket, &plan.leaves, &mut put)?;
            for branch in &plan.branches {
                put(branch_page(&**bucket, branch))?;
            }
        }
        put(self.root_page())?;
        put(self.freelist_page())?;
        for page in sums::encode(&sums.finish(), self.sums.start, TXID) {
            sink(Bytes::from(page))?;
        }
        Ok(())
    }

    fn meta(&self, id: u64) -> Vec<u8> {
        let mut page = start_page(id, META, 0, PAGE_BYTES);
        let meta = Meta {
            page_bytes: PAGE_BYTES_U32,
            root: self.root,
            freelist: self.freelist,
            pages: self.sums.end,
            txid: TXID - id,
        };
        meta.put(&mut page);
        pad_to_page(page)
    }

    fn root_page(&self) -> Vec<u8> {
        let entries: Vec<_> = self
            .buckets
            .iter()
            .map(|PlannedBucket { bucket, plan }| (bucket.name(), root_entry(plan)))
            .collect();
        let sizes = entries.iter().map(|(name, entry)| RowSizes {
            key: name.len(),
            value: entry.len(),
        });
        let mut page = start_leaf(self.root, IS_BUCKET, sizes);
        for (name, entry) in &entries {
            page.put_slice(name.as_bytes());
            page.put_slice(entry);
        }
        pad_to_page(page)
    }

    fn freelist_page(&self) -> Vec<u8> {
        let ids = self.sums.clone();
        let count = ids.end - ids.start;
        let bytes = HEADER_BYTES + usize::try_from(count).unwrap_or(0) * 8;
        let mut page = start_page(self.freelist, FREELIST, count, bytes);
        ids.for_each(|id| page.put_u64_le(id));
        pad_to_page(page)
    }
}

const PAGE_BYTES_U32: u32 = 4096;
const _: () = assert!(PAGE_BYTES_U32 as usize == PAGE_BYTES);

/// A bucket's entry in the root: its root page number, or an inline leaf if it is empty.
fn root_entry(plan: &Plan) -> Vec<u8> {
    let mut entry = Vec::with_capacity(BUCKET_BYTES + HEADER_BYTES);
    entry.put_u64_le(plan.root.unwrap_or(0));
    entry.put_u64_le(0);
    if plan.root.is_none() {
        let empty = Header {
            id: 0,
            flags: LEAF,
            count: 0,
            overflow: 0,
        };
        empty.put(&mut entry);
    }
    entry
}

fn put_leaves(
    bucket: &dyn Bucket,
    leaves: &[Leaf],
    put: &mut dyn FnMut(Vec<u8>) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut rest = leaves;
    while let Some(first) = rest.first() {
        let mut bytes = 0;
        let count = rest.iter().take_while(|leaf| {
            // Always take the first leaf, even if it alone exceeds the limit.
            let fits = bytes == 0 || bytes + leaf.bytes <= VALUES_BYTES;
            bytes += leaf.bytes;
            fits
        });
        let (now, later) = rest.split_at(count.count());
        let end = now.last().map_or(first.rows.end, |last| last.rows.end);
        let mut values = bucket.values(first.rows.start..end)?.into_iter();
        for leaf in now {
            put(leaf_page(bucket, leaf, &mut values)?)?;
        }
        rest = later;
    }
    Ok(())
}

fn leaf_page(
    bucket: &dyn Bucket,
    leaf: &Leaf,
    values: &mut dyn Iterator<Item = Bytes>,
) -> Result<Vec<u8>, Error> {
    let sizes = leaf.rows.clone().map(|row| bucket.sizes(row));
    let mut page = start_leaf(leaf.id, 0, sizes);
    for row in leaf.rows.clone() {
        bucket.put_key(row, &mut page);
        let value = values.next().unwrap_or_default();
        if value.len() != bucket.sizes(row).value {
            return Err(Error::Corrupt {
                reason: format!(
                    "a value has {} bytes where its key says {}; restart the store",
                    value.len(),
                    bucket.sizes(row).value
                ),
            });
        }
        page.put_slice(&value);
    }
    Ok(pad_to_page(page))
}

/// Encodes the header and elements of a leaf. The caller appends the keys and values.
fn start_leaf(id: u64, flags: u32, sizes: impl Iterator<Item = RowSizes> + Clone) -> Vec<u8> {
    let count = sizes.clone().count();
    let mut at = HEADER_BYTES + count * ELEMENT_BYTES;
    let bytes = at + sizes.clone().map(RowSizes::total).sum::<usize>();
    let mut page = start_page(id, LEAF, count as u64, bytes);
    for (index, row) in sizes.enumerate() {
        LeafElement::put(index, flags, at, row, &mut page);
        at += row.total();
    }
    page
}

fn branch_page(bucket: &dyn Bucket, branch: &Branch) -> Vec<u8> {
    let count = branch.children.len();
    let mut page = start_page(branch.id, BRANCH, count as u64, branch.bytes);
    let mut at = HEADER_BYTES + count * ELEMENT_BYTES;
    for (index, child) in branch.children.iter().enumerate() {
        let key = bucket.sizes(child.row).key;
        BranchElement::put(index, at, key, child.id, &mut page);
        at += key;
    }
    for child in &branch.children {
        bucket.put_key(child.row, &mut page);
    }
    pad_to_page(page)
}

/// Starts a page that will use `bytes`. The count always fits: a 4 KiB page holds at most 255
/// elements, and a free list that overflowed it would mean terabytes of data.
fn start_page(id: u64, flags: u16, count: u64, bytes: usize) -> Vec<u8> {
    let overflow = pages_of(bytes) - 1;
    let mut page = Vec::with_capacity(bytes.next_multiple_of(PAGE_BYTES));
    let header = Header {
        id,
        flags,
        count: u16::try_from(count).unwrap_or(u16::MAX),
        overflow: u32::try_from(overflow).unwrap_or(u32::MAX),
    };
    header.put(&mut page);
    page
}

fn pad_to_page(mut page: Vec<u8>) -> Vec<u8> {
    page.resize(page.len().next_multiple_of(PAGE_BYTES), 0);
    page
}
