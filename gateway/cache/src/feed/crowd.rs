//! Counts the consistent reads of one feed that are in progress, in the cache or at an apiserver.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sluice_core::body::Witness;

/// A read stops counting after this long, so that stalled clients make nobody wait. It is as long
/// as a read waits for a proof.
const COUNTED_FOR: Duration = Duration::from_secs(3);

#[derive(Default)]
struct State {
    next_id: u64,
    /// When each read in progress arrived. Older ones have lower ids.
    arrivals: BTreeMap<u64, Instant>,
}

#[derive(Default)]
pub(crate) struct Crowd(Mutex<State>);

/// One read. It leaves when it is dropped, or when the body that it watches ends.
pub(crate) struct Member {
    crowd: Arc<Crowd>,
    id: u64,
}

impl Crowd {
    pub(crate) fn join(self: &Arc<Self>, now: Instant) -> Member {
        let state = &mut *self.0.lock();
        state.next_id += 1;
        state.arrivals.insert(state.next_id, now);
        Member {
            crowd: Arc::clone(self),
            id: state.next_id,
        }
    }

    pub(crate) fn size(&self, now: Instant) -> usize {
        let arrivals = &mut self.0.lock().arrivals;
        while let Some(oldest) = arrivals.first_entry()
            && now > *oldest.get() + COUNTED_FOR
        {
            oldest.remove();
        }
        arrivals.len()
    }
}

impl Member {
    fn leave(&self) {
        self.crowd.0.lock().arrivals.remove(&self.id);
    }
}

impl Witness for Member {
    fn passed(&mut self, _bytes: usize) {}

    fn ended(&mut self, _whole: bool) {
        self.leave();
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reads_that_overlap_are_a_crowd() {
        let (crowd, now) = (Arc::new(Crowd::default()), Instant::now());
        for _ in 0..100 {
            let _alone = crowd.join(now);
            assert_eq!(crowd.size(now), 1);
        }
        let _stalled: Vec<_> = (0..20).map(|_| crowd.join(now)).collect();
        assert_eq!(crowd.size(now + COUNTED_FOR), 20);
        let later = now + COUNTED_FOR * 2;
        let _alone = crowd.join(later);
        assert_eq!(crowd.size(later), 1);
    }
}
