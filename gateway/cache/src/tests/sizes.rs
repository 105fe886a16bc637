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
    let estimate = estimate_feeds(&apiserver, &settings, &in_use[1..], &[])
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

#[tokio::test(start_paused = true)]
async fn a_loaded_feed_counts_with_its_own_size_and_any_other_as_whole() {
    let apiserver = ApiServer::new(1);
    apiserver.change(|state| state.annotation_bytes = 5000);
    for number in 0..20 {
        apiserver.write(&format!("map-{number}"), Some("red"));
    }
    let gateway = Gateway::warm(&apiserver).await;
    let settings = gateway.cache.shared.settings.load_full();
    let loaded = gateway.cache.status().remove(0);
    assert!(loaded.held_bytes < loaded.object_bytes / 4);
    let held = async |running: &[FeedStatus]| {
        let feeds = estimate_feeds(&apiserver, &settings, &[], running)
            .await
            .unwrap();
        assert_eq!(feeds.len(), 1);
        feeds[0].held_bytes
    };
    let mut other_replica = loaded.clone();
    other_replica.held_bytes = 1;
    assert_eq!(
        held(&[other_replica.clone(), loaded.clone()]).await,
        loaded.held_bytes
    );
    other_replica.state = "loading".to_owned();
    assert!(held(&[other_replica]).await > loaded.object_bytes);
}
