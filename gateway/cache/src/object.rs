//! One version of one object: its raw bytes, and what selectors need to know of it.

use std::borrow::Cow;
use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use sluice_objects::raw::Item;

use crate::budget::{Budget, Charge, Use};
use crate::codec::Malformed;
use crate::stored::{Stored, allocated};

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
    pub(crate) stored: Stored,
    /// In JSON, the offset of the resource version's digits.
    pub(crate) revision_at: usize,
    revision: u64,
    name_at: usize,
    /// `key=value` pairs, separated by commas.
    labels: Arc<str>,
    /// Another object had the same labels, and is charged for them.
    shares_labels: bool,
    /// The values of the kind's selectable fields, separated by NUL.
    fields: Box<str>,
    /// The length of its metadata-only form, or 0 while that is unknown.
    metadata_len: AtomicU32,
    /// Set when it leaves the cache while something else still holds it.
    retained: OnceLock<Box<Charge>>,
}

impl Object {
    /// A whole object. See [`Stored::whole`] for `may_share`.
    pub(crate) fn new(
        bytes: &[u8],
        found: &Item<'_>,
        may_share: bool,
    ) -> Result<Arc<Self>, Malformed> {
        static SERIALS: AtomicU64 = AtomicU64::new(0);
        #[cfg(feature = "injected-faults")]
        let bytes = &crate::faults::corrupted(bytes);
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
            stored: Stored::whole(bytes, may_share),
            revision_at: found.resource_version_at,
            revision: parse_revision(found.resource_version)?,
            labels: labels.into(),
            shares_labels: false,
            fields: fields.collect::<Vec<_>>().join("\0").into(),
            metadata_len: AtomicU32::new(0),
            retained: OnceLock::new(),
        }))
    }

    /// The same version in another form. It shares what texts it can with `similar`.
    pub(crate) fn stored_as(&self, stored: Stored, similar: &Object) -> Arc<Self> {
        let shares_labels = self.labels == similar.labels;
        let with_labels = if shares_labels { similar } else { self };
        let with_key = if self.key == similar.key {
            similar
        } else {
            self
        };
        Arc::new(Object {
            key: Arc::clone(&with_key.key),
            stored,
            labels: Arc::clone(&with_labels.labels),
            shares_labels,
            fields: self.fields.clone(),
            metadata_len: self.metadata_len.load(Ordering::Relaxed).into(),
            retained: OnceLock::new(),
            ..*self
        })
    }

    /// The length of its metadata-only form. It is measured only once, because a list needs its
    /// whole length before it reads the objects to send them.
    pub(crate) fn metadata_len(&self, measure: impl FnOnce(&[u8]) -> usize) -> usize {
        let known = self.metadata_len.load(Ordering::Relaxed);
        if known > 0 {
            return known as usize;
        }
        let length = measure(&self.stored.read());
        let known = u32::try_from(length).unwrap_or(0);
        self.metadata_len.store(known, Ordering::Relaxed);
        length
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
    pub fn json(&self) -> Cow<'_, [u8]> {
        self.stored.read()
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

    /// An estimate of the memory that it keeps alive, which includes its base.
    pub(crate) fn held_bytes(&self) -> u64 {
        self.own_bytes() + self.stored.base().map_or(0, |base| base.held_bytes())
    }

    /// The same without its base.
    pub(crate) fn own_bytes(&self) -> u64 {
        let labels = if self.shares_labels {
            0
        } else {
            self.labels.len()
        };
        self.stored.own_bytes()
            + (self.key.len() + labels + self.fields.len() + OVERHEAD_BYTES) as u64
    }

    /// The same if it shared nothing.
    pub(crate) fn whole_bytes(&self) -> u64 {
        let texts = self.key.len() + self.labels.len() + self.fields.len();
        allocated(self.stored.len()) + (texts + OVERHEAD_BYTES) as u64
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
