//! Schemas with a global token bucket. An object is translated without knowing the gateway, so their
//! rules get the local bucket first, and the global one if the gateway has `globalLimits`.

use crate::diagnostic::Diagnostic;
use crate::rate::{Rate, RateRules};

/// What changes for one schema where rates can be shared.
#[derive(Clone, Debug)]
pub(crate) struct GlobalSchema {
    /// The name of the `RateRules` that use it.
    pub(super) object: String,
    /// The `share` of its rules.
    pub(super) share: String,
    pub(super) rate: Rate,
    /// The note that the local limit applies, and the one that replaces it.
    pub(super) local_note: Diagnostic,
    pub(super) global_note: Diagnostic,
}

impl GlobalSchema {
    pub(crate) fn apply(&self, rates: &mut RateRules, differences: &mut [Diagnostic]) {
        if rates.metadata.name.value != self.object {
            return;
        }
        for rule in &mut rates.spec.rules.value {
            let is_its = rule.share.as_ref().is_some_and(|it| it.value == self.share);
            if let Some(rate) = rule.rate.as_mut().filter(|_| is_its) {
                rate.clone_from(&self.rate);
            }
        }
        for note in differences.iter_mut().filter(|it| **it == self.local_note) {
            note.clone_from(&self.global_note);
        }
    }
}
