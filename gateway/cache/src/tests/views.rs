//! What guards read takes nothing from the clients.

use super::volumes::POD;
use super::*;

#[tokio::test(start_paused = true)]
async fn guards_and_clients_share_a_feed_whoever_comes_first() {
    for are_guards_first in [false, true] {
        let (gateway, apiserver) = Gateway::start(1).await;
        apiserver.replace_pod(Some(POD));
        let view = |resource| gateway.cache.metadata_view("", "v1", resource);
        if are_guards_first {
            assert!(view("pods").is_none());
        }
        gateway.start_node_volumes();
        gateway.cache.loaded().await;
        assert!(view("pods").unwrap().get("default", "web").is_some());
        let maps = view("configmaps").unwrap();
        assert_eq!(
            maps.get("default", "a").unwrap().label("color"),
            Some("red")
        );
        let encodings = gateway.cache.status().into_iter().map(|feed| feed.encoding);
        assert_eq!(Vec::from_iter(encodings), ["json", "protobuf"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_feed_that_only_guards_read_gives_way_and_displaces_no_watch() {
    let (gateway, apiserver) = Gateway::start(1).await;
    gateway.configure(|settings| settings.resources.push(CachedResource::new("secrets")));
    let _watch = gateway.watch(0, NAMED_A, apiserver.revision()).await;
    let view = || gateway.cache.view("", "v1", "secrets");
    view();
    sleep(SECOND).await;
    assert!(view().is_some());
    gateway.leave_room(100);
    apiserver.write("b", Some("red"));
    apiserver.requests.lock().clear();
    for _ in 0..500 {
        sleep(SECOND).await;
        assert!(view().is_none());
    }
    assert_eq!(
        gateway.feeds(),
        ["configmaps ready policy", "secrets tooLarge guards"]
    );
    assert_eq!(gateway.cache.status()[0].watchers, 1);
    let requests = apiserver.requests.lock();
    let lists = requests
        .iter()
        .filter(|uri| uri.starts_with("/api/v1/secrets?limit"));
    assert!(lists.count() <= 1, "{requests:?}");
}

#[tokio::test(start_paused = true)]
async fn guards_read_json_from_a_server_without_protobuf() {
    let gateway = Gateway::cold(&ApiServer::new(1));
    let view = || gateway.cache.metadata_view("", "v1", "configmaps");
    assert!(view().is_none());
    sleep(2 * SECOND).await;
    assert!(view().is_some());
    assert_eq!(gateway.feeds(), ["configmaps ready guards"]);
}

#[tokio::test(start_paused = true)]
async fn peeking_reads_a_running_feed_and_starts_none() {
    let (gateway, apiserver) = Gateway::start(1).await;
    apiserver.replace_pod(Some(POD));
    let peek = |resource, name| gateway.cache.peek(resource, "default", name);
    let feeds = gateway.feeds();
    assert!(peek("pods", "web").is_none() && peek("secrets", "a").is_none());
    sleep(SECOND).await;
    assert_eq!(gateway.feeds(), feeds);

    gateway.start_node_volumes();
    gateway.cache.loaded().await;
    assert!(peek("pods", "web").unwrap().node_name().is_some());
    let map = peek("configmaps", "a").unwrap();
    assert_eq!(map.object().label("color"), Some("red"));
    assert_eq!(map.node_name(), None);
}
