//! How long a read waits for its access review.

use std::sync::Arc;
use std::time::Instant;

use sluice_core::runtime::clock;
use sluice_core::status::{Refusal, Stage};
use tokio::time::timeout;

use super::attempt::{Attempt, NARROW_WAIT, RECONNECT_WAIT};
use super::wait::Wait;
use crate::access::Decision;
use crate::contents::Contents;
use crate::feed::{BURST_SIZE, Feed};
use crate::status::Miss;

impl Attempt<'_> {
    /// Succeeds only if the caller may do this read. Any other result forwards it, so a denial is
    /// always the apiserver's own.
    pub(super) async fn authorize(&self, contents: &Contents) -> Result<(), Miss> {
        let access = &self.cache.access;
        let cluster = &*self.cache.shared.cluster;
        let is_resumed = self.is_resumed();
        let decision = if access.decide_at_once(&self.access_request) {
            Some(Decision::Allowed)
        } else if is_resumed || matches!(self.wait, Wait::InBurst | Wait::Queued) {
            // These reads wait for a slow review. Resumed watches and bursts arrive together, and a
            // queued list has to wait anyway.
            let is_relist = self.resumes_from().is_none();
            let is_paced = is_resumed && !access.skips_hold(&self.access_request, is_relist);
            let deciding = access.decide(cluster, &self.access_request, is_paced);
            self.in_time(deciding).await
        } else {
            let deciding = self.decide_unless_slow(contents);
            self.in_time(deciding).await.transpose()?
        };
        match decision {
            Some(Decision::Allowed) => {
                let serves_stale = || self.cache.shared.settings.load().stale_for.is_some();
                if self.access_request.is_of_volume() && serves_stale() {
                    Box::pin(access.keep_for_outage(&self.access_request)).await;
                }
                Ok(())
            }
            Some(Decision::Denied) => Err(Miss::Access),
            Some(Decision::Failed) | None => Err(Miss::Unreviewed),
        }
    }

    /// A 429 for a node's resumed watch that has waited for a load, and still has no decision. It
    /// is not forwarded, because thousands of others are in the same state, unless a new pod needs it.
    pub(super) fn refusal_after_hold(&self, feed: &Feed, miss: Miss) -> Option<Refusal> {
        let access = &self.cache.access;
        let received = self.context.received;
        let has_waited = match miss {
            Miss::Unreviewed => true,
            Miss::Cold | Miss::Lagging => clock::since(received) > RECONNECT_WAIT,
            _ => false,
        };
        let was_loading = || access.load_deadline(Some(feed), received).is_some();
        let volume = self.volume.as_ref();
        let can_wait = volume.is_some_and(|it| !it.needed.is_cancelled());
        let was_held = has_waited && can_wait && was_loading();
        let message = "the gateway is loading the objects that this watch needs; try again later";
        // Request ids are consecutive, which spreads the retries.
        let seconds = u32::try_from(self.context.id.0 % 5 + 1).ok();
        was_held.then(|| Refusal::too_many_requests(Stage::Limit, message, seconds))
    }

    pub(super) async fn authorize_in_outage(&self, since: Instant) -> Result<(), Miss> {
        let access = &self.cache.access;
        let allowed = Box::pin(access.allowed_before_outage(&self.access_request, since));
        allowed.await.then_some(()).ok_or(Miss::Access)
    }

    /// A review passes through admission control and a read does not, so a hung webhook must not
    /// delay a read that is cheap to forward. A few such reviews go on in the background, for the
    /// caller's next read.
    async fn decide_unless_slow(&self, contents: &Contents) -> Result<Decision, Miss> {
        let access = Arc::clone(&self.cache.access);
        let cluster = Arc::clone(&self.cache.shared.cluster);
        let request = Arc::clone(&self.access_request);
        let mut deciding = Box::pin(async move { access.decide(&*cluster, &request, false).await });
        if let Ok(decision) = timeout(NARROW_WAIT, &mut deciding).await {
            return Ok(decision);
        }
        // Reviews are also slow when many clients arrive together, so the read counts as part of a
        // burst.
        if self.wait_for_size(Some(contents), BURST_SIZE) == Wait::Allowed {
            return Ok(deciding.await);
        }
        self.cache.access.detach(deciding);
        Err(Miss::Small)
    }
}
