//! The current results of a running gateway's checks, for the metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use parking_lot::Mutex;

/// The results for one cluster.
#[derive(Default)]
pub(crate) struct Status {
    /// The findings that `check --live` would report as errors, apart from unreachable endpoints.
    pub(crate) errors: AtomicUsize,
    /// The gateway may not create TokenReviews.
    pub(crate) cannot_review_tokens: AtomicBool,
}

/// One entry for each configured cluster.
pub(crate) type Statuses = Mutex<Vec<(String, Arc<Status>)>>;
