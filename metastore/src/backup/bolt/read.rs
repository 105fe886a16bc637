//! Reads an untrusted bbolt file page by page.
//!
//! Only one page per level is in memory. A page may be visited only once, so a crafted file cannot
//! cause a loop, and keys must ascend across a bucket. The first error is returned with its offset.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::page::{
    BRANCH, BUCKET_BYTES, BranchElement, ELEMENT_BYTES, FREELIST, HEADER_BYTES, Header, IS_BUCKET,
    LEAF, LeafElement, META_BYTES, Meta, NO_FREELIST,
};
use super::sums;

/// The limit for a page with its overflow pages, far above any request size limit.
const PAGE_BYTES_MAX: u64 = 256 << 20;
/// Deeper than a binary tree over a whole disk would be.
const DEPTH_MAX: usize = 48;

/// Why a file cannot be read.
#[derive(Debug)]
pub(in crate::backup) enum ReadError {
    /// The offset and a description of the corruption.
    Corrupt(u64, String),
    Io(io::Error),
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        ReadError::Io(error)
    }
}

fn corrupt<T>(offset: u64, what: impl Into<String>) -> Result<T, ReadError> {
    Err(ReadError::Corrupt(offset, what.into()))
}

/// A key and its value.
pub(in crate::backup) struct Entry<'a> {
    /// The key's offset in the file. The value follows it.
    pub(in crate::backup) offset: u64,
    pub(in crate::backup) key: &'a [u8],
    pub(in crate::backup) value: &'a [u8],
}

impl Entry<'_> {
    /// The value's offset in the file.
    pub(in crate::backup) fn value_at(&self) -> u64 {
        self.offset + self.key.len() as u64
    }
}

/// A top-level bucket.
#[derive(Debug)]
pub(in crate::backup) struct BucketRef {
    pub(in crate::backup) name: Vec<u8>,
    location: BucketRoot,
}

#[derive(Debug)]
enum BucketRoot {
    Page(u64),
    /// A leaf stored inside the bucket's entry, with its offset in the file.
    Inline(u64, Vec<u8>),
}

type RowVisitor<'a> = dyn FnMut(Entry<'_>) -> Result<(), ReadError> + 'a;

/// An open bbolt file.
#[derive(Debug)]
pub(in crate::backup) struct Tree {
    file: File,
    meta: Meta,
    /// One bit per page, set once the page has been visited.
    visited: Vec<u64>,
}

impl Tree {
    /// Reads the meta pages. The tree occupies the first `bytes` of the file.
    pub(in crate::backup) fn open(file: File, bytes: u64) -> Result<Self, ReadError> {
        let meta = read_meta(&file, bytes)?;
        let wanted = meta.pages.saturating_mul(u64::from(meta.page_bytes));
        if wanted > bytes {
            let what =
                format!("the file is truncated: it should have {wanted} bytes but has {bytes}");
            return corrupt(bytes, what);
        }
        let words = usize::try_from(meta.pages.div_ceil(64)).unwrap_or(0);
        Ok(Tree {
            file,
            meta,
            visited: vec![0; words],
        })
    }

    pub(in crate::backup) fn bytes(&self) -> u64 {
        self.meta.pages * u64::from(self.meta.page_bytes)
    }

    /// Reads bytes at an offset taken from an [`Entry`].
    pub(in crate::backup) fn read_at(&self, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let mut buffer = vec![0; bytes];
        self.file.read_exact_at(&mut buffer, offset)?;
        Ok(buffer)
    }

    /// Returns the buckets in name order.
    pub(in crate::backup) fn buckets(&mut self) -> Result<Vec<BucketRef>, ReadError> {
        let mut found = Vec::new();
        let root = BucketRoot::Page(self.meta.root);
        self.walk(&root, IS_BUCKET, &mut |entry| {
            let inline_at = entry.value_at() + BUCKET_BYTES as u64;
            let Some((mut head, inline)) = entry.value.split_at_checked(BUCKET_BYTES) else {
                return corrupt(entry.offset, "a bucket's entry is too short");
            };
            let location = match bytes::Buf::try_get_u64_le(&mut head).unwrap_or(0) {
                0 => BucketRoot::Inline(inline_at, inline.to_vec()),
                id => BucketRoot::Page(id),
            };
            found.push(BucketRef {
                name: entry.key.to_vec(),
                location,
            });
            Ok(())
        })?;
        Ok(found)
    }

    /// Calls `each` for every row of a bucket, in key order.
    pub(in crate::backup) fn rows(
        &mut self,
        bucket: &BucketRef,
        each: &mut RowVisitor<'_>,
    ) -> Result<(), ReadError> {
        self.walk(&bucket.location, 0, each)
    }

