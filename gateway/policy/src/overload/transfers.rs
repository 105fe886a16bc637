//! How fast one endpoint sends large lists, from their first byte to their last.
//!
//! An apiserver that encodes lists yields often, so probes can stay prompt when one more list would
//! only slow the others down and take memory. Webhooks and the store are done before the first byte.

use std::time::Duration;

use foldhash::HashMap;

/// Kinds of list with a usual speed. Only successful lists count, so these are real resources.
const KINDS_MAX: usize = 4096;

/// Scheduling noise that is no sign of overload.
const NOISE: Duration = Duration::from_millis(10);

/// One large list that has been sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    /// Identifies lists that should take equally long per unit.
    pub(super) kind: u64,
    pub(super) took: Duration,
    pub(super) units: u64,
}

/// The usual seconds per unit, by kind.
#[derive(Debug, Default)]
pub(super) struct Transfers(HashMap<u64, f64>);

impl Transfers {
    /// Returns how many times its usual time the list took; `None` for the first of its kind.
    pub(super) fn record(&mut self, transfer: Transfer, may_rise: bool) -> Option<f64> {
        let per_unit = |time: Duration| time.as_secs_f64() / transfer.units as f64;
        let took = per_unit(transfer.took.max(NOISE));
        let Some(usual) = self.0.get_mut(&transfer.kind) else {
            if self.0.len() < KINDS_MAX {
                self.0.insert(transfer.kind, took);
            }
            return None;
        };
        let multiple = (took - per_unit(NOISE)) / *usual;
        // Capped, so that one outlier barely moves it.
        let change = took.min(2.0 * *usual) - *usual;
        if change < 0.0 {
            *usual += change / 4.0;
        } else if may_rise {
            *usual += change / 20.0;
        }
        Some(multiple)
    }
}
