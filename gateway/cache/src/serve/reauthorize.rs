//! Authorizes a watch of Secrets again where a direct one would have ended.
//!
//! Kubernetes authorizes a watch once, so operators restart the apiservers to end those that have
//! lost their right. A cached watch outlives that. The check waits for the watch's next change,
//! because a large cluster's idle watches would otherwise all need one at once.

use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use futures_util::future::BoxFuture;
use sluice_core::runtime::clock;

use crate::access::{AccessRequest, Decision};
use crate::cache::Cache;
use crate::feed::Feed;

/// Whether only a new request can authorize a watch again. It is then released before its next
/// change, which a client that reconnects without a version would never get.
pub(super) fn ends_on_resumption(feed: &Feed, request: Option<&Arc<AccessRequest>>) -> bool {
    request.is_none() && feed.key.is_core("secrets")
}

pub(super) struct Reauthorization {
    /// `None` if only a new request can show who the caller is.
    request: Option<Arc<AccessRequest>>,
    state: State,
}

enum State {
    AllowedAt(Instant),
    /// With the time at which the decision began.
    Deciding(Instant, BoxFuture<'static, Option<Decision>>),
    Refused,
}

impl Reauthorization {
    /// `None` unless the feed holds Secrets.
    pub(super) fn new(
        feed: &Feed,
        request: Option<&Arc<AccessRequest>>,
        allowed_at: Instant,
    ) -> Option<Box<Self>> {
        feed.key.is_core("secrets").then(|| {
            Box::new(Reauthorization {
                request: request.cloned(),
                state: State::AllowedAt(allowed_at),
            })
        })
    }

    /// Whether the watch may get the changes that are pending.
    pub(super) fn poll_allowed(&mut self, feed: &Feed, cx: &mut Context<'_>) -> Poll<bool> {
        loop {
            self.state = match &mut self.state {
                State::AllowedAt(at) if !feed.has_resumed_since(*at) => return Poll::Ready(true),
                State::AllowedAt(_) => {
                    let deciding = decide(Weak::clone(&feed.shared.cache), self.request.clone());
                    State::Deciding(clock::now(), Box::pin(deciding))
                }
                State::Deciding(began, deciding) => match ready!(deciding.as_mut().poll(cx)) {
                    Some(Decision::Allowed) => State::AllowedAt(*began),
                    Some(Decision::Denied | Decision::Failed) | None => State::Refused,
                },
                State::Refused => return Poll::Ready(false),
            };
        }
    }
}

/// As for a watch that resumes.
async fn decide(cache: Weak<Cache>, request: Option<Arc<AccessRequest>>) -> Option<Decision> {
    let cache = cache.upgrade()?;
    let request = request?;
    let access = &cache.access;
    let is_paced = !access.skips_hold(&request, false);
    let deciding = Box::pin(access.decide(&*cache.shared.cluster, &request, is_paced));
    if request.is_of_volume() {
        access.hold(&request, None, clock::now(), deciding).await
    } else {
        Some(deciding.await)
    }
}
