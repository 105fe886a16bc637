//! Chooses the reads that are compared, bounds that work, and reports differences.
//!
//! A comparison holds a permit until it is done and has paused. A read that finds none is skipped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::{Response, StatusCode};
use sluice_core::body::Body;
use sluice_core::request::RequestInfo;
use sluice_objects::resource::qualified;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::copy;
use super::results::Expected;
use super::takeovers::Takeovers;
use crate::access::{AccessRequest, Agreement, Suspects};
use crate::cache::Cache;
use crate::feed::{Feed, FeedData};

/// The pause after a comparison. It is taken once more for each MiB, which keeps the work at a few
/// milliseconds a second.
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_BYTES: usize = 1 << 20;

/// So that a slow client or a stuck feed does not end the sampling.
const RESULT_TIMEOUT: Duration = Duration::from_secs(15);

/// Probes in flight for lone consistent reads. More reads of one feed are a burst, which needs none.
const PROBES_MAX: usize = 8;

pub(crate) struct Sampler {
    results: Arc<Semaphore>,
    /// Denied reads have their own, because they are rare and matter most.
    allowed: Arc<Semaphore>,
    denied: Arc<Semaphore>,
    probes: Arc<Semaphore>,
    suspects: Suspects,
    pub(super) takeovers: Arc<Takeovers>,
    are_reviews_failing: AtomicBool,
}

impl Default for Sampler {
    fn default() -> Self {
        let permits = |count| Arc::new(Semaphore::new(count));
        Sampler {
            results: permits(1),
            allowed: permits(1),
            denied: permits(1),
            probes: permits(PROBES_MAX),
            suspects: Suspects::default(),
            takeovers: Arc::default(),
            are_reviews_failing: AtomicBool::new(false),
        }
    }
}

impl Sampler {
    pub(super) fn wants_result(&self) -> bool {
        self.results.available_permits() > 0
    }

    pub(super) fn are_reviews_failing(&self) -> bool {
        self.are_reviews_failing.load(Ordering::Relaxed)
    }

    /// Whether one probe would probably prove the feed current. It is sent, as the read would have
    /// sent it, so that later reads know when the cluster is no longer quiet.
    pub(super) fn is_quiet(&self, feed: &Feed) -> bool {
        let quiet = feed.data().filter(|data| data.barrier.is_quiet());
        let Some(FeedData { contents, barrier }) = quiet else {
            return false;
        };
        if let Ok(permit) = Arc::clone(&self.probes).try_acquire_owned() {
            feed.shared.runtime.spawn(async move {
                let _ = timeout(RESULT_TIMEOUT, barrier.pass_at_once(&contents)).await;
                drop(permit);
            });
        }
        true
    }
}

pub(super) fn compare_result(
    cache: &Arc<Cache>,
    expected: Expected,
    response: &mut Response<Body>,
) {
    let Ok(permit) = Arc::clone(&cache.sampler.results).try_acquire_owned() else {
        return;
    };
    let Some(mut copy) = copy::attach(response, expected.encoding()) else {
        return;
    };
    let owner = Arc::clone(cache);
    cache.shared.runtime.spawn(async move {
        let comparing = Box::pin(timeout(RESULT_TIMEOUT, expected.compare(&mut copy)));
        if let Ok(Some(comparison)) = comparing.await {
            let mut totals = owner.comparisons.lock();
            totals.results += 1;
            totals.result_differences += u64::from(comparison.is_err());
            drop(totals);
            if let Err(difference) = comparison {
                tracing::error!(
                    cluster = owner.shared.cluster.name(),
                    resource = expected.resource(),
                    resource_version = difference.revision,
                    object = ?difference.key,
                    "the cache's result differs from the apiserver's"
                );
            }
        }
        let pauses = u32::try_from(1 + copy.bytes() / PAUSE_BYTES).unwrap_or(u32::MAX);
        drop((owner, expected, copy));
        sleep(PAUSE * pauses).await;
        drop(permit);
    });
}

pub(super) fn compare_decision(
    cache: &Arc<Cache>,
    access_request: Arc<AccessRequest>,
    info: &RequestInfo,
    status: StatusCode,
) {
    let (permits, is_allowed) = match status {
        StatusCode::OK => (&cache.sampler.allowed, true),
        StatusCode::FORBIDDEN => (&cache.sampler.denied, false),
        _ => return,
    };
    if permits.available_permits() == 0 {
        return;
    }
    let Ok(permit) = Arc::clone(permits).try_acquire_owned() else {
        return;
    };
    let owner = Arc::clone(cache);
    let info = info.clone();
    cache.shared.runtime.spawn(async move {
        let cluster = &*owner.shared.cluster;
        let sampler = &owner.sampler;
        let comparing =
            owner
                .access
                .compare(cluster, &access_request, is_allowed, &sampler.suspects);
        let agreement = Box::pin(comparing).await;
        let has_failed = agreement == Agreement::ReviewFailed;
        sampler
            .are_reviews_failing
            .store(has_failed, Ordering::Relaxed);
        if matches!(agreement, Agreement::Same | Agreement::Differs) {
            let mut totals = owner.comparisons.lock();
            totals.decisions += 1;
            totals.decision_differences += u64::from(agreement == Agreement::Differs);
        }
        if agreement == Agreement::Differs {
            tracing::error!(
                cluster = cluster.name(),
                user = ?access_request.user_name(),
                verb = info.verb_name(),
                resource = ?qualified(info.resource(), info.group()),
                namespace = ?info.namespace(),
                apiserver_allowed = is_allowed,
                "the cache's authorization differs from the apiserver's"
            );
        }
        drop(owner);
        sleep(PAUSE).await;
        drop(permit);
    });
}
