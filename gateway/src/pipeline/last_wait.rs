//! The last reason for which the overload policy made a request wait.

use std::sync::Arc;

use parking_lot::Mutex;
use sluice_policy::overload::LastReason;

enum Wait {
    /// In the queue, which changes the reason while the request waits.
    Queued(LastReason),
    Held(&'static str),
}

/// Shared with the reads that guards and the bin make for the request, which run without its
/// exchange. Each wait replaces the one before.
#[derive(Clone, Default)]
pub(super) struct LastWait(Arc<Mutex<Option<Wait>>>);

impl LastWait {
    pub(super) fn follow(&self, reason: &LastReason) {
        *self.0.lock() = Some(Wait::Queued(reason.clone()));
    }

    pub(super) fn set(&self, reason: &'static str) {
        *self.0.lock() = Some(Wait::Held(reason));
    }

    pub(super) fn reason(&self) -> Option<&'static str> {
        self.0.lock().as_ref().map(|wait| match wait {
            Wait::Queued(reason) => reason.get().as_str(),
            Wait::Held(reason) => *reason,
        })
    }
}
