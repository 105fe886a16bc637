//! How the bytes of an object are kept: whole, or as their difference from a similar object's.
//!
//! A difference is an lz4 block whose dictionary is a *base*, the whole bytes of another object. A
//! base is never a difference itself, so any object is read in one step.

use std::borrow::Cow;
use std::cell::RefCell;
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use lz4_flex::block::{compress_into_with_dict, decompress_with_dict, get_maximum_output_size};
use memchr::memmem;
use parking_lot::Mutex;

/// A smaller object would save less than a base costs. For a larger one, the same place in its base
/// is farther back than lz4 can refer.
const SHARED_BYTES: Range<usize> = 1024..64_000;

/// A [`Base`] with its reference counts.
const BASE_OVERHEAD_BYTES: usize = 64;

/// So many bases can follow one another while an object is not written, as a pod's statuses do.
const SUCCESSORS_MAX: usize = 8;

/// An object is compressed only if the base contains some of these samples of it. That takes a
/// fraction of the time that lz4 needs to fail, and practically never rejects a similar object.
const SAMPLES: usize = 8;
const SAMPLE_BYTES: usize = 16;
const SAMPLES_FOUND_MIN: usize = 2;

thread_local! {
    /// lz4 writes into initialized memory of the worst case's size, which is thus zeroed only once.
    static BLOCK: RefCell<Vec<u8>> = RefCell::new(vec![0; get_maximum_output_size(SHARED_BYTES.end)]);
}

/// The bytes of one object, which others may refer to. It lives as long as any of them.
#[derive(Debug)]
pub(crate) struct Base {
    bytes: Box<[u8]>,
    /// The current objects that use it. Only their store changes this.
    users: AtomicU32,
    /// The base that one of its users has become.
    successor: Mutex<Weak<Base>>,
}

impl Base {
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn users(&self) -> u32 {
        self.users.load(Relaxed)
    }

    /// Returns whether it is the first.
    pub(crate) fn add_user(&self) -> bool {
        self.users.fetch_add(1, Relaxed) == 0
    }

    /// Returns whether it was the last.
    pub(crate) fn remove_user(&self) -> bool {
        self.users.fetch_sub(1, Relaxed) == 1
    }

    pub(crate) fn set_successor(&self, successor: &Arc<Base>) {
        *self.successor.lock() = Arc::downgrade(successor);
    }

    /// The last of its successors, or itself.
    pub(crate) fn newest(self: &Arc<Self>) -> Arc<Self> {
        let successor = |base: &Arc<Base>| base.successor.lock().upgrade();
        let successors = std::iter::successors(successor(self), successor);
        let last = successors.take(SUCCESSORS_MAX).last();
        last.unwrap_or_else(|| Arc::clone(self))
    }

    /// An estimate of the memory that it takes.
    pub(crate) fn held_bytes(&self) -> u64 {
        allocated(self.len()) + BASE_OVERHEAD_BYTES as u64
    }

    fn resembles(&self, item: &[u8]) -> bool {
        let parts = item.chunks_exact(item.len() / SAMPLES);
        let samples = parts.filter_map(<[u8]>::last_chunk::<SAMPLE_BYTES>);
        let mut found = samples.filter_map(|sample| memmem::find(&self.bytes, sample));
        found.nth(SAMPLES_FOUND_MIN - 1).is_some()
    }
}

/// An object as an item of a list.
#[derive(Debug)]
pub(crate) struct Stored(Format);

#[derive(Debug)]
enum Format {
    /// Whole, and of no use to other objects.
    Private(Box<[u8]>),
    Base(Arc<Base>),
    Difference {
        base: Arc<Base>,
        block: Box<[u8]>,
        item_len: u32,
    },
}

impl Stored {
    /// Without `may_share`, it neither becomes a difference nor serves as a base.
    pub(crate) fn whole(item: &[u8], may_share: bool) -> Self {
        if !may_share || !SHARED_BYTES.contains(&item.len()) {
            return Stored(Format::Private(item.into()));
        }
        Stored(Format::Base(Arc::new(Base {
            bytes: item.into(),
            users: AtomicU32::new(0),
            successor: Mutex::default(),
        })))
    }

    /// The same bytes as their difference from `base`, if that takes at most `bytes_max`.
    pub(crate) fn difference(&self, base: &Arc<Base>, bytes_max: usize) -> Option<Self> {
        let item = &self.own_base()?.bytes;
        base.resembles(item).then_some(())?;
        let block = BLOCK.with_borrow_mut(|buffer| {
            let length = compress_into_with_dict(item, buffer, &base.bytes).ok()?;
            let block = buffer.get(..length).filter(|_| length <= bytes_max);
            block.map(Box::from)
        })?;
        Some(Stored(Format::Difference {
            base: Arc::clone(base),
            block,
            item_len: u32::try_from(item.len()).ok()?,
        }))
    }

    /// The length of [`Stored::read`].
    pub(crate) fn len(&self) -> usize {
        match &self.0 {
            Format::Private(bytes) => bytes.len(),
            Format::Base(base) => base.len(),
            Format::Difference { item_len, .. } => *item_len as usize,
        }
    }

    /// The bytes that the apiserver sent.
    pub(crate) fn read(&self) -> Cow<'_, [u8]> {
        match &self.0 {
            Format::Private(bytes) => Cow::Borrowed(bytes),
            Format::Base(base) => Cow::Borrowed(&base.bytes),
            Format::Difference { base, block, .. } => {
                let item = decompress_with_dict(block, self.len(), &base.bytes);
                Cow::Owned(item.expect("the block was made from this base"))
            }
        }
    }

    pub(crate) fn is_difference(&self) -> bool {
        matches!(self.0, Format::Difference { .. })
    }

    /// The base that it is or refers to.
    pub(crate) fn base(&self) -> Option<&Arc<Base>> {
        match &self.0 {
            Format::Private(_) => None,
            Format::Base(base) | Format::Difference { base, .. } => Some(base),
        }
    }

    /// The base that it is.
    pub(crate) fn own_base(&self) -> Option<&Arc<Base>> {
        self.base().filter(|_| !self.is_difference())
    }

    /// An estimate of the memory that it takes beside its base.
    pub(crate) fn own_bytes(&self) -> u64 {
        match &self.0 {
            Format::Private(bytes) | Format::Difference { block: bytes, .. } => {
                allocated(bytes.len())
            }
            Format::Base(_) => 0,
        }
    }
}

/// The allocator rounds sizes up by about an eighth.
pub(crate) fn allocated(bytes: usize) -> u64 {
    (bytes * 9 / 8) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_is_small_and_exact_at_every_shared_size() {
        let mut rng = fastrand::Rng::with_seed(1);
        for length in [SHARED_BYTES.start, 10_000, SHARED_BYTES.end - 1] {
            let mut item = vec![0; length];
            rng.fill(&mut item);
            let first = Stored::whole(&item, true);
            let base = first.own_base().unwrap();
            item[length / 3] ^= 1;
            let difference = Stored::whole(&item, true)
                .difference(base, length / 8)
                .unwrap();
            assert!(difference.len() == length && difference.read() == item);

            rng.fill(&mut item);
            assert!(!base.resembles(&item));
        }
        for length in [0, SHARED_BYTES.start - 1, SHARED_BYTES.end] {
            assert!(Stored::whole(&vec![0; length], true).base().is_none());
        }
    }
}
