//! Compressed runs of list items or initial events, shared by all clients.
//!
//! Block boundaries depend on keys, so a changed object invalidates only its own block.

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;
use sluice_proxy::gzip::Block;

use super::snapshot::Items;
use super::store::Store;
use crate::budget::{Budget, Charge, Use};
use crate::codec::{Codec, Form};
use crate::object::Object;

/// Smaller blocks compress worse; larger ones cost more to redo after a change.
const BLOCK_BYTES_MIN: usize = 32 * 1024;
const BLOCK_BYTES_MAX: usize = 256 * 1024;

/// Above the minimum size, one key in so many ends a block.
const BOUNDARY_ODDS: u64 = 16;

const KEEP_UNUSED_FOR: Duration = Duration::from_secs(120);

/// How the objects of a block are written.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Layout {
    Items { is_first: bool },
    Events,
}

/// The same objects make another block in each format.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Format {
    layout: Layout,
    form: Form,
}

struct Entry {
    serials: Box<[u64]>,
    format: Format,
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
        let objects = take_run(items);
        let format = Format {
            layout: Layout::Items { is_first },
            form: codec.form,
        };
        self.get(&objects, format, now, || {
            let mut raw = buffer_for(&objects);
            for object in &objects {
                let is_first = is_first && raw.is_empty();
                codec.write_item(&mut raw, object, is_first);
            }
            Block::compress(&raw, false)
        })
    }

    /// Takes the next run as initial events. Limits and meters read them, so they are returned plain,
    /// and their block is left for the step that compresses the response.
    pub(crate) fn next_events(&self, codec: &Codec, items: &mut Items, now: Instant) -> Bytes {
        let objects = take_run(items);
        let mut raw = buffer_for(&objects);
        for object in &objects {
            codec.write_event(&mut raw, "ADDED", &object.stored.read());
        }
        let raw = Bytes::from(raw);
        let compress = || Block::compress(&raw, false);
        let format = Format {
            layout: Layout::Events,
            form: codec.form,
        };
        let block = self.get(&objects, format, now, compress);
        block.remember(raw.clone());
        raw
    }

    fn get(
        &self,
        objects: &[Arc<Object>],
        format: Format,
        now: Instant,
        compress: impl FnOnce() -> Block,
    ) -> Block {
        let hasher = foldhash::fast::FixedState::default();
        let keys = objects.iter().map(|object| object.key_hash);
        let id = keys.fold(hasher.hash_one(format), |id, key| {
            hasher.hash_one((id, key))
        });
        let serials = || objects.iter().map(|it| it.serial);
        if let Some(entry) = self.0.lock().entries.get_mut(&id)
            && entry.format == format
            && entry.serials.iter().copied().eq(serials())
        {
            entry.used = now;
            return entry.block.clone();
        }
        let block = compress();
        let entry = Entry {
            serials: serials().collect(),
            format,
            block: block.clone(),
            used: now,
        };
        self.0.lock().insert(id, entry);
        block
    }

    /// Drops unused blocks, and limits new ones to `bytes_max`.
    pub(super) fn sweep(&self, bytes_max: u64, now: Instant) {
        let table = &mut *self.0.lock();
        table.bytes_max = bytes_max;
        let is_over = !table.charge.budget().has_free(0) || bytes_max == 0;
        table.entries.retain(|_, entry| {
            let keeps = !is_over && now.saturating_duration_since(entry.used) < KEEP_UNUSED_FOR;
            if !keeps {
                table.charge.release(entry.held_bytes());
            }
            keeps
        });
    }
}

/// Blocks may take a quarter of the objects' size, but no more than their memory. A lower bound would
/// leave no room for one whole list of large workloads, and each list would compress the rest anew.
pub(super) fn bytes_max(store: &Store) -> u64 {
    (store.raw_bytes() / 4).min(store.held_bytes())
}

fn take_run(items: &mut Items) -> Vec<Arc<Object>> {
    let mut objects = Vec::new();
    let mut bytes = 0;
    items.take_while(|object| {
        objects.push(Arc::clone(object));
        bytes += object.stored.len();
        let is_boundary = bytes >= BLOCK_BYTES_MIN && object.key_hash.is_multiple_of(BOUNDARY_ODDS);
        !is_boundary && bytes < BLOCK_BYTES_MAX
    });
    objects
}

/// With space for the envelopes of events.
fn buffer_for(objects: &[Arc<Object>]) -> Vec<u8> {
    Vec::with_capacity(objects.iter().map(|object| object.stored.len() + 128).sum())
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
