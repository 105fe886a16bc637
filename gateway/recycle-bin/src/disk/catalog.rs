//! Which batches there are, and which of them must go. No I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sluice_core::runtime::bounds::Bound;

use super::eviction::{Candidate, Victims};
use super::format::{Header, Summary};
use super::search::Fingerprint;
use crate::keys::KeySample;
use crate::scope::Class;

/// Each takes an inode, and about 1 KiB of memory if it is a batch of its own.
const FILES_MAX: u64 = 100_000;

/// The names that the list shows for a batch.
const NAMES_MAX: usize = 10;

/// From the highest to the lowest.
const CLASSES: [Class; 3] = [Class::Person, Class::Automation, Class::Routine];

/// A file takes whole blocks.
pub(super) const BLOCK_BYTES: u64 = 4096;

/// The limits of one cluster's bin.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    keep_for: Duration,
    bytes: u64,
}

impl Bounds {
    /// Batches stay for `keep_for`, and take at most `bytes` together.
    #[must_use]
    pub fn new(keep_for: Duration, bytes: u64) -> Self {
        Bounds { keep_for, bytes }
    }

    pub(crate) fn keep_for(self) -> Duration {
        self.keep_for
    }
}

/// The eighths of the bin that a class may fill together with the higher ones. The rest is left to
/// the lower ones, which would otherwise be locked out of a full bin.
fn ceiling(class: Class, total: u64) -> u64 {
    match class {
        Class::Person => total / 8 * 6,
        Class::Automation => total / 8 * 7,
        Class::Routine => total,
    }
}

/// 40 random bits, written as ten hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Id(u64);

impl Id {
    pub(crate) fn random() -> Self {
        // The lowest 40 bits include neither the UUID's version nor its variant.
        let (_, low) = uuid::Uuid::new_v4().as_u64_pair();
        Id(low & 0xff_ffff_ffff)
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let id = Id(u64::from_str_radix(text, 16).ok()?);
        (id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:010x}", self.0)
    }
}

/// The name of a deletion's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Name {
    pub(super) batch: Id,
    pub(super) part: Id,
}

impl Name {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (batch, part) = text.strip_suffix(".jsonl")?.split_once('-')?;
        Some(Name {
            batch: Id::parse(batch)?,
            part: Id::parse(part)?,
        })
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}.jsonl", self.batch, self.part)
    }
}

/// One deletion.
pub(crate) struct Part {
    unix_micros: u64,
    bytes: u64,
    objects: u64,
    not_saved: u64,
    kinds: Box<[(String, u64)]>,
    names: Box<[String]>,
    key_sample: Option<KeySample>,
    /// Filled by the first search.
    pub(crate) fingerprints: OnceLock<Box<[Fingerprint]>>,
}

pub(crate) struct Batch {
    /// Of its first deletion.
    pub(crate) header: Header,
    pub(crate) bytes: u64,
    pub(crate) last_micros: u64,
    parts: BTreeMap<Id, Arc<Part>>,
}

impl Batch {
    pub(crate) fn objects(&self) -> u64 {
        self.parts.values().map(|it| it.objects).sum()
    }

    pub(crate) fn summary(&self) -> Summary {
        let mut all = Summary::default();
        let mut objects = 0;
        let mut parts = Vec::from_iter(self.parts.values());
        parts.sort_by_key(|it| it.unix_micros);
        let names = parts.iter().flat_map(|it| it.names.iter());
        all.names = names.take(NAMES_MAX).cloned().collect();
        for part in parts {
            for (kind, count) in &part.kinds {
                all.count(kind, *count);
            }
            all.not_saved += part.not_saved;
            objects += part.objects;
        }
        Summary { objects, ..all }
    }

    /// `batch` is its id.
    fn listing(&self, batch: Id) -> Listing<'_> {
        Listing {
            key: OrderKey {
                class: self.header.class,
                last_micros: self.last_micros,
                batch,
            },
            caller: self.header.origin.caller(),
            bytes: self.bytes,
            files: self.parts.len() as u64,
        }
    }

    /// Its files. `batch` is its id.
    pub(crate) fn parts(&self, batch: Id) -> Vec<(Name, Arc<Part>)> {
        let parts = self.parts.iter();
        let parts = parts.map(|(&part, it)| (Name { batch, part }, Arc::clone(it)));
        parts.collect()
    }
}

#[derive(Clone, Copy, Default)]
struct Usage {
    bytes: u64,
    files: u64,
}

/// Sorts the batches by class, and within a class by the time of their last deletion.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct OrderKey {
    class: Class,
    last_micros: u64,
    batch: Id,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Measure {
    Bytes,
    Files,
}