    fn walk(
        &mut self,
        location: &BucketRoot,
        flags: u32,
        each: &mut RowVisitor<'_>,
    ) -> Result<(), ReadError> {
        let mut last = Vec::new();
        let mut walk = Walk {
            flags,
            last: &mut last,
            each,
        };
        match location {
            BucketRoot::Page(id) => self.visit(*id, 0, &[], &mut walk),
            BucketRoot::Inline(offset, bytes) => {
                let Some(header) = Header::read(bytes).filter(|header| header.flags == LEAF) else {
                    return corrupt(*offset, "a bucket within its entry is not a leaf");
                };
                walk.leaf(bytes, *offset, header.count)
            }
        }
    }

    fn visit(
        &mut self,
        id: u64,
        depth: usize,
        lower_bound: &[u8],
        walk: &mut Walk<'_, '_>,
    ) -> Result<(), ReadError> {
        let (offset, header, page) = self.page(id)?;
        if depth > DEPTH_MAX {
            return corrupt(offset, "the tree is too deep");
        }
        match header.flags {
            LEAF => {
                let is_below = LeafElement::read(&page, 0)
                    .and_then(|first| page.get(first.at..first.at.checked_add(first.key_bytes)?))
                    .is_some_and(|first| header.count > 0 && first < lower_bound);
                if is_below {
                    return corrupt(offset, "a page contains keys below its range");
                }
                walk.leaf(&page, offset, header.count)
            }
            BRANCH => {
                for index in 0..usize::from(header.count) {
                    let at = offset + (HEADER_BYTES + index * ELEMENT_BYTES) as u64;
                    let element = BranchElement::read(&page, index);
                    let key = element.as_ref().and_then(|element| {
                        page.get(element.at..element.at.checked_add(element.key_bytes)?)
                    });
                    let (Some(element), Some(key)) = (element, key) else {
                        return corrupt(at, "an element of a branch reaches beyond its page");
                    };
                    if !walk.last.is_empty() && key <= walk.last.as_slice() {
                        return corrupt(at, "keys of a branch are not in order");
                    }
                    self.visit(element.page, depth + 1, key, walk)?;
                }
                Ok(())
            }
            flags => corrupt(
                offset,
                format!("page {id} has flags {flags:#x}, not of a branch or leaf"),
            ),
        }
    }

    /// Reads a page with its overflow pages. Fails if any of them was visited before.
    fn page(&mut self, id: u64) -> Result<(u64, Header, Vec<u8>), ReadError> {
        let page_bytes = u64::from(self.meta.page_bytes);
        let offset = id.saturating_mul(page_bytes);
        if id < 2 || id >= self.meta.pages {
            return corrupt(
                offset.min(self.bytes()),
                format!("reference to page {id}, which does not exist"),
            );
        }
        let header = Header::read(&self.read_at(offset, HEADER_BYTES)?);
        let Some(header) = header.filter(|header| header.id == id) else {
            return corrupt(offset, format!("page {id} has the wrong id in its header"));
        };
        let pages = u64::from(header.overflow) + 1;
        if pages > self.meta.pages - id || pages * page_bytes > PAGE_BYTES_MAX {
            return corrupt(
                offset,
                format!("page {id} spans {pages} pages, which is too many"),
            );
        }
        for page in id..id + pages {
            if !self.mark_visited(page) {
                return corrupt(offset, format!("page {page} is used twice"));
            }
        }
        let bytes = usize::try_from(pages * page_bytes).unwrap_or(usize::MAX);
        Ok((offset, header, self.read_at(offset, bytes)?))
    }

    /// Marks a page as visited, and returns whether this is the first visit.
    fn mark_visited(&mut self, page: u64) -> bool {
        let word = usize::try_from(page / 64)
            .ok()
            .and_then(|word| self.visited.get_mut(word));
        let bit = 1 << (page % 64);
        word.is_some_and(|word| {
            let is_new = *word & bit == 0;
            *word |= bit;
            is_new
        })
    }

    /// Returns the offset and length of the first block that fails its checksum. Returns `None` if
    /// all blocks match, or the file has no block checksums.
    pub(in crate::backup) fn first_bad_block(&self) -> Result<Option<(u64, u64)>, ReadError> {
        let Some((first_sum_page, checksums)) = self.sums()? else {
            return Ok(None);
        };
        let end = first_sum_page * u64::from(self.meta.page_bytes);
        for (sum, block) in checksums.into_iter().zip(0_u64..) {
            let offset = block * sums::BLOCK_BYTES;
            let bytes = sums::BLOCK_BYTES.min(end.saturating_sub(offset));
            let block = self.read_at(offset, usize::try_from(bytes).unwrap_or(0))?;
            if crc32c::crc32c(&block) != sum {
                return Ok(Some((offset, bytes)));
            }
        }
        Ok(None)
    }

