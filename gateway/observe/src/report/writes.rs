//! Counts what writes have stored in etcd.

use super::counts::{Counter, Counts};
use super::reads;
use crate::profile::Sample;

/// Creates also count among the resources as `secrets in main by jane`, which every release can read.
pub(super) const IN: &str = " in ";
pub(super) const BY: &str = " by ";

/// `name` is only a buffer, so that a write of a known object allocates nothing.
pub(super) fn count(counts: &mut Counts, sample: &Sample<'_>, name: &mut String) {
    let info = sample.info;
    let bytes = sample.outcome.stored_bytes;
    let client = reads::client(sample);
    if bytes == 0 {
        return;
    }
    counts.add(Counter::StoredBytes, bytes);
    counts.writers.add(client, 1, bytes);
    info.resource().clone_into(name);
    if !info.group().is_empty() {
        name.extend([".", info.group()]);
    }
    counts.written_resources.add(name, 1, bytes);
    if sample.outcome.code == 201 && info.subresource().is_empty() {
        let length = name.len();
        name.extend([IN, sample.cluster, BY, client]);
        counts.written_resources.add(name, 1, bytes);
        name.truncate(length);
    }
    name.push(' ');
    if !info.namespace().is_empty() {
        name.extend([info.namespace(), "/"]);
    }
    let object = match info.name() {
        "" => "(new)",
        object => object,
    };
    name.extend([object, BY, client]);
    counts.written_objects.add(name, 1, bytes);
}
