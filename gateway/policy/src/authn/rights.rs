//! Whether a cluster still allows what a running stream was allowed when it began.
//!
//! A kube-apiserver authorises a watch or a session once, however long it lasts. Here the same
//! attributes are put to it again, selectors included, by which it judges kubelets. Only a plain no
//! counts: an outage, or an authorizer that failed, is no verdict.
//!
//! Bound: so many questions a second, in the order in which they came. It knows no streams.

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

/// How often a cluster is asked, and about whom.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RightsOptions {
    /// Questions a second at most.
    pub per_second: NonZeroU32,
    /// Members of these are not asked about.
    pub except_groups: Vec<String>,
    /// What `--as` makes of the caller.
    pub acting: Acting,
}

/// Who has judged a request's `--as`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acting {
    /// The gateway: the user is whom the cluster was told of.
    Judged,
    /// The cluster, from headers that passed through.
    Passed {
        /// Whether it has constrained impersonation.
        is_constrained: bool,
    },
}

/// See the module.
pub struct Rights {
    reviewer: Arc<dyn Reviewer>,
    options: RightsOptions,
    /// Held while a turn is waited for: the lock is fair, and who leaves its line takes no turn.
    turns: Mutex<Option<Interval>>,
    /// The last question had no answer, and that was said.
    is_out: AtomicBool,
}

impl Rights {
    /// Judges by asking `reviewer`.
    #[must_use]
    pub fn new(reviewer: Arc<dyn Reviewer>, options: RightsOptions) -> Self {
        Rights {
            reviewer,
            options,
            turns: Mutex::default(),
            is_out: AtomicBool::new(false),
        }
    }

    /// Whether the cluster says that this request of `user`'s is not allowed; waits for its turn.
    pub async fn are_withdrawn(
        &self,
        user: &UserInfo,
        headers: &HeaderMap,
        info: &RequestInfo,
    ) -> bool {
        let acting = match (self.options.acting, impersonate::read(headers)) {
            (Acting::Judged, _) => None,
            (Acting::Passed { is_constrained }, Ok(target)) => {
                target.map(|it| it.into_user(is_constrained))
            }
            (Acting::Passed { .. }, Err(_)) => return false,
        };
        let user = acting.as_ref().unwrap_or(user);
        let is_excepted = |group| self.options.except_groups.contains(group);
        if !info.is_resource() || user.groups.iter().any(is_excepted) {
            return false;
        }
        for verb in verbs(info) {
            if self
                .is_refused(user, &Attributes::of(verb.to_owned(), info))
                .await
            {
                return true;
            }
        }
        false
    }

    async fn is_refused(&self, user: &UserInfo, what: &Attributes) -> bool {
        self.turn().await;
        let answer = review::access(self.reviewer.as_ref(), user, what).await;
        let was_out = self.is_out.swap(answer.is_err(), Ordering::Relaxed);
        if let (Err(outage), false) = (&answer, was_out) {
            tracing::warn!(%outage, "cannot re-authorize open streams; they stay open");
        }
        answer.is_ok_and(|status| review::is_no(&status))
    }

    async fn turn(&self) {
        let mut turns = self.turns.lock().await;
        let ticks = turns.get_or_insert_with(|| {
            let every = Duration::from_secs(1) / self.options.per_second.get();
            let mut ticks = tokio::time::interval(every.max(Duration::from_nanos(1)));
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks
        });
        ticks.tick().await;
    }
}

/// A session by WebSocket is a `get`, and since Kubernetes 1.35 needs `create` as well.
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

    struct Says(Value);

    impl Reviewer for Says {
        fn post(&self, _path: &'static str, _review: Bytes) -> ReviewFuture<'_> {
            Box::pin(async { Ok(json!({"status": self.0}).to_string().into()) })
        }
    }

    fn rights(status: Value, except: &str) -> Rights {
        let options = RightsOptions {
            per_second: NonZeroU32::new(10).unwrap(),
            except_groups: vec![except.to_owned()],
            acting: Acting::Judged,
        };
        Rights::new(Arc::new(Says(status)), options)
    }

    async fn ends(rights: &Rights) -> bool {
        let (uri, headers) = ("/api/v1/pods?watch=1".parse().unwrap(), HeaderMap::new());
        let info = RequestInfo::parse(&Method::GET, &uri, &headers).unwrap();
        rights
            .are_withdrawn(&UserInfo::anonymous(), &headers, &info)
            .await
    }

    #[tokio::test]
    async fn only_a_plain_no_ends_a_stream() {
        let no = json!({"allowed": false});
        assert!(ends(&rights(no.clone(), "others")).await);
        assert!(!ends(&rights(no, "system:unauthenticated")).await);
        let failed = json!({"allowed": false, "evaluationError": "a webhook is out"});
        for status in [json!({"allowed": true}), failed, Value::Null] {
            assert!(!ends(&rights(status.clone(), "others")).await, "{status}");
        }
    }

    #[test]
    fn a_session_by_websocket_needs_create_too() {
        for (part, expected) in [("exec", &["get", "create"][..]), ("log", &["get"])] {
            let uri = format!("/api/v1/namespaces/n/pods/p/{part}")
                .parse()
                .unwrap();
            let info = RequestInfo::parse(&Method::GET, &uri, &HeaderMap::new()).unwrap();
            assert_eq!(verbs(&info).collect::<Vec<_>>(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn many_streams_take_turns() {
        let (rights, began) = (rights(json!({"allowed": true}), "others"), Instant::now());
        join_all((0..51).map(|_| ends(&rights))).await;
        assert_eq!(began.elapsed().as_secs(), 5);
    }
}
