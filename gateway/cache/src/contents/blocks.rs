//! Compressed runs of list items, shared by all clients.
//!
//! Each block is a deflate stream that is flushed but not finished, so blocks can follow one
//! another in a single gzip member; curl and OkHttp reject several members. Block boundaries
//! depend on keys, so a changed object invalidates only its own block.

use std::cell::RefCell;
use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flate2::{Compress, Compression, FlushCompress};
use foldhash::HashMap;
use parking_lot::Mutex;

use super::snapshot::Items;
use crate::budget::{Budget, Charge, Use};
use crate::codec::{Codec, Form};

/// Smaller blocks compress worse; larger ones cost more to redo after a change.
const BLOCK_BYTES_MIN: usize = 32 * 1024;
const BLOCK_BYTES_MAX: usize = 256 * 1024;

/// Above the minimum size, one key in so many ends a block.
const BOUNDARY_ODDS: u64 = 16;

const KEEP_UNUSED_FOR: Duration = Duration::from_secs(120);

/// Deflated bytes and the checksum of their source.
#[derive(Clone)]
pub(crate) struct Block {
    pub(crate) deflated: Bytes,
    pub(crate) checksum: crc32fast::Hasher,
}

impl Block {
    /// With `is_last`, the block ends the deflate stream.
    pub(crate) fn compress(mut raw: &[u8], is_last: bool) -> Self {
        thread_local! {
            static DEFLATE: RefCell<Compress> = RefCell::new(Compress::new(Compression::new(2), false));
        }
        let mut checksum = crc32fast::Hasher::new();
        checksum.update(raw);
        let flush = if is_last {
            FlushCompress::Finish
        } else {
            FlushCompress::Sync
        };
        let mut out = Vec::new();
        DEFLATE.with_borrow_mut(|deflate| {
            deflate.reset();
            // The flush is complete when it leaves some of the output unused.
            while out.len() == out.capacity() {
                out.reserve(raw.len() + raw.len() / 8 + 128);
                let before = deflate.total_in();
                let result = deflate.compress_vec(raw, &mut out, flush);
                result.expect("deflate accepts any input");
                let consumed = usize::try_from(deflate.total_in() - before).unwrap_or(raw.len());
                raw = raw.get(consumed..).unwrap_or_default();
            }
        });
        let deflated = Bytes::copy_from_slice(&out);
        Block { deflated, checksum }
    }
}

struct Entry {
    serials: Box<[u64]>,
    is_first: bool,
    form: Form,
    block: Block,
    used: Instant,
}

impl Entry {
    fn held_bytes(&self) -> u64 {
        (self.block.deflated.len() + size_of_val(&*self.serials) + 2 * size_of::<Entry>()) as u64
    }
}

struct Table {
    /// By a hash of the items' keys, so that a newer block replaces an outdated one.
    entries: HashMap<u64, Entry>,
    charge: Charge,
    bytes_max: u64,
}

pub(crate) struct Blocks(Mutex<Table>);

impl Blocks {
    pub(super) fn new(budget: &Arc<Budget>) -> Self {
        Blocks(Mutex::new(Table {
            entries: HashMap::default(),
            charge: budget.charge(Use::Compressed),
            bytes_max: 0,
        }))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.lock().charge.bytes()
    }

    /// Takes the next run of items and returns it compressed.
    pub(crate) fn next(
        &self,
        codec: &Codec,
        items: &mut Items,
        is_first: bool,
        now: Instant,
    ) -> Block {
        let mut id = foldhash::fast::FixedState::default().hash_one((is_first, codec.form));
        let (mut objects, mut bytes) = (Vec::new(), 0);
        items.take_while(|object| {
            objects.push(Arc::clone(object));
            bytes += object.bytes.len();
            id = foldhash::fast::FixedState::default().hash_one((id, object.key_hash));
            let is_boundary =
                bytes >= BLOCK_BYTES_MIN && object.key_hash.is_multiple_of(BOUNDARY_ODDS);
            !is_boundary && bytes < BLOCK_BYTES_MAX
        });
        let serials = || objects.iter().map(|it| it.serial);
        if let Some(entry) = self.0.lock().entries.get_mut(&id)
            && (entry.is_first, entry.form) == (is_first, codec.form)
            && entry.serials.iter().copied().eq(serials())
        {
            entry.used = now;
            return entry.block.clone();
        }
        let mut raw = Vec::with_capacity(bytes + 4 * objects.len());
        for object in &objects {
            let is_first = is_first && raw.is_empty();
            codec.write_item(&mut raw, object, is_first);
        }
        let block = Block::compress(&raw, false);
        let entry = Entry {
            serials: serials().collect(),
            is_first,
            form: codec.form,
            block: block.clone(),
            used: now,
        };
        self.0.lock().insert(id, entry);
        block
    }

    /// Drops unused blocks, and limits the rest to a quarter of the objects' size.
    pub(super) fn sweep(&self, object_bytes: u64, now: Instant) {
        let table = &mut *self.0.lock();
        table.bytes_max = object_bytes / 4;
        let is_over = !table.charge.budget().has_free(0) || object_bytes == 0;
        table.entries.retain(|_, entry| {
            let keeps = !is_over && now.saturating_duration_since(entry.used) < KEEP_UNUSED_FOR;
            if !keeps {
                table.charge.release(entry.held_bytes());
            }
            keeps
        });
    }
}

impl Table {
    fn insert(&mut self, id: u64, entry: Entry) {
        if let Some(old) = self.entries.remove(&id) {
            self.charge.release(old.held_bytes());
        }
        let bytes = entry.held_bytes();
        if self.charge.bytes() + bytes <= self.bytes_max && self.charge.budget().has_free(bytes) {
            self.charge.add(bytes);
            self.entries.insert(id, entry);
        }
    }
}
