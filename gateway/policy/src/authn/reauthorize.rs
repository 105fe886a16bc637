//! Checks whether the user of an open watch or tunnel is still authorized.
//!
//! kube-apiserver authorizes such a request only once, however long it runs. This module sends a
//! `SubjectAccessReview` with the same attributes, including the selectors that the node authorizer
//! needs. Only a definite denial counts; an outage or an authorizer error leaves the stream open.
//!
//! Reviews are rate limited, in arrival order. The caller decides when to check, and closes the
//! stream.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::HeaderMap;
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use tokio::sync::Mutex;
use tokio::time::{Interval, MissedTickBehavior};

use super::attributes::Attributes;
use super::impersonate;
use super::review::{self, Reviewer};

/// Configures a [`Reauthorizer`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReauthorizerOptions {
    /// The maximum number of reviews per second.
    pub per_second: NonZeroU32,
    /// Members of these groups are not checked.
    pub except_groups: Vec<String>,
    /// Who authorizes impersonation, which determines the user to check.
    pub acting: ImpersonationHandling,
}

/// Who authorized a request's impersonation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImpersonationHandling {
    /// The gateway, so the request's user is already the impersonated one.
    Judged,
    /// The apiserver, to which the impersonation headers were forwarded.
    Passed {
        /// Whether the cluster supports constrained impersonation.
        is_constrained: bool,
    },
}

/// Re-authorizes the open watches and tunnels of one cluster.
pub struct Reauthorizer {
    reviewer: Arc<dyn Reviewer>,
    options: ReauthorizerOptions,
    /// Paces the reviews. The lock is fair and is held while waiting for a tick, so callers are
    /// served in order, and a cancelled one uses no tick.
    ticker: Mutex<Option<Interval>>,
    /// Whether the last review failed, so that an outage is logged only once.
    is_failing: AtomicBool,
}

impl Reauthorizer {
    /// Sends its reviews to `reviewer`.
    #[must_use]
    pub fn new(reviewer: Arc<dyn Reviewer>, options: ReauthorizerOptions) -> Self {
        Reauthorizer {
            reviewer,
            options,
            ticker: Mutex::default(),
            is_failing: AtomicBool::new(false),
        }
    }

    /// Whether the cluster now denies this request of `user`. Waits for the rate limit.
    pub async fn is_denied(
        &self,
        user: &UserInfo,
        headers: &HeaderMap,
        info: &RequestInfo,
    ) -> bool {
        let impersonated = match (self.options.acting, impersonate::read(headers)) {
            (ImpersonationHandling::Judged, _) => None,
            (ImpersonationHandling::Passed { is_constrained }, Ok(target)) => {
                target.map(|it| it.into_user(is_constrained))
            }
            // The effective user is unknown, so there is nobody to check.
            (ImpersonationHandling::Passed { .. }, Err(_)) => return false,
        };
        let user = impersonated.as_ref().unwrap_or(user);
        let is_excepted = |group| self.options.except_groups.contains(group);
        if !info.is_resource() || user.groups.iter().any(is_excepted) {
            return false;
        }
        for verb in verbs(info) {
            if self
                .review_denies(user, &Attributes::from_request(verb.to_owned(), info))
                .await
            {
                return true;
            }
        }
        false
    }

    async fn review_denies(&self, user: &UserInfo, attributes: &Attributes) -> bool {
        self.wait_for_tick().await;
        let result = review::access(self.reviewer.as_ref(), user, attributes).await;
        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        if let (Err(outage), false) = (&result, was_failing) {
            tracing::warn!(%outage, "cannot re-authorize open streams; they stay open");
        }
        result.is_ok_and(|status| review::is_denial(&status))
    }

    async fn wait_for_tick(&self) {
        let mut ticker = self.ticker.lock().await;
        let ticks = ticker.get_or_insert_with(|| {
            let period = Duration::from_secs(1) / self.options.per_second.get();
            // `interval` panics on a period of zero.
            let mut ticks = tokio::time::interval(period.max(Duration::from_nanos(1)));
            // Idle time must not add up to a burst.
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks
        });
        ticks.tick().await;
    }
}

/// The verbs that a request needs. Exec, attach and port-forward over WebSocket use `get`, and
/// since Kubernetes 1.35 also need `create`.
fn verbs(info: &RequestInfo) -> impl Iterator<Item = &str> {
    let is_session = matches!(
        (info.verb_name(), info.group(), info.subresource()),
        ("get", "", "exec" | "attach" | "portforward")
    );
    std::iter::once(info.verb_name()).chain(is_session.then_some("create"))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::future::join_all;
    use http::Method;
    use serde_json::{Value, json};
    use tokio::time::Instant;

    use super::*;
    use crate::authn::ReviewFuture;

    struct FixedStatus(Value);

    impl Reviewer for FixedStatus {
        fn post(&self, _path: &'static str, _review: Bytes) -> ReviewFuture<'_> {
            Box::pin(async { Ok(json!({"status": self.0}).to_string().into()) })
        }
    }

    fn reauthorizer(status: Value, except: &str) -> Reauthorizer {
        let options = ReauthorizerOptions {
            per_second: NonZeroU32::new(10).unwrap(),
            except_groups: vec![except.to_owned()],
            acting: ImpersonationHandling::Judged,
        };
        Reauthorizer::new(Arc::new(FixedStatus(status)), options)
    }

    async fn closes_stream(reauthorizer: &Reauthorizer) -> bool {
        let uri = "/api/v1/pods?watch=1".parse().unwrap();
        let headers = HeaderMap::new();
        let info = RequestInfo::parse(&Method::GET, &uri, &headers).unwrap();
        reauthorizer
            .is_denied(&UserInfo::anonymous(), &headers, &info)
            .await
    }

    #[tokio::test]
    async fn only_a_definite_denial_closes_a_stream() {
        let denied = json!({"allowed": false});
        assert!(closes_stream(&reauthorizer(denied.clone(), "others")).await);
        assert!(!closes_stream(&reauthorizer(denied, "system:unauthenticated")).await);
        let failed = json!({"allowed": false, "evaluationError": "a webhook is out"});
        for status in [json!({"allowed": true}), failed, Value::Null] {
            assert!(
                !closes_stream(&reauthorizer(status.clone(), "others")).await,
                "{status}"
            );
        }
    }

    #[test]
    fn websocket_exec_also_needs_create() {
        for (subresource, expected) in [("exec", &["get", "create"][..]), ("log", &["get"])] {
            let uri = format!("/api/v1/namespaces/n/pods/p/{subresource}")
                .parse()
                .unwrap();
            let info = RequestInfo::parse(&Method::GET, &uri, &HeaderMap::new()).unwrap();
            assert_eq!(verbs(&info).collect::<Vec<_>>(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reviews_are_paced_at_the_configured_rate() {
        let reauthorizer = reauthorizer(json!({"allowed": true}), "others");
        let started = Instant::now();
        join_all((0..51).map(|_| closes_stream(&reauthorizer))).await;
        assert_eq!(started.elapsed().as_secs(), 5);
    }
}
