//! The current results of a running gateway's checks, for the metrics and `sluice status`.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;

use super::Finding;
use crate::publish::Listing;

/// The results for one cluster.
#[derive(Default)]
pub(crate) struct Status {
    /// The findings that `check --live` would report as errors, apart from unreachable endpoints.
    pub(crate) errors: Mutex<Vec<Finding>>,
    /// The same for the probes of the client CAs, which run in a task of their own.
    pub(crate) probe_errors: Mutex<Vec<Finding>>,
    /// The same for the identity headers that the cluster publishes.
    pub(crate) header_errors: Mutex<Vec<Finding>>,
    /// Why a labelled claim still names its deleted owner.
    pub(crate) claim_errors: Mutex<Vec<Finding>>,
    /// The StatefulSets that have no pods for their kept claims.
    pub(crate) stalled_sets: Mutex<Vec<Finding>>,
    /// The new CAs that the cluster publishes, once for each file that lacks them.
    pub(crate) missing_cas: Mutex<Vec<Finding>>,
    /// The endpoints that work only as long as their open connections last.
    pub(crate) connect_failures: Mutex<Vec<Finding>>,
    /// The Kubernetes version of each endpoint that has told it in the last round.
    pub(crate) versions: Mutex<HashMap<Arc<str>, String>>,
    /// What the `kubernetes` Service lists.
    pub(crate) service: Mutex<Listing>,
    /// Why this replica, although it can serve, cannot publish itself in the `kubernetes` Service.
    pub(crate) unpublished: Mutex<Option<Finding>>,
    /// The gateway may not create TokenReviews.
    pub(crate) cannot_review_tokens: AtomicBool,
}

impl Status {
    pub(crate) fn all_errors(&self) -> usize {
        self.errors.lock().len()
            + self.probe_errors.lock().len()
            + self.header_errors.lock().len()
            + self.claim_errors.lock().len()
    }

    pub(crate) fn findings(&self) -> Vec<Finding> {
        let all = [
            &self.errors,
            &self.probe_errors,
            &self.header_errors,
            &self.claim_errors,
            &self.missing_cas,
        ];
        let unpublished = self.unpublished.lock().clone();
        let findings = all.iter().flat_map(|list| list.lock().clone());
        findings.chain(unpublished).collect()
    }
}

/// One entry for each configured cluster.
pub(crate) type Statuses = Mutex<Vec<(String, Arc<Status>)>>;
