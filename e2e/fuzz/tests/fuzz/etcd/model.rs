//! A model of etcd that keeps a full copy of the keys for each revision.
//!
//! It follows etcd's documentation and observed responses, and shares only the generated messages
//! with the store.

use std::collections::BTreeMap;

use bytes::Bytes;
use sluice_metastore::etcd::client::etcdserverpb as pb;
use sluice_metastore::etcd::client::mvccpb::KeyValue;

use pb::range_request::{SortOrder, SortTarget};

/// All keys at one revision.
pub(crate) type Keyspace = BTreeMap<Bytes, KeyValue>;

/// The error messages that are acceptable for a request, which may be invalid in several ways.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ExpectedError(pub(crate) Vec<&'static str>);

pub(crate) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
pub(crate) const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";
pub(crate) const EMPTY_KEY: &str = "etcdserver: key is not provided";
pub(crate) const NO_KEY: &str = "etcdserver: key not found";
pub(crate) const VALUE_PROVIDED: &str = "etcdserver: value is provided";
pub(crate) const LEASE_PROVIDED: &str = "etcdserver: lease is provided";
pub(crate) const TOO_MANY_OPS: &str = "etcdserver: too many operations in txn request";
pub(crate) const DUPLICATE: &str = "etcdserver: duplicate key given in txn request";
/// How [`DUPLICATE`] appears in a failure message when the model expected it and the server did not
/// return it.
pub(crate) const DUPLICATE_EXPECTED: &str = "[\"etcdserver: duplicate key given in txn request\"]";
pub(crate) const INVALID_SORT: &str = "etcdserver: invalid sort option";
pub(crate) const NO_LEASE: &str = "etcdserver: requested lease not found";
pub(crate) const LEASE_EXISTS: &str = "etcdserver: lease already exists";
pub(crate) const TTL_TOO_LARGE: &str = "etcdserver: too large lease TTL";

/// etcd's maximum lease TTL, in seconds.
const MAX_TTL: i64 = 9_000_000_000;
/// etcd's minimum lease TTL with the default election timeout.
const MIN_TTL: i64 = 2;

/// The state of the modelled etcd.
#[derive(Debug)]
pub(crate) struct Model {
    /// The revision of the first entry of `contents`.
    base: i64,
    contents: Vec<Keyspace>,
    /// The keys that each revision changed, in order.
    changes: Vec<Vec<Bytes>>,
    pub(crate) compacted: i64,
    /// Time to live by id.
    pub(crate) leases: BTreeMap<i64, i64>,
}

impl Model {
    /// A new store.
    pub(crate) fn fresh() -> Model {
        Model::at_base(1, 0)
    }

    /// An empty store at revision `base`.
    pub(crate) fn at_base(base: i64, compacted: i64) -> Model {
        Model {
            base,
            contents: vec![Keyspace::new()],
            changes: vec![Vec::new()],
            compacted,
            leases: BTreeMap::new(),
        }
    }

    pub(crate) fn base(&self) -> i64 {
        self.base
    }

    pub(crate) fn revision(&self) -> i64 {
        self.base + i64::try_from(self.contents.len()).unwrap() - 1
    }

    pub(crate) fn now(&self) -> &Keyspace {
        self.contents.last().unwrap()
    }

    fn index(&self, revision: i64) -> Option<usize> {
        usize::try_from(revision - self.base).ok()
    }

    /// The keys at a revision that the model has.
    pub(crate) fn at(&self, revision: i64) -> &Keyspace {
        &self.contents[self.index(revision).unwrap()]
    }

    /// The keys that a revision changed.
    pub(crate) fn changed(&self, revision: i64) -> &[Bytes] {
        let index = self.index(revision);
        index
            .and_then(|index| self.changes.get(index))
            .map_or(&[], Vec::as_slice)
    }

    pub(crate) fn push(&mut self, content: Keyspace, changes: Vec<Bytes>) {
        if !changes.is_empty() {
            self.contents.push(content);
            self.changes.push(changes);
        }
    }