/// All that decides a batch's place in the [`Order`].
struct Listing<'a> {
    key: OrderKey,
    caller: &'a str,
    bytes: u64,
    files: u64,
}

impl Listing<'_> {
    fn candidates(&self) -> [(Measure, Candidate<'_, OrderKey>); 2] {
        let candidate = |size| Candidate {
            user: self.caller,
            key: self.key,
            size,
        };
        [
            (Measure::Bytes, candidate(self.bytes)),
            (Measure::Files, candidate(self.files)),
        ]
    }
}

/// The batches by age and for eviction. A batch is taken out while it changes.
#[derive(Default)]
struct Order {
    by_age: BTreeSet<OrderKey>,
    victims: BTreeMap<(Class, Measure), Victims<OrderKey>>,
}

impl Order {
    fn add(&mut self, listing: &Listing<'_>) {
        self.by_age.insert(listing.key);
        for (measure, candidate) in listing.candidates() {
            let victims = self.victims.entry((listing.key.class, measure));
            victims.or_default().add(candidate);
        }
    }

    fn remove(&mut self, listing: &Listing<'_>) {
        self.by_age.remove(&listing.key);
        for (measure, candidate) in listing.candidates() {
            let victims = self.victims.entry((listing.key.class, measure));
            victims.or_default().remove(candidate);
        }
    }

    fn first_victim(&self, class: Class, measure: Measure) -> Option<Id> {
        Some(self.victims.get(&(class, measure))?.first()?.batch)
    }

    /// The batches of a class whose last deletion is at or after `last_micros`, oldest first.
    fn since(&self, class: Class, last_micros: u64) -> impl Iterator<Item = &OrderKey> {
        let first = OrderKey {
            class,
            last_micros,
            batch: Id(0),
        };
        let keys = self.by_age.range(first..);
        keys.take_while(move |key| key.class == class)
    }
}

pub(crate) struct Catalog {
    pub(super) bounds: Bounds,
    batches: HashMap<Id, Batch>,
    order: Order,
    /// No batch has had a longer time between its first and its last deletion.
    longest_micros: u64,
    usage: BTreeMap<Class, Usage>,
    /// Batches that were removed for space before their time.
    pub(crate) evicted: u64,
}

impl Catalog {
    pub(super) fn new(bounds: Bounds) -> Self {
        Catalog {
            bounds,
            batches: HashMap::new(),
            order: Order::default(),
            longest_micros: 0,
            usage: BTreeMap::new(),
            evicted: 0,
        }
    }

    pub(crate) fn batches(&self) -> impl Iterator<Item = (Id, &Batch)> {
        self.batches.iter().map(|(id, it)| (*id, it))
    }

    pub(crate) fn batch(&self, id: &str) -> Option<(Id, &Batch)> {
        let id = Id::parse(id)?;
        Some((id, self.batches.get(&id)?))
    }

    /// The batches that overlap a period, and some that began just after it.
    pub(crate) fn batches_around(
        &self,
        since_micros: u64,
        until_micros: u64,
    ) -> impl Iterator<Item = (Id, &Batch)> {
        let latest = until_micros.saturating_add(self.longest_micros);
        let keys = CLASSES.into_iter().flat_map(move |class| {
            let keys = self.order.since(class, since_micros);
            keys.take_while(move |key| key.last_micros <= latest)
        });
        keys.filter_map(|key| Some((key.batch, self.batches.get(&key.batch)?)))
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.used_from(Class::Routine).bytes
    }

    pub(super) fn bytes_of(&self, batch: Id) -> u64 {
        self.batches.get(&batch).map_or(0, |it| it.bytes)
    }

    pub(crate) fn has_batch(&self, id: &str) -> bool {
        self.batch(id).is_some()
    }

    pub(super) fn contains(&self, name: Name) -> bool {
        self.batches
            .get(&name.batch)
            .is_some_and(|it| it.parts.contains_key(&name.part))
    }

    pub(super) fn names(&self) -> impl Iterator<Item = Name> {
        self.batches().flat_map(|(batch, it)| {
            let parts = it.parts.keys();
            parts.map(move |&part| Name { batch, part })
        })
    }

    /// One for each deletion that has an encrypted object, with its batch.
    pub(crate) fn key_samples(&self) -> Vec<(Id, KeySample)> {
        let samples = self.batches().flat_map(|(id, batch)| {
            let parts = batch.parts.values();
            parts.filter_map(move |part| Some((id, part.key_sample?)))
        });
        samples.collect()
    }

    /// The files of a batch, oldest first. Empty if there is no such batch.
    pub(crate) fn files(&self, id: &str) -> Vec<Name> {
        let Some((batch, found)) = self.batch(id) else {
            return Vec::new();
        };
        let mut parts: Vec<_> = found.parts.iter().collect();
        parts.sort_by_key(|(_, it)| it.unix_micros);
        let names = parts.into_iter().map(|(&part, _)| Name { batch, part });
        names.collect()
    }