    /// Returns the first checksum page and the checksums, or `None` unless they are complete.
    fn sums(&self) -> Result<Option<(u64, Vec<u32>)>, ReadError> {
        let page_bytes = u64::from(self.meta.page_bytes);
        let list = self.meta.freelist;
        if list == NO_FREELIST || list >= self.meta.pages {
            return Ok(None);
        }
        let header = Header::read(&self.read_at(list * page_bytes, HEADER_BYTES)?);
        // In an unmodified file, the checksum pages come last, right after the free list.
        let Some(first) = header
            .filter(|header| header.flags == FREELIST)
            .map(|header| list + 1 + u64::from(header.overflow))
        else {
            return Ok(None);
        };
        let mut sums = Vec::new();
        for id in first..self.meta.pages {
            let bytes = usize::try_from(page_bytes).unwrap_or(0);
            let page = self.read_at(id * page_bytes, bytes)?;
            match sums::decode(&page, self.meta.txid) {
                Some((begin, more)) if begin == sums.len() as u64 => sums.extend(more),
                _ => return Ok(None),
            }
        }
        let covered = (first * page_bytes).div_ceil(sums::BLOCK_BYTES);
        Ok((sums.len() as u64 == covered && covered > 0).then_some((first, sums)))
    }
}

/// The state of a traversal of one bucket.
struct Walk<'a, 'b> {
    /// The flags that every element must have.
    flags: u32,
    /// The previous key.
    last: &'a mut Vec<u8>,
    each: &'a mut RowVisitor<'b>,
}

impl Walk<'_, '_> {
    fn leaf(&mut self, page: &[u8], offset: u64, count: u16) -> Result<(), ReadError> {
        let mut used = 0;
        for index in 0..usize::from(count) {
            let at = offset + (HEADER_BYTES + index * ELEMENT_BYTES) as u64;
            let element = LeafElement::read(page, index);
            let data = element.as_ref().and_then(|element| {
                let middle = element.at.checked_add(element.key_bytes)?;
                let end = middle.checked_add(element.value_bytes)?;
                page.get(element.at..end)?
                    .split_at_checked(element.key_bytes)
            });
            let (Some(element), Some((key, value))) = (element, data) else {
                return corrupt(at, "an element of a leaf reaches beyond its page");
            };
            // Overlapping elements would let a small file expand to any amount of data.
            if element.at < used {
                return corrupt(at, "elements of a leaf overlap");
            }
            used = element.at + key.len() + value.len();
            if element.flags != self.flags {
                return corrupt(
                    at,
                    format!("an element of a leaf has flags {:#x}", element.flags),
                );
            }
            if key.is_empty() || (!self.last.is_empty() && key <= self.last.as_slice()) {
                return corrupt(at, "keys of a leaf are not in order");
            }
            self.last.clear();
            self.last.extend_from_slice(key);
            (self.each)(Entry {
                offset: offset + element.at as u64,
                key,
                value,
            })?;
        }
        Ok(())
    }
}

/// Returns the newer of the valid meta pages.
fn read_meta(file: &File, bytes: u64) -> Result<Meta, ReadError> {
    let read = |offset: u64| -> Result<Option<Meta>, ReadError> {
        let at = offset + HEADER_BYTES as u64;
        if at + META_BYTES as u64 > bytes {
            return Ok(None);
        }
        let mut buffer = [0; META_BYTES];
        file.read_exact_at(&mut buffer, at)?;
        Ok(Meta::read(&buffer))
    };
    let mut newest = read(0)?;
    // The second page's offset is the page size. If the first page is corrupt, try every size.
    let sizes: Vec<u32> = match newest {
        Some(meta) => vec![meta.page_bytes],
        None => (9..=16).map(|bits| 1 << bits).collect(),
    };
    for size in sizes {
        let second = read(u64::from(size))?.filter(|meta| meta.page_bytes == size);
        newest = newest
            .into_iter()
            .chain(second)
            .max_by_key(|meta| meta.txid);
    }
    newest.ok_or_else(|| {
        let what = "no meta page is valid; is this a snapshot?";
        ReadError::Corrupt(0, what.to_owned())
    })
}
