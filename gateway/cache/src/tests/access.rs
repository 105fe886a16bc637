//! How long a decision lasts, and local authorization while roles are stuck or reviews disagree.

use sluice_core::runtime::bounds::{self, Bound};

use super::state::ReviewFault::{self, Fails, NotAllowed};
use super::*;

pub(super) const REVOKED_WITHIN: Duration = Duration::from_secs(10);

impl Gateway {
    async fn with_local_authorization() -> (Self, ApiServer) {
        let (gateway, apiserver) = Gateway::start(1).await;
        gateway.configure(|settings| settings.authorizes_locally = true);
        gateway.cache.loaded().await;
        gateway.keep_reading("staff/first", SECOND).await;
        assert!(gateway.decides_locally("staff/second").await);
        (gateway, apiserver)
    }

    pub(super) fn set_review(&self, user: &'static str, fault: ReviewFault) {
        self.apiserver
            .change(|state| _ = state.review_faults.insert(user, fault));
    }

    /// Reads four times a second, while other resources change. Returns the last result.
    async fn keep_reading(&self, user: &str, time: Duration) -> &'static str {
        let end = Instant::now() + time;
        loop {
            let result = self.result(user, ANY_VERSION).await;
            if Instant::now() >= end {
                return result;
            }
            self.apiserver.write_other();
            sleep(SECOND / 4).await;
        }
    }

    /// The read must be served in any case.
    async fn decides_locally(&self, user: &str) -> bool {
        let before = self.cache.authorization().allowed_locally;
        assert_eq!(self.result(user, ANY_VERSION).await, "hit");
        self.cache.authorization().allowed_locally > before
    }
}

#[tokio::test(start_paused = true)]
async fn too_many_bindings_are_reported_until_they_fit() {
    let (gateway, apiserver) = Gateway::start(1).await;
    apiserver.change(|state| state.bound_subjects = 230_000);
    gateway.configure(|settings| settings.authorizes_locally = true);
    sleep(300 * SECOND).await;
    assert_eq!(bounds::reached().get(&Bound::RbacCopy), Some(&64));
    apiserver.change(|state| state.bound_subjects = 1);
    sleep(400 * SECOND).await;
    assert_eq!(bounds::reached().get(&Bound::RbacCopy), None);
}