    /// The error for a read at this revision, if any.
    pub(crate) fn unreadable(&self, revision: i64) -> Option<&'static str> {
        match revision {
            at if at > self.revision() => Some(FUTURE),
            at if at > 0 && at < self.compacted => Some(COMPACTED),
            _ => None,
        }
    }

    pub(crate) fn range(
        &self,
        request: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, ExpectedError> {
        let errors = range_errors(request);
        if !errors.is_empty() {
            return Err(ExpectedError(errors));
        }
        if let Some(why) = self.unreadable(request.revision) {
            return Err(ExpectedError(vec![why]));
        }
        Ok(self.read(self.now(), request))
    }

    /// Runs a validated read. `now` is what a read without a revision sees.
    pub(crate) fn read(&self, now: &Keyspace, request: &pb::RangeRequest) -> pb::RangeResponse {
        let content = if request.revision > 0 {
            self.at(request.revision)
        } else {
            now
        };
        let mut found: Vec<KeyValue> = within(content, &request.key, &request.range_end)
            .cloned()
            .collect();
        // As in etcd, the count ignores the revision filters and the limit.
        let count = i64::try_from(found.len()).unwrap();
        if request.count_only {
            return pb::RangeResponse {
                count,
                ..Default::default()
            };
        }
        let bounded = |lower: i64, upper: i64, number: i64| {
            (upper == 0 || number <= upper) && (lower == 0 || number >= lower)
        };
        found.retain(|kv| {
            bounded(
                request.min_mod_revision,
                request.max_mod_revision,
                kv.mod_revision,
            ) && bounded(
                request.min_create_revision,
                request.max_create_revision,
                kv.create_revision,
            )
        });
        sort(&mut found, request);
        let limit = usize::try_from(request.limit)
            .ok()
            .filter(|limit| *limit > 0);
        let more = limit.is_some_and(|limit| found.len() > limit);
        found.truncate(limit.unwrap_or(usize::MAX));
        if request.keys_only {
            for kv in &mut found {
                kv.value = Bytes::new();
                // etcd 3.7 serves these from its index, which has no leases. Earlier versions and
                // the metastore return the lease. Only a real etcd has a base above 1.
                kv.lease = if self.base > 1 { 0 } else { kv.lease };
            }
        }
        pb::RangeResponse {
            kvs: found,
            more,
            count,
            ..Default::default()
        }
    }

    pub(crate) fn compact(&mut self, at: i64) -> Result<(), ExpectedError> {
        if at > self.revision() {
            return Err(ExpectedError(vec![FUTURE]));
        }
        if at <= self.compacted {
            return Err(ExpectedError(vec![COMPACTED]));
        }
        self.compacted = at;
        Ok(())
    }

    /// Returns the TTL to expect. The caller records the lease, because the server may choose its
    /// ID.
    pub(crate) fn grant(&mut self, request: &pb::LeaseGrantRequest) -> Result<i64, ExpectedError> {
        let mut errors = Vec::new();
        if request.ttl > MAX_TTL {
            errors.push(TTL_TOO_LARGE);
        }
        if self.leases.contains_key(&request.id) {
            errors.push(LEASE_EXISTS);
        }
        if !errors.is_empty() {
            return Err(ExpectedError(errors));
        }
        Ok(request.ttl.max(MIN_TTL))
    }

    pub(crate) fn revoke(&mut self, id: i64) -> Result<(), ExpectedError> {
        if self.leases.remove(&id).is_none() {
            return Err(ExpectedError(vec![NO_LEASE]));
        }
        let mut content = self.now().clone();
        let deleted: Vec<Bytes> = content
            .extract_if(.., |_, kv| kv.lease == id)
            .map(|(key, _)| key)
            .collect();
        self.push(content, deleted);
        Ok(())
    }
}

/// The errors of a read that do not depend on the stored data.
pub(crate) fn range_errors(request: &pb::RangeRequest) -> Vec<&'static str> {
    let mut errors = Vec::new();
    if request.key.is_empty() {
        errors.push(EMPTY_KEY);
    }
    if SortOrder::try_from(request.sort_order).is_err()
        || SortTarget::try_from(request.sort_target).is_err()
    {
        errors.push(INVALID_SORT);
    }
    errors
}

/// Whether a key is in an etcd range: an empty end means one key, and `\0` means no upper bound.
pub(crate) fn is_within(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key == start,
        [0] => key >= start,
        _ => key >= start && key < end,
    }
}

pub(crate) fn within<'a>(
    content: &'a Keyspace,
    start: &'a [u8],
    end: &'a [u8],
) -> impl Iterator<Item = &'a KeyValue> {
    content
        .values()
        .filter(move |kv| is_within(&kv.key, start, end))
}

/// The sort is stable, so ties stay in key order.
fn sort(found: &mut [KeyValue], request: &pb::RangeRequest) {
    let is_descending = request.sort_order() == SortOrder::Descend;
    found.sort_by(|one, two| {
        let order = match request.sort_target() {
            SortTarget::Key => one.key.cmp(&two.key),
            SortTarget::Version => one.version.cmp(&two.version),
            SortTarget::Create => one.create_revision.cmp(&two.create_revision),
            SortTarget::Mod => one.mod_revision.cmp(&two.mod_revision),
            SortTarget::Value => one.value.cmp(&two.value),
        };
        if is_descending {
            order.reverse()
        } else {
            order
        }
    });
}
