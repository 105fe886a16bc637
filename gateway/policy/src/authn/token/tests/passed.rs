//! Tests tokens that are passed on.

use futures_util::future::BoxFuture;
use sluice_core::identity::UNVERIFIED;
use tokio::time::sleep;

use super::*;
use crate::authn::{IdentifyOptions, SelfReview};

/// The caller's name or the status code, and the time that it took.
async fn name(authn: &Authenticator, token: &str, wait: ReviewWait) -> (String, Duration) {
    let options = IdentifyOptions {
        passed_token: Some(wait),
        ..IdentifyOptions::default()
    };
    let (client, headers, started) = (connection_from("192.0.2.1"), bearer(token), Instant::now());
    let name = match authn
        .identify_with(client.peer.ip(), &client, &headers, UNIX_NOW, options)
        .await
    {
        Ok((user, _)) => user.name.clone(),
        Err(refusal) => refusal.code.as_str().to_owned(),
    };
    (name, started.elapsed())
}

async fn briefly(authn: &Authenticator, token: &str) -> (String, Duration) {
    name(authn, token, ReviewWait::Short).await
}

#[tokio::test(start_paused = true)]
async fn slow_review_delays_one_request_briefly_and_names_later_ones() {
    let cluster = with_latency(Duration::from_secs(3));
    let authn = with_recent_reviews(&cluster);
    for wait in [REVIEW_WAIT, Duration::ZERO] {
        assert_eq!(briefly(&authn, "good").await, (UNVERIFIED.into(), wait));
    }
    assert_eq!(name(&authn, "good", ReviewWait::Long).await.0, "good");
    assert_eq!(
        briefly(&authn, "good").await,
        ("good".into(), Duration::ZERO)
    );
    assert_eq!(cluster.reviews(), 1);
}

#[tokio::test(start_paused = true)]
async fn known_token_keeps_its_name_and_is_reviewed_in_the_background() {
    let cluster = with_latency(Duration::from_millis(100));
    let authn = with_recent_reviews(&cluster);
    briefly(&authn, "good").await;
    let poll = async |times| {
        for _ in 0..times {
            assert_eq!(
                briefly(&authn, "good").await,
                ("good".into(), Duration::ZERO)
            );
            sleep(Duration::from_secs(7)).await;
        }
    };
    poll(30).await;
    assert_eq!(cluster.reviews(), 2);
    FakeCluster::set(&cluster.is_down, true);
    poll(100).await;
    assert!(
        !authn
            .is_valid_in_outage(TokenDigest::of("good"), UNIX_NOW)
            .await
    );
    assert_eq!(name(&authn, "good-new", ReviewWait::Long).await.0, "503");
    FakeCluster::set(&cluster.is_down, false);
    FakeCluster::set(&cluster.revokes, true);
    poll(1).await;
    assert_eq!(briefly(&authn, "good").await.0, "401");
}

#[tokio::test(start_paused = true)]
async fn earlier_rejections_do_not_reject_a_valid_token() {
    let cluster = Arc::new(FakeCluster::default());
    let authn = authenticator(&cluster, TokenReviewsOptions::default());
    FakeCluster::set(&cluster.revokes, true);
    for n in 0..300 {
        assert_eq!(briefly(&authn, &format!("good-{n}")).await.0, "401");
    }
    FakeCluster::set(&cluster.revokes, false);
    for token in ["good-new", "good-299"] {
        assert_eq!(briefly(&authn, token).await.0, token);
    }
}

/// Knows the token `good`. Its token webhook is down. Counts the `TokenReview` requests.
#[derive(Default)]
struct SelfReviewing(AtomicUsize);

impl Reviewer for SelfReviewing {
    fn post(&self, _path: &'static str, _review: Bytes) -> ReviewFuture<'_> {
        self.0.fetch_add(1, Ordering::SeqCst);
        Box::pin(async { Ok(r#"{"status": {"error": "connection refused"}}"#.into()) })
    }

    fn review_self<'a>(
        &'a self,
        token: &'a str,
    ) -> BoxFuture<'a, Result<SelfReview, ReviewerOutage>> {
        let review = match token {
            "good" => {
                SelfReview::Accepted(r#"{"status": {"userInfo": {"username": "bot"}}}"#.into())
            }
            _ => SelfReview::Unauthorized,
        };
        Box::pin(async { Ok(review) })
    }
}

#[tokio::test(start_paused = true)]
async fn token_review_is_sent_only_before_a_stream_would_be_closed() {
    let reviewer = Arc::new(SelfReviewing::default());
    let tokens = TokenReviews::new(reviewer.clone(), TokenReviewsOptions::default());
    let authn = Authenticator::new(AuthenticatorOptions {
        tokens: Some(Arc::new(tokens)),
        ..AuthenticatorOptions::default()
    });
    assert_eq!(briefly(&authn, "good").await.0, "bot");
    assert_eq!(briefly(&authn, "other").await.0, "401");
    assert_eq!(reviewer.0.load(Ordering::SeqCst), 0);
    assert_eq!(
        status_of(&authn, &connection_from("192.0.2.1"), "other").await,
        UNAVAILABLE
    );
}
