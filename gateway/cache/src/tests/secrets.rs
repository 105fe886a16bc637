//! Watches of Secrets that outlive their feed's apiserver.

use super::state::ReviewFault::{Fails, NotAllowed};
use super::volumes::NODE;
use super::*;

impl Gateway {
    pub(super) async fn cache_secrets(&self) {
        self.configure(|settings| settings.resources.push(CachedResource::new("secrets")));
        self.cache.start_feeds(&[feed_name("secrets")]);
        self.cache.loaded().await;
    }

    async fn watch_with_token(&self) -> Reply {
        let seen = self.apiserver.revision();
        let info = request_to(&format!(
            "/api/v1/namespaces/default/secrets?watch=1&resourceVersion={seen}&{NAMED_A}"
        ));
        let token = (http::header::AUTHORIZATION, "Bearer a".parse().unwrap());
        let context = self.context("ann");
        let headers = HeaderMap::from_iter([token]);
        let outcome = Box::pin(self.cache.read(&context, &info, &headers)).await;
        self.complete(outcome, info).await.unwrap()
    }

    async fn watch_secret(&self, user: &str) -> Reply {
        let seen = self.apiserver.revision();
        let info = request_to(&format!(
            "/api/v1/namespaces/default/secrets?watch=1&allowWatchBookmarks=true&timeoutSeconds=9000&resourceVersion={seen}&{NAMED_A}"
        ));
        self.send(user, info).await.unwrap()
    }
}

async fn gets_change(watch: &mut Reply) -> bool {
    let lines = watch.read_for(SECOND).await;
    lines.concat().contains("MODIFIED")
}

#[tokio::test(start_paused = true)]
async fn after_a_restart_only_a_watch_that_is_still_allowed_gets_the_next_change() {
    for must_relist in [false, true] {
        let (gateway, apiserver) = Gateway::start(1).await;
        gateway.cache_secrets().await;
        // This watch is forwarded, and then taken over.
        gateway.set_review("relayed", Fails);
        let mut allowed = gateway.watch_secret("ann").await;
        let mut refused = Vec::new();
        for (user, fault) in [(NODE, NotAllowed), ("ben", Fails), ("relayed", NotAllowed)] {
            refused.push(gateway.watch_secret(user).await);
            gateway.set_review(user, fault);
        }
        sleep(10 * SECOND).await;
        if must_relist {
            apiserver.write_other();
        }
        apiserver.restart();
        apiserver.reviewed.lock().clear();
        let all = refused.iter_mut().chain([&mut allowed]);
        join_all(all.map(|watch| watch.read_for(100 * SECOND))).await;
        assert!(apiserver.reviewed.lock().is_empty(), "they are idle");
        assert_eq!(gateway.cache.status()[1].watchers, 4);

        apiserver.write("a", Some("blue"));
        assert!(gets_change(&mut allowed).await);
        for watch in &mut refused {
            assert_eq!(watch.next().await, None, "nor a bookmark past the change");
        }
        sleep(20 * SECOND).await;
        apiserver.write("a", Some("red"));
        assert!(gets_change(&mut allowed).await);
        assert_eq!(apiserver.reviewed.lock().len(), 4);
    }
}

#[tokio::test(start_paused = true)]
async fn a_feeds_routine_renewal_causes_no_review() {
    let (gateway, apiserver) = Gateway::start(1).await;
    gateway.cache_secrets().await;
    let mut watch = gateway.watch_secret("ann").await;
    gateway.set_review("ann", NotAllowed);
    watch.read_for(2000 * SECOND).await;
    apiserver.write("a", Some("blue"));
    assert!(gets_change(&mut watch).await);
    assert_eq!(apiserver.reviewed.lock().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_watch_with_a_token_or_impersonation_ends_instead_of_being_authorized_again() {
    for has_token in [true, false] {
        let (gateway, apiserver) = Gateway::start(1).await;
        gateway.cache_secrets().await;
        let mut context = gateway.context("ann");
        context.impersonator = (!has_token).then(|| gateway.context("ben").user);
        let token = (http::header::AUTHORIZATION, "Bearer a".parse().unwrap());
        let headers = HeaderMap::from_iter(has_token.then_some(token));
        let info = request_to("/api/v1/secrets?watch=1&resourceVersion=2");
        let outcome = Box::pin(gateway.cache.read(&context, &info, &headers)).await;
        let mut watch = gateway.complete(outcome, info).await.unwrap();
        apiserver.write("a", Some("blue"));
        assert!(gets_change(&mut watch).await && watch.result == "hit");
        apiserver.set(|endpoint| endpoint.epoch += 1);
        apiserver.write("a", Some("red"));
        assert_eq!(watch.next().await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_feeds_first_connection_ends_no_watch() {
    let (gateway, apiserver) = Gateway::start(1).await;
    gateway.configure(|settings| settings.resources.push(CachedResource::new("secrets")));
    apiserver.change(|state| state.delay = SECOND);
    let mut watch = gateway.watch_with_token().await;
    watch.read_for(5 * SECOND).await;
    assert_eq!(
        (watch.result, gateway.cache.status()[1].handovers),
        ("cold", 1)
    );
    for color in ["blue", "red"] {
        apiserver.write("a", Some(color));
        assert!(gets_change(&mut watch).await);
    }
}

#[tokio::test(start_paused = true)]
async fn watches_with_a_token_end_in_batches_when_their_feed_has_resumed() {
    for must_relist in [false, true] {
        let (gateway, apiserver) = Gateway::start(1).await;
        gateway.cache_secrets().await;
        let watches = join_all((0..200).map(|_| gateway.watch_with_token())).await;
        sleep(10 * SECOND).await;
        if must_relist {
            apiserver.write_other();
        }
        apiserver.restart();
        let began = Instant::now();
        let reopen = async |mut watch: Reply| {
            assert_eq!(watch.next().await, None);
            (began.elapsed(), gateway.watch_with_token().await)
        };
        let reopened = join_all(watches.into_iter().map(reopen)).await;
        let (mut ends, watches): (Vec<_>, Vec<_>) = reopened.into_iter().unzip();
        ends.sort();
        ends.dedup();
        assert!(
            ends.len() >= 4 && ends.last() < Some(&(3 * SECOND)),
            "{ends:?}"
        );
        sleep(10 * SECOND).await;
        apiserver.write("a", Some("blue"));
        for mut watch in watches {
            assert!(watch.next().await.unwrap().contains("MODIFIED"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_with_a_token_is_not_taken_over_only_to_be_ended() {
    let (gateway, apiserver) = Gateway::start(1).await;
    gateway.cache_secrets().await;
    gateway.configure(|settings| settings.memory_limit = 16);
    sleep(2 * SECOND).await;
    let mut watch = gateway.watch_with_token().await;
    gateway.configure(|settings| settings.memory_limit = 1 << 30);
    watch.read_for(5 * SECOND).await;
    assert!(watch.result != "hit" && gateway.cache.status()[1].is_ready());
    apiserver.write("a", Some("blue"));
    assert!(gets_change(&mut watch).await);
}
