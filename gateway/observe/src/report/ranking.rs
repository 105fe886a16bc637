//! The heaviest names of a stream, in bounded memory.

use std::cmp::Reverse;

use foldhash::HashMap;
use serde::{Deserialize, Serialize};
use sluice_core::cost::BYTES_PER_UNIT;

use super::page::Ranked;
use crate::profile::cut;

/// Names while they are being counted: more than the busy clients or resources of a large cluster.
const COUNTED_MAX: usize = 1024;

/// Names of a saved hour and of a report. This bounds a day's file to about a megabyte.
pub(super) const KEPT_MAX: usize = 32;

/// Requests and bytes by name. A name that was dropped starts again, so counts are lower bounds.
/// In their order, a request weighs as much as `REQUEST_BYTES`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub(super) struct Ranking<const REQUEST_BYTES: u64 = BYTES_PER_UNIT>(HashMap<String, [u64; 2]>);

impl<const REQUEST_BYTES: u64> Ranking<REQUEST_BYTES> {
    pub(super) fn add(&mut self, name: &str, count: u64, bytes: u64) {
        let name = cut(name);
        if let Some([all, all_bytes]) = self.0.get_mut(name) {
            *all = all.saturating_add(count);
            *all_bytes = all_bytes.saturating_add(bytes);
            return;
        }
        if self.0.len() >= COUNTED_MAX {
            self.truncate(COUNTED_MAX / 2);
        }
        self.0.insert(name.to_owned(), [count, bytes]);
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for (name, [count, bytes]) in &other.0 {
            self.add(name, *count, *bytes);
        }
    }

    pub(super) fn truncate(&mut self, length: usize) {
        if self.0.len() > length {
            let mut all = Vec::from_iter(std::mem::take(&mut self.0));
            all.select_nth_unstable_by(length, |(a, a_counts), (b, b_counts)| {
                Self::order(a, *a_counts).cmp(&Self::order(b, *b_counts))
            });
            self.0 = all.into_iter().take(length).collect();
        }
    }

    pub(super) fn heaviest(&self) -> Vec<Ranked> {
        self.heaviest_of(|_| true)
    }

    pub(super) fn heaviest_of(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<Ranked> {
        let mut all = Vec::from_iter(self.0.iter().filter(|(name, _)| is_wanted(name)));
        all.sort_by_key(|&(name, counts)| Self::order(name, *counts));
        let ranked = |(name, &[count, bytes]): (&String, &[u64; 2])| Ranked {
            name: name.clone(),
            count,
            bytes,
            cost: Self::weight([count, bytes]) / BYTES_PER_UNIT,
        };
        all.into_iter().take(KEPT_MAX).map(ranked).collect()
    }

    fn order(name: &str, counts: [u64; 2]) -> (Reverse<u64>, &str) {
        (Reverse(Self::weight(counts)), name)
    }

    fn weight([count, bytes]: [u64; 2]) -> u64 {
        count.saturating_mul(REQUEST_BYTES).saturating_add(bytes)
    }
}
