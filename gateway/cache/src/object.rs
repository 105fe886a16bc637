//! One version of one object: its raw bytes, and what selectors need to know of it.

use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use sluice_objects::raw::Item;

use crate::budget::{Budget, Charge, Use};
use crate::codec::Malformed;

/// The struct, its allocations' rounding and its entry in the tree.
const OVERHEAD_BYTES: usize = 240;

/// An object in the cache.
#[derive(Debug)]
pub struct Object {
    /// `namespace/name`, or the name alone. Lists are in the byte order of this.
    pub(crate) key: Arc<str>,
    pub(crate) key_hash: u64,
    /// Unique within the process; resource versions can repeat after a restore.
    pub(crate) serial: u64,
    /// The object as an item of a list.
    pub(crate) bytes: Box<[u8]>,
    /// In JSON, the offset of the resource version's digits.
    pub(crate) revision_at: usize,
    revision: u64,
    name_at: usize,
    /// `key=value` pairs, separated by commas.
    labels: Box<str>,
    /// The values of the kind's selectable fields, separated by NUL.
    fields: Box<str>,
    /// Set when it leaves the cache while something else still holds it.
    retained: OnceLock<Box<Charge>>,
}

impl Object {
    pub(crate) fn new(bytes: &[u8], found: &Item<'_>) -> Result<Arc<Self>, Malformed> {
        static SERIALS: AtomicU64 = AtomicU64::new(0);
        #[cfg(feature = "injected-faults")]
        let bytes = crate::faults::corrupted(bytes);
        let mut labels = String::new();
        for (key, value) in &found.labels {
            if key.contains([',', '=']) || value.contains(',') {
                return Err(Malformed::new("an object has an invalid label"));
            }
            let separator = if labels.is_empty() { "" } else { "," };
            labels.extend([separator, &**key, "=", &**value]);
        }
        // A Secret's type is free text. Selectors that contain either character are forwarded.
        let fields = found.fields.iter().map(|it| it.replace('\0', "\u{1}"));
        let key: Arc<str> = key(&found.namespace, &found.name).into();
        Ok(Arc::new(Object {
            key_hash: foldhash::quality::FixedState::default().hash_one(&*key),
            name_at: key.len() - found.name.len(),
            key,
            serial: SERIALS.fetch_add(1, Ordering::Relaxed),
            bytes: bytes.into(),
            revision_at: found.resource_version_at,
            revision: parse_revision(found.resource_version)?,
            labels: labels.into(),
            fields: fields.collect::<Vec<_>>().join("\0").into(),
            retained: OnceLock::new(),
        }))
    }

    /// `metadata.name`.
    #[must_use]
    pub fn name(&self) -> &str {
        self.key.get(self.name_at..).unwrap_or_default()
    }

    /// `metadata.namespace`; empty for a cluster-scoped object.
    #[must_use]
    pub fn namespace(&self) -> &str {
        let end = self.name_at.saturating_sub(1);
        self.key.get(..end).unwrap_or_default()
    }

    /// `metadata.resourceVersion`.
    #[must_use]
    pub fn resource_version(&self) -> u64 {
        self.revision
    }

    /// The value of a label.
    #[must_use]
    pub fn label(&self, key: &str) -> Option<&str> {
        let mut pairs = self.labels.split(',');
        pairs.find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='))
    }

    /// The object as JSON. Built-in kinds lack `kind` and `apiVersion`, as list items do.
    #[must_use]
    pub fn json(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn labels(&self) -> impl Iterator<Item = (&str, &str)> {
        self.labels.split(',').filter_map(|it| it.split_once('='))
    }

    /// The value of the kind's selectable field with this index.
    pub(crate) fn field(&self, index: usize) -> &str {
        self.fields.split('\0').nth(index).unwrap_or_default()
    }

    /// Counts it against the budget until its last holder drops it.
    pub(crate) fn charge_as_retained(&self, budget: &Arc<Budget>) {
        self.retained.get_or_init(|| {
            let mut charge = budget.charge(Use::Retained);
            charge.add(self.held_bytes());
            Box::new(charge)
        });
    }

    /// An estimate of the memory that it takes.
    pub(crate) fn held_bytes(&self) -> u64 {
        let texts = self.key.len() + self.labels.len() + self.fields.len();
        // The allocator rounds sizes up by about an eighth.
        (self.bytes.len() * 9 / 8 + texts + OVERHEAD_BYTES) as u64
    }
}

pub(crate) fn key(namespace: &str, name: &str) -> String {
    match namespace {
        "" => name.to_owned(),
        namespace => [namespace, "/", name].concat(),
    }
}

/// Reads a resource version in its canonical form, so that printing it gives the same text.
pub(crate) fn parse_revision(text: &str) -> Result<u64, Malformed> {
    let is_canonical = text.starts_with(|first| matches!(first, '1'..='9'));
    let revision = text.parse::<i64>().ok().filter(|_| is_canonical);
    revision
        .map(i64::unsigned_abs)
        .ok_or_else(|| Malformed::new("a resourceVersion is not a positive number"))
}
