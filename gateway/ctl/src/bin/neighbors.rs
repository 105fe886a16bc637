//! Finds the batches that may belong to the same mistake as the restored ones.
//!
//! Each replica forms its own batches, and a pause starts a new one. Nothing shows whether the
//! caller meant those other deletions, so they are named, and neither restored nor a failure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt::Write as _;
use std::ops::RangeInclusive;

use jiff::Timestamp;
use sluice_core::text::printable;

use super::batch::Entry;
use super::list::{Batch, Filter, List};
use super::{BinError, print};
use crate::fleet::Fleet;

/// How far a neighbor may be from a restored deletion. A script that waits for a namespace or a
/// volume to go pauses for minutes.
const DISTANCE_MINUTES: i64 = 5;

/// `-o json` has the IDs of all.
const BATCHES_SHOWN: usize = 10;

/// When each caller made the deletions that are restored, in Unix seconds.
pub(super) struct DeletionTimes(BTreeMap<String, BTreeSet<i64>>);

impl DeletionTimes {
    pub(super) fn of(entries: &[Entry]) -> Self {
        let mut by_caller: BTreeMap<String, BTreeSet<i64>> = BTreeMap::new();
        for entry in entries {
            let record = &entry.record;
            let caller = record.impersonator.as_ref().unwrap_or(&record.user);
            let seconds = by_caller.entry(caller.clone()).or_default();
            seconds.extend(entry.time().map(Timestamp::as_second));
        }
        DeletionTimes(by_caller)
    }

    /// The periods around a caller's deletions. They do not overlap.
    pub(super) fn periods(&self, caller: &str) -> Vec<RangeInclusive<i64>> {
        let distance = DISTANCE_MINUTES * 60;
        let mut periods: Vec<RangeInclusive<i64>> = Vec::new();
        for second in self.0.get(caller).into_iter().flatten() {
            let start = second - distance;
            let joined = periods.pop_if(|last| start <= *last.end());
            periods.push(joined.map_or(start, |last| *last.start())..=second + distance);
        }
        periods
    }
}

/// The other batches of the same callers at about the same time.
#[derive(Debug, Default)]
pub(super) struct Neighbors {
    /// Newest first.
    pub(super) batches: Vec<Batch>,
    /// Why there may be more.
    pub(super) error: Option<String>,
}

impl Neighbors {
    pub(super) async fn find(fleet: &Fleet, ids: &[String], times: &DeletionTimes) -> Self {
        let mut neighbors = Neighbors::default();
        if let Err(error) = neighbors.search(fleet, ids, times).await {
            neighbors.error = Some(error.to_string());
        }
        let newest_first = |batch: &Batch| Reverse(batch.time.parse::<Timestamp>().ok());
        neighbors.batches.sort_by_cached_key(newest_first);
        neighbors
    }

    async fn search(
        &mut self,
        fleet: &Fleet,
        ids: &[String],
        times: &DeletionTimes,
    ) -> Result<(), BinError> {
        let restored = self.accept(List::of_ids(fleet, ids).await?);
        let sources: HashSet<_> = restored.iter().map(source).collect();
        let mut seen: HashSet<String> = ids.iter().cloned().collect();
        for caller in BTreeSet::from_iter(restored.iter().map(Batch::caller)) {
            for period in times.periods(caller) {
                let time = |second: i64| Some(Timestamp::from_second(second).ok()?.to_string());
                let filter = Filter {
                    user: Some(caller.to_owned()),
                    since: time(*period.start()),
                    until: time(*period.end()),
                    ..Filter::default()
                };
                let mut found = self.accept(List::read(fleet, &filter.path()).await?);
                // The filter also matches other clusters, and those who impersonate the caller.
                found.retain(|batch| batch.caller() == caller && sources.contains(&source(batch)));
                // A long batch can be near several periods.
                found.retain(|batch| !seen.contains(&batch.id));
                seen.extend(found.iter().map(|batch| batch.id.clone()));
                self.batches.append(&mut found);
            }
        }
        Ok(())
    }

    /// The batches of a list. What it lacks becomes the error.
    fn accept(&mut self, list: List) -> Vec<Batch> {
        if !list.missing.is_empty() {
            self.error = Some(list.missing.join("; "));
        }
        list.items
    }

    /// A section of the report. Empty if there are known to be none.
    pub(super) fn text(&self) -> String {
        let mut out = String::new();
        if !self.batches.is_empty() {
            let _ = writeln!(
                out,
                "Not included: the same caller deleted more within {DISTANCE_MINUTES} minutes. To undo \
                 that too, add these IDs, or use --user and --since:"
            );
            let shown = self.batches.get(..BATCHES_SHOWN).unwrap_or(&self.batches);
            for line in print::batch_table(shown).lines() {
                let _ = writeln!(out, "  {line}");
            }
            if let Some(rest @ 1..) = self.batches.len().checked_sub(BATCHES_SHOWN) {
                let _ = writeln!(out, "  ... and {rest} more; -o json lists all");
            }
        }
        if let Some(error) = &self.error {
            let error = printable(error);
            let _ = writeln!(out, "The same caller may have other batches: {error}");
        }
        out
    }
}

/// The cluster and the caller of a batch.
fn source(batch: &Batch) -> (String, String) {
    (batch.cluster.clone(), batch.caller().to_owned())
}
