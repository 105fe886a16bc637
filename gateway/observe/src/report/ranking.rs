//! The heaviest names of a stream, in bounded memory.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sluice_core::cost::BYTES_PER_UNIT;

use super::page::Ranked;
use crate::profile::cut;

/// Names while they are being counted: more than the busy clients or resources of a large cluster.
const COUNTED_MAX: usize = 1024;

/// Names of a saved hour and of a report. This bounds a day's file to about a megabyte.
pub(super) const KEPT_MAX: usize = 32;

/// Requests and bytes by name. A name that was dropped starts again, so counts are lower bounds.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub(super) struct Ranking(BTreeMap<String, [u64; 2]>);

impl Ranking {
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

    pub(super) fn merge(&mut self, other: &Ranking) {
        for (name, [count, bytes]) in &other.0 {
            self.add(name, *count, *bytes);
        }
    }

    pub(super) fn truncate(&mut self, length: usize) {
        if self.0.len() > length {
            let mut all = Vec::from_iter(std::mem::take(&mut self.0));
            all.sort_by_key(|(_, it)| Reverse(weight(*it)));
            self.0 = all.into_iter().take(length).collect();
        }
    }

    pub(super) fn heaviest(&self) -> Vec<Ranked> {
        let mut all = Vec::from_iter(&self.0);
        all.sort_by_key(|(_, it)| Reverse(weight(**it)));
        let ranked = |(name, &[count, bytes]): (&String, &[u64; 2])| Ranked {
            name: name.clone(),
            count,
            bytes,
            cost: weight([count, bytes]) / BYTES_PER_UNIT,
        };
        all.into_iter().take(KEPT_MAX).map(ranked).collect()
    }
}

fn weight([count, bytes]: [u64; 2]) -> u64 {
    count.saturating_mul(BYTES_PER_UNIT).saturating_add(bytes)
}
