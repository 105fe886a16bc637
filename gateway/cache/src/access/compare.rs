//! Compares the cache's decision on a read with the apiserver's response to that read.
//!
//! Decisions have no resource version, so a change of rights can make the two disagree for a moment.
//! A disagreement therefore counts only if it outlasts the time that a revocation may take.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sluice_core::runtime::clock;
use sluice_kube::{Client, Limits, Verdict};
use tokio::time::sleep;

use super::{Access, AccessRequest, Decision};
use crate::upstream::Upstream;

/// A revoked right stops cached reads within this time.
const SETTLED_AFTER: Duration = Duration::from_secs(10);

/// A fault that affects more reads than this soon affects one of them again.
const SUSPECTS_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Agreement {
    Same,
    Differs,
    /// The rights may have changed meanwhile.
    Unknown,
    /// The cache could not decide, and would have forwarded the read.
    ReviewFailed,
}

/// Reads on which a review and the response have disagreed once, and when that was found.
#[derive(Default)]
pub(crate) struct Suspects(Mutex<VecDeque<(Arc<AccessRequest>, Instant)>>);

impl Suspects {
    fn clear(&self, request: &Arc<AccessRequest>) {
        self.0.lock().retain(|(it, _)| it != request);
    }

    /// Returns whether the read was a suspect already when it got this response.
    fn add(&self, request: &Arc<AccessRequest>, responded: Instant, now: Instant) -> bool {
        let mut all = self.0.lock();
        if let Some((_, since)) = all.iter().find(|(it, _)| it == request) {
            return *since <= responded;
        }
        all.push_front((Arc::clone(request), now));
        all.truncate(SUSPECTS_MAX);
        false
    }
}

impl Access {
    /// `is_allowed` is what an apiserver has just decided for the read itself.
    pub(crate) async fn compare(
        &self,
        cluster: &dyn Upstream,
        request: &Arc<AccessRequest>,
        is_allowed: bool,
        suspects: &Suspects,
    ) -> Agreement {
        let responded = clock::now();
        let decision = self.decide(cluster, request, false).await;
        if decision == Decision::Failed {
            return Agreement::ReviewFailed;
        }
        if (decision == Decision::Allowed) == is_allowed {
            suspects.clear(request);
            return Agreement::Same;
        }
        sleep(SETTLED_AFTER).await;
        let client = Client::new(cluster, Limits::SMALL);
        let action = request.action();
        let review = Box::pin(client.review(&request.user, &action)).await;
        // An apiserver that is starting may not have loaded its roles.
        let Some(verdict) = review.ok().filter(|_| !cluster.is_starting()) else {
            return Agreement::Unknown;
        };
        let differs = if (verdict == Verdict::Allowed) == is_allowed {
            match self.local.load_full() {
                Some(local) if !is_allowed => local.grants_despite_refusal(request).await,
                _ => false,
            }
        } else {
            // Either the rights changed just after the response, or reviews do not tell what
            // requests get. Only the latter happens twice.
            suspects.add(request, responded, clock::now())
        };
        if differs {
            Agreement::Differs
        } else {
            Agreement::Unknown
        }
    }
}

#[cfg(test)]
mod tests {
    use sluice_core::request::Verb;

    use super::*;

    #[test]
    fn only_a_later_response_confirms_a_suspect() {
        let request = Arc::new(AccessRequest {
            user: Arc::default(),
            verb: Verb::List,
            attributes: Default::default(),
        });
        let suspects = Suspects::default();
        let start = clock::now();
        let add = |seconds| {
            let responded = start + Duration::from_secs(seconds);
            suspects.add(&request, responded, responded + SETTLED_AFTER)
        };
        assert_eq!([0, 1, 10].map(add), [false, false, true]);
        suspects.clear(&request);
        assert!(!add(30));
    }
}
