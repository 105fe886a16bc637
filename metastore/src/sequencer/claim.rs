//! Recognizes the put with which kube-apiserver claims a compaction.
//!
//! It compacts only after that put has succeeded, so a full store that rejected it would stay full.

use crate::state::State;
use crate::txn::{Op, Txn};

const KEY: &[u8] = b"compact_rev_key";
/// The value is a revision in decimal.
const VALUE_BYTES_MAX: usize = 20;
/// Bounds what a client that claims without compacting can add beyond the quota, to about 64 KiB.
const UNCOMPACTED_MAX: usize = 1024;

/// Whether `txn` writes nothing but a claim, and may therefore exceed the quota.
pub(super) fn is_compaction_claim(state: &State, txn: &Txn) -> bool {
    let ([Op::Put(put)], [] | [Op::Range(_)]) = (&txn.success[..], &txn.failure[..]) else {
        return false;
    };
    let value = put.value.as_ref();
    put.key == KEY
        && value.is_some_and(|value| value.len() <= VALUE_BYTES_MAX)
        && state
            .index
            .get(KEY)
            .is_none_or(|history| history.versions().count() < UNCOMPACTED_MAX)
}