#[tokio::test(start_paused = true)]
async fn a_review_is_reused_but_a_revocation_applies_within_ten_seconds() {
    let (gateway, _) = Gateway::start(1).await;
    assert_eq!(gateway.result("ann", ANY_VERSION).await, "hit");
    gateway.set_review("ann", NotAllowed);
    for expected in ["hit", "access"] {
        assert_eq!(
            gateway.keep_reading("ann", REVOKED_WITHIN / 2).await,
            expected
        );
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_large_read_waits_for_a_slow_review() {
    let (gateway, apiserver) = Gateway::start(1).await;
    apiserver.change(|state| state.review_cpu = 3 * SECOND);
    gateway.configure(|settings| settings.forward_below = 1 << 20);
    let began = Instant::now();
    assert_eq!(gateway.result("ann", ANY_VERSION).await, "small");
    assert_eq!(began.elapsed(), SECOND / 4);
    sleep(3 * SECOND).await;
    assert_eq!(gateway.result("ann", ANY_VERSION).await, "hit");

    apiserver.change(|state| state.review_cpu = SECOND / 3);
    apiserver.reviewed.lock().clear();
    let users = ["a", "b", "c", "d", "e", "f", "g"];
    futures_util::future::join_all(users.map(|user| gateway.result(user, ANY_VERSION))).await;
    sleep(30 * SECOND).await;
    assert_eq!(apiserver.reviewed.lock().len(), 4, "the rest are cancelled");

    gateway.configure(|settings| settings.forward_below = 16);
    assert_eq!(gateway.result("ben", ANY_VERSION).await, "hit");
}

#[tokio::test(start_paused = true)]
async fn stuck_watches_of_roles_do_not_delay_a_revocation() {
    let (gateway, apiserver) = Gateway::with_local_authorization().await;
    // A sample would find the revocation, so only the age of the proof can stop these reads.
    gateway.set_review("guests/ann", Fails);
    assert_eq!(gateway.keep_reading("guests/ann", 20 * SECOND).await, "hit");
    let unbound = Some(apiserver.write_other());
    apiserver.change(|state| {
        state.are_roles_stuck = true;
        state.guests_unbound_at = unbound;
    });
    assert_eq!(
        gateway.keep_reading("guests/ann", REVOKED_WITHIN).await,
        "access"
    );
    assert!(!gateway.decides_locally("staff/ben").await);
    sleep(10 * SECOND).await;
    assert_eq!(gateway.cache.authorization().state, "unavailable");

    apiserver.change(|state| state.are_roles_stuck = false);
    gateway.keep_reading("staff/ben", 15 * SECOND).await;
    assert!(gateway.decides_locally("staff/cat").await);
    assert_eq!(gateway.result("guests/ann", ANY_VERSION).await, "access");
}

#[tokio::test(start_paused = true)]
async fn stale_for_renews_reviews_unless_the_read_is_decided_locally_by_now() {
    let (gateway, apiserver) = Gateway::with_local_authorization().await;
    assert!(!gateway.decides_locally("system:node:0").await);
    gateway.configure(|settings| settings.stale_for = Some(600 * SECOND));
    sleep(3 * SECOND).await;
    let earlier = std::mem::take(&mut *apiserver.reviewed.lock());
    assert!(earlier.contains(&"staff/first".to_owned()));
    sleep(30 * SECOND).await;
    let mut renewed = apiserver.reviewed.lock();
    renewed.dedup();
    assert_eq!(*renewed, ["system:node:0"]);
}

#[tokio::test(start_paused = true)]
async fn an_apiserver_that_learns_of_a_grant_late_causes_no_fallback() {
    let (gateway, apiserver) = Gateway::with_local_authorization().await;
    // The next sample can then only be of this user.
    sleep(2 * SECOND).await;
    gateway.set_review("staff/late", NotAllowed);
    assert_eq!(
        gateway.keep_reading("staff/late", 4 * SECOND).await,
        "access"
    );
    apiserver.change(|state| state.review_faults.clear());
    for _ in 0..30 {
        gateway.keep_reading("staff/late", SECOND).await;
        assert_eq!(gateway.cache.authorization().state, "ready");
    }
    assert!(gateway.decides_locally("staff/late").await);
}

#[tokio::test(start_paused = true)]
async fn a_lasting_difference_suspends_local_decisions_until_reviews_agree() {
    let (gateway, apiserver) = Gateway::with_local_authorization().await;
    gateway.set_review("staff/odd", NotAllowed);
    assert_eq!(
        gateway.keep_reading("staff/odd", 30 * SECOND).await,
        "access"
    );
    let status = gateway.cache.authorization();
    assert!(status.is_fallback(), "{status:?}");
    assert!(status.error.unwrap().contains("staff/odd"));
    gateway.keep_reading("system:masters/root", SECOND).await;
    assert!(!gateway.decides_locally("system:masters/root").await);

    apiserver.change(|state| state.review_faults.clear());
    gateway.keep_reading("staff/odd", 30 * SECOND).await;
    assert_eq!(gateway.cache.authorization().state, "ready");
    assert!(gateway.decides_locally("staff/odd").await);
}

#[tokio::test(start_paused = true)]
async fn roles_are_not_proven_while_no_decision_needs_them() {
    let (gateway, apiserver) = Gateway::with_local_authorization().await;
    sleep(15 * SECOND).await;
    apiserver.requests.lock().clear();
    gateway
        .keep_reading("system:masters/root", 60 * SECOND)
        .await;
    let requests = apiserver.requests.lock();
    assert!(
        !requests.iter().any(|uri| uri.contains("rbac")),
        "{requests:?}"
    );
}

/// The next bookmark, which also shows that a watch works, takes a minute.
#[tokio::test(start_paused = true)]
async fn local_decisions_resume_soon_after_an_outage() {
    let (gateway, apiserver) = Gateway::with_local_authorization().await;
    apiserver.set(|endpoint| endpoint.is_down = true);
    sleep(30 * SECOND).await;
    assert_eq!(gateway.cache.authorization().state, "unavailable");
    apiserver.set(|endpoint| endpoint.is_down = false);
    sleep(3 * SECOND).await;
    assert_eq!(gateway.cache.authorization().state, "ready");
    assert!(gateway.decides_locally("staff/ann").await);
}
