//! The eviction thread, a clock sweep over the index that evicts values not read since its last
//! pass.
//!
//! It sleeps while the values fit, and holds a copy of the state only for one step, so that it
//! keeps no superseded nodes alive. It skips values that are not durable yet, and those that the
//! ring or a reader holds, because evicting them would free nothing.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::cold::{Cell, StoredRecord};
use crate::index::Version;
use crate::shared::Shared;
use crate::stats::add;

/// Keys examined per step, which takes a few hundred microseconds.
const STEP_KEYS: usize = 1024;
/// The pause after a sweep that freed nothing, while others release their references.
const PAUSE: Duration = Duration::from_millis(20);

/// Starts the thread, which exits when the store stops.
pub(crate) fn spawn(shared: Arc<Shared>) -> std::io::Result<()> {
    let builder = std::thread::Builder::new().name("sluice-evict".to_owned());
    builder.spawn(move || run(&shared)).map(drop)
}

fn run(shared: &Shared) {
    let Some(residence) = &shared.residence else {
        return;
    };
    let mut hand = Bytes::new();
    let mut timeout = None;
    while residence.wait(timeout) {
        let mut freed_in_round = 0;
        timeout = None;
        // The first round may only clear the recently-read flags.
        let mut rounds_left = 2;
        while residence.excess() > 0 {
            let (freed, at) = step(shared, &hand, residence.excess());
            add(&residence.evicted, freed.values);
            freed_in_round += freed.bytes;
            if at.is_empty() {
                rounds_left -= 1;
                if freed_in_round > 0 {
                    rounds_left = 2;
                    freed_in_round = 0;
                } else if rounds_left == 0 {
                    timeout = Some(PAUSE);
                    break;
                }
            }
            hand = at;
        }
    }
}

/// What one step has evicted.
#[derive(Default)]
struct Freed {
    values: usize,
    bytes: usize,
}

/// Evicts from key `hand` on. Returns what it freed and the next key, which is empty at the end of
/// the index.
fn step(shared: &Shared, hand: &[u8], wanted: usize) -> (Freed, Bytes) {
    let state = shared.view();
    let mut freed = Freed::default();
    let mut walk = state.index.iter_from(hand);
    for (key, history) in walk.by_ref().take(STEP_KEYS) {
        let cells = history.versions().filter_map(Version::stored_record);
        for cell in cells.filter_map(cell_of) {
            let bytes = cell.evict();
            freed.values += usize::from(bytes > 0);
            freed.bytes += bytes;
            if freed.bytes >= wanted {
                return (freed, Bytes::copy_from_slice(key));
            }
        }
    }
    let next = walk.next().map(|(key, _)| Bytes::copy_from_slice(key));
    (freed, next.unwrap_or_default())
}

fn cell_of(stored_record: &StoredRecord) -> Option<&Cell> {
    match stored_record {
        StoredRecord::Whole(_) => None,
        StoredRecord::Cell(cell) => Some(cell),
    }
}