    /// What this class and the higher ones use.
    fn used_from(&self, class: Class) -> Usage {
        let classes = self.usage.range(class..);
        classes.fold(Usage::default(), |sum, (_, it)| Usage {
            bytes: sum.bytes + it.bytes,
            files: sum.files + it.files,
        })
    }

    /// The most that one deletion may take. A batch may take half as much again, and still fits
    /// beside the batches of higher classes.
    pub(super) fn allowance(&self, class: Class) -> u64 {
        let own = self.usage.get(&class).map_or(0, |it| it.bytes);
        let higher = self.used_from(class).bytes - own;
        let room = ceiling(class, self.bounds.bytes).saturating_sub(higher);
        (room / 3 * 2).min(self.bounds.bytes / 2)
    }

    pub(super) fn insert(&mut self, name: Name, header: &Header, summary: Summary, length: u64) {
        self.remove(name);
        let bytes = length.next_multiple_of(BLOCK_BYTES);
        let unix_micros = header.unix_micros;
        if let Some(batch) = self.batches.get(&name.batch) {
            self.order.remove(&batch.listing(name.batch));
        }
        let batch = self.batches.entry(name.batch).or_insert_with(|| Batch {
            header: header.clone(),
            bytes: 0,
            last_micros: unix_micros,
            parts: BTreeMap::new(),
        });
        let class = batch.header.class;
        if unix_micros < batch.header.unix_micros {
            batch.header.unix_micros = unix_micros;
            batch.header.origin = header.origin.clone();
        }
        batch.last_micros = batch.last_micros.max(unix_micros);
        let span_micros = batch.last_micros - batch.header.unix_micros;
        self.longest_micros = self.longest_micros.max(span_micros);
        batch.bytes += bytes;
        let part = Part {
            unix_micros,
            bytes,
            objects: summary.objects,
            not_saved: summary.not_saved,
            kinds: summary.kinds.into_iter().collect(),
            names: summary.names.into(),
            key_sample: summary.key_sample,
            fingerprints: OnceLock::new(),
        };
        batch.parts.insert(name.part, Arc::new(part));
        self.order.add(&batch.listing(name.batch));
        let usage = self.usage.entry(class).or_default();
        usage.bytes += bytes;
        usage.files += 1;
    }

    pub(super) fn remove(&mut self, name: Name) {
        let Some(batch) = self.batches.get_mut(&name.batch) else {
            return;
        };
        let Some(bytes) = batch.parts.get(&name.part).map(|part| part.bytes) else {
            return;
        };
        self.order.remove(&batch.listing(name.batch));
        batch.parts.remove(&name.part);
        let class = batch.header.class;
        let usage = self.usage.entry(class).or_default();
        usage.bytes -= bytes;
        usage.files -= 1;
        batch.bytes -= bytes;
        if batch.parts.is_empty() {
            self.batches.remove(&name.batch);
        } else {
            self.order.add(&batch.listing(name.batch));
        }
    }

    /// Removes the batches that are too old or do not fit, and returns their files.
    pub(super) fn trim(&mut self, now: Duration) -> Vec<Name> {
        let mut removed = Vec::new();
        // The highest class comes first, so that a class is over its ceiling only by its own
        // batches.
        for class in CLASSES {
            let keep_for = self.bounds.keep_for;
            let is_old = |micros| now.saturating_sub(Duration::from_micros(micros)) > keep_for;
            let old = self
                .order
                .since(class, 0)
                .take_while(|it| is_old(it.last_micros));
            for batch in Vec::from_iter(old.map(|it| it.batch)) {
                removed.extend(self.remove_batch(batch));
            }
            if self.fits(class) {
                continue;
            }
            let lacks_space = self.used_from(class).bytes > ceiling(class, self.bounds.bytes);
            if !lacks_space {
                let files = ceiling(class, FILES_MAX);
                Bound::BinFiles.hit(usize::try_from(files).unwrap_or(usize::MAX));
            }
            // A batch is weighed by what the bin lacks.
            let measure = if lacks_space {
                Measure::Bytes
            } else {
                Measure::Files
            };
            while !self.fits(class)
                && let Some(victim) = self.order.first_victim(class, measure)
            {
                self.evicted += 1;
                removed.extend(self.remove_batch(victim));
            }
        }
        removed
    }

    fn fits(&self, class: Class) -> bool {
        let used = self.used_from(class);
        used.bytes <= ceiling(class, self.bounds.bytes) && used.files <= ceiling(class, FILES_MAX)
    }

