//! Estimates, compared with what the feeds hold.

use super::volumes::POD;
use super::*;
use crate::{FeedStatus, estimate_feeds};

#[tokio::test(start_paused = true)]
async fn the_estimate_is_what_named_and_automatic_feeds_hold() {
    let (gateway, apiserver) = Gateway::start(1).await;
    apiserver.replace_pod(Some(POD));
    gateway.start_node_volumes();
    gateway.configure(|settings| settings.is_automatic = true);
    let in_use = ["configmaps", "secrets"].map(feed_name);
    gateway.cache.start_feeds(&in_use);
    gateway.cache.loaded().await;
    let settings = gateway.cache.shared.settings.load_full();
    let estimate = estimate_feeds(&apiserver, &settings, &in_use[1..])
        .await
        .unwrap();
    let sizes = |feeds: Vec<FeedStatus>| -> std::collections::BTreeSet<_> {
        feeds
            .into_iter()
            .map(|feed| (feed.resource, feed.encoding, feed.held_bytes))
            .collect()
    };
    assert_eq!(estimate.len(), 3);
    assert_eq!(sizes(estimate), sizes(gateway.cache.status()));
}
