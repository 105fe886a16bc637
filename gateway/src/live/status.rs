//! The current results of a running gateway's checks, for the metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;

/// The results for one cluster.
#[derive(Default)]
pub(crate) struct Status {
    /// The findings that `check --live` would report as errors, apart from unreachable endpoints.
    pub(crate) errors: AtomicUsize,
    /// The same for the probes of the client CAs, which run in a task of their own.
    pub(crate) probe_errors: AtomicUsize,
    /// The new CAs that the cluster publishes, once for each file that lacks them.
    pub(crate) missing_cas: AtomicUsize,
    /// The gateway may not create TokenReviews.
    pub(crate) cannot_review_tokens: AtomicBool,
}

impl Status {
    pub(crate) fn all_errors(&self) -> usize {
        self.errors.load(Ordering::Relaxed) + self.probe_errors.load(Ordering::Relaxed)
    }
}

/// One entry for each configured cluster.
pub(crate) type Statuses = Mutex<Vec<(String, Arc<Status>)>>;