    fn remove_batch(&mut self, batch: Id) -> Vec<Name> {
        let names = self.files(&batch.to_string());
        for name in &names {
            self.remove(*name);
        }
        names
    }
}

#[cfg(test)]
mod tests {
    use std::cmp::Reverse;

    use super::super::format::{Origin, VERSION};
    use super::*;

    const SIZE: u64 = 64 * BLOCK_BYTES;

    fn add(catalog: &mut Catalog, class: Class, second: u64, blocks: u64) -> Name {
        let name = Name {
            batch: Id(second),
            part: Id(0),
        };
        let header = Header {
            format: VERSION,
            class,
            unix_micros: second * 1_000_000,
            origin: Origin::default(),
            cluster_id: None,
        };
        catalog.insert(name, &header, Summary::default(), blocks * BLOCK_BYTES);
        catalog.trim(Duration::from_secs(second));
        assert!(catalog.bytes() <= SIZE);
        name
    }

    #[test]
    fn each_class_keeps_its_newest_batches_and_never_evicts_a_higher_one() {
        let catalog = &mut Catalog::new(Bounds::new(Duration::MAX, SIZE));
        let people = [1, 2, 3].map(|second| add(catalog, Class::Person, second, 24));
        assert_eq!(people.map(|it| catalog.contains(it)), [false, true, true]);
        for second in 4..200 {
            let class = [Class::Routine, Class::Automation][usize::from(second % 3 == 0)];
            let blocks = catalog.allowance(class) / BLOCK_BYTES;
            assert!(blocks > 0);
            let name = add(catalog, class, second, blocks);
            assert!(catalog.contains(name));
        }
        assert_eq!(people.map(|it| catalog.contains(it)), [false, true, true]);
    }

    /// The next victim by a scan of all batches.
    fn scanned_victim(catalog: &Catalog, class: Class, measure: Measure) -> Option<Id> {
        let mut users: HashMap<&str, Vec<(OrderKey, u64)>> = HashMap::new();
        for (id, batch) in catalog.batches().filter(|(_, it)| it.header.class == class) {
            let listing = batch.listing(id);
            let size = match measure {
                Measure::Bytes => listing.bytes,
                Measure::Files => listing.files,
            };
            users
                .entry(listing.caller)
                .or_default()
                .push((listing.key, size));
        }
        let ranks = users.values().map(|batches| {
            let sizes = || batches.iter().map(|(_, size)| *size);
            let oldest = batches.iter().map(|(key, _)| *key).min().unwrap();
            (
                sizes().sum::<u64>() - sizes().max().unwrap(),
                Reverse(oldest),
            )
        });
        ranks.max().map(|(_, oldest)| oldest.0.batch)
    }

    #[test]
    fn the_order_follows_batches_that_grow_shrink_and_change_their_user() {
        let catalog = &mut Catalog::new(Bounds::new(Duration::MAX, 4 * SIZE));
        let mut state = 7_u64;
        let mut below = |bound: u64| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (state >> 33) % bound
        };
        for step in 0..3000 {
            let name = Name {
                batch: Id(step / 20 + below(30)),
                part: Id(below(3)),
            };
            let header = Header {
                format: VERSION,
                class: CLASSES[usize::try_from(name.batch.0 % 3).unwrap()],
                unix_micros: step + below(300),
                origin: Origin {
                    user: below(4).to_string(),
                    ..Origin::default()
                },
                cluster_id: None,
            };
            if below(4) == 0 {
                catalog.remove(name);
            } else {
                catalog.insert(
                    name,
                    &header,
                    Summary::default(),
                    (1 + below(8)) * BLOCK_BYTES,
                );
            }
            catalog.trim(Duration::ZERO);
            for measure in [Measure::Bytes, Measure::Files] {
                let expected = scanned_victim(catalog, header.class, measure);
                assert_eq!(catalog.order.first_victim(header.class, measure), expected);
            }
            let since = below(step + 1);
            let until = since + below(200);
            let found = Vec::from_iter(catalog.batches_around(since, until).map(|(id, _)| id));
            for (id, batch) in catalog.batches() {
                let overlaps = batch.last_micros >= since && batch.header.unix_micros <= until;
                assert!(!overlaps || found.contains(&id), "step {step}");
            }
        }
        assert!(catalog.evicted > 100, "{}", catalog.evicted);
    }

    #[test]
    fn old_batches_go_and_are_not_counted_as_evicted() {
        let catalog = &mut Catalog::new(Bounds::new(Duration::from_secs(10), SIZE));
        let names = [1, 5, 12].map(|second| add(catalog, Class::Person, second, 1));
        assert_eq!(names.map(|it| catalog.contains(it)), [false, true, true]);
        assert_eq!((catalog.evicted, catalog.bytes()), (0, 2 * BLOCK_BYTES));
    }
}
