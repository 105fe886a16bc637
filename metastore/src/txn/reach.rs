//! How much a transaction would write, and the end of its leases: small requests can reach far.
//!
//! A revision is one batch, and an engine stops at a batch beyond its bound. So a range of millions of
//! keys, or many values that are kept, are refused beforehand; and since nobody can refuse the end of a
//! lease, so is the put that would make that too large.

use crate::codec::delete_bytes;
use crate::cold::Kept;
use crate::state::State;
use crate::txn::Op;
use crate::{Error, KeyRange};

/// Bytes of one revision; with a batch's other requests, below the engines' 256 MiB.
pub(super) const REVISION_BYTES_MAX: usize = 240 << 20;

/// What a version takes beside its key and value.
const VERSION_BYTES: usize = 64;

/// The sum so far.
pub(super) struct Reach {
    limit: usize,
    written: usize,
    /// What the keys that it hangs on leases add to the end of these.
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

    /// Counts an operation, without those within it.
    ///
    /// # Errors
    /// `TooLarge`.
    pub(super) fn add(&mut self, state: &State, op: &Op) -> Result<(), Error> {
        let mut at_its_end = 0;
        self.written += match op {
            Op::Put(put) => {
                if let Some(lease) = put.lease.filter(|lease| lease.is_some()) {
                    self.leased += delete_bytes(&put.key);
                    at_its_end = state.lease_bytes(lease).saturating_add(self.leased);
                }
                VERSION_BYTES
                    + match &put.value {
                        Some(value) => put.key.len() + value.len(),
                        None => state.live(&put.key).map_or(0, Kept::bytes),
                    }
            }
            Op::Delete(delete) => deleted(state, &delete.range),
            Op::Range(_) | Op::Txn(_) => 0,
        };
        let (bytes, limit) = (self.written.max(at_its_end), self.limit);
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
    fn what_a_small_request_reaches_is_counted() {
        let (mut state, at) = (State::new(), Revision::FIRST);
        for number in 0..100 {
            let (key, lease) = ([number; 84], LeaseId(if number < 90 { -1 } else { -2 }));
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
