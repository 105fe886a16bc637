//! Limits how much one revision can write, which can be far more than the size of its request.
//!
//! A revision is one batch, and an oversized batch stops the engine. A delete of millions of keys,
//! or many puts that keep large values, are therefore rejected up front. A lease's expiry cannot be
//! rejected, so a put that would make it too large is rejected instead.

use crate::codec::delete_bytes;
use crate::cold::StoredRecord;
use crate::state::State;
use crate::txn::Op;
use crate::{Error, KeyRange};

/// The limit for one revision. With the rest of its batch, it stays below the engine's 256 MiB.
pub(super) const REVISION_BYTES_MAX: usize = 240 << 20;

/// A version's size besides its key and value.
const VERSION_BYTES: usize = 64;

/// The running totals of one transaction.
pub(super) struct Reach {
    limit: usize,
    written: usize,
    /// What its puts add to the revocation of their leases.
    leased: usize,
}

impl Reach {
    pub(super) fn up_to(limit: usize) -> Self {
        Reach {
            limit,
            written: 0,
            leased: 0,
        }
    }

    /// Counts an operation, without nested ones.
    ///
    /// # Errors
    /// `TooLarge`.
    pub(super) fn add(&mut self, state: &State, op: &Op) -> Result<(), Error> {
        let mut revoke_bytes = 0;
        self.written += match op {
            Op::Put(put) => {
                if let Some(lease) = put.lease.filter(|lease| lease.is_some()) {
                    self.leased += delete_bytes(&put.key);
                    revoke_bytes = state.lease_bytes(lease).saturating_add(self.leased);
                }
                VERSION_BYTES
                    + match &put.value {
                        Some(value) => put.key.len() + value.len(),
                        None => state.live(&put.key).map_or(0, StoredRecord::bytes),
                    }
            }
            Op::Delete(delete) => deleted(state, &delete.range),
            Op::Range(_) | Op::Txn(_) => 0,
        };
        let bytes = self.written.max(revoke_bytes);
        let limit = self.limit;
        if bytes > limit {
            return Err(Error::TooLarge { bytes, limit });
        }
        Ok(())
    }
}

fn deleted(state: &State, range: &KeyRange) -> usize {
    if let KeyRange::Key(key) = range {
        return delete_bytes(key);
    }
    let walk = state
        .index
        .range(range.start(), range.end(), state.revision.get());
    let live = walk.filter(|(_, history)| history.live().is_some());
    live.map(|(key, _)| delete_bytes(key)).sum()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::txn::{Delete, Put};
    use crate::{LeaseId, Record, Revision};

    #[test]
    fn indirect_writes_count_against_the_limit() {
        let mut state = State::new();
        let at = Revision::FIRST;
        for number in 0..100 {
            let key = [number; 84];
            let lease = LeaseId(if number < 90 { -1 } else { -2 });
            state.put(&key, |_| Record::new(&key, &[0; 5_000], at, at, 1, lease));
        }
        let put = |value, lease| {
            Op::Put(Put {
                key: vec![0; 84].into(),
                value,
                lease,
                want_previous: false,
            })
        };
        let all = Op::Delete(Delete {
            range: KeyRange::All,
            want_previous: false,
        });
        for (op, too_little, enough) in [
            (all, 9_999, 10_000),
            (put(None, None), 5_000, 5_300),
            (put(Some(Bytes::new()), Some(LeaseId(-1))), 9_099, 9_100),
            (put(Some(Bytes::new()), Some(LeaseId(-2))), 1_099, 1_100),
        ] {
            let fits = |limit| Reach::up_to(limit).add(&state, &op).is_ok();
            assert!(!fits(too_little) && fits(enough), "{op:?}");
        }
    }
}
