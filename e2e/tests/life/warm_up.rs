//! Readiness while the watch cache loads the feeds that an earlier process saved.

use std::sync::Arc;

use sluice_e2e::fake::{self, Fake};
use sluice_e2e::site::Site;
use tokio::sync::Semaphore;

const POLICY: &str = "apiVersion: sluice.io/v1alpha1\nkind: CachePolicy\nmetadata: {name: default}\n\
    spec: {cluster: main, resources: [pods]}\n";
const SAVED_FEEDS: &str = r#"{"version":1,"clusters":{"main":[{"group":"","version":"v1","resource":"pods","encoding":"json"}]}}"#;

#[tokio::test(flavor = "multi_thread")]
async fn only_a_replica_is_unready_while_its_saved_feeds_load() {
    for is_single in [false, true] {
        let site = Site::create();
        let config = site.proxy_config();
        let config = format!("{config}stateDir: state\nsingleGateway: {is_single}\n");
        site.write("sluice.yaml", &config);
        site.write("rules/cache.yaml", POLICY);
        std::fs::create_dir(site.path("state")).unwrap();
        site.write("state/cache-feeds.json", SAVED_FEEDS);
        let held = Arc::new(Semaphore::new(0));
        let serving = site.own.issue("upstream", &[], &[]);
        let closed = Arc::clone(&held);
        let upstream = Fake::start(0, &serving, move |_| {
            let closed = Arc::clone(&closed);
            async move {
                closed.acquire().await.unwrap_err();
                fake::answer(404, "{}")
            }
        })
        .await;
        site.cluster("main", upstream.port, "own.crt", "  default: true\n");
        let mut gateway = site.gateway();
        gateway.start();
        gateway.live().await;

        let response = gateway.admin.once("GET", "/readyz?verbose", "").await;
        let checks = String::from_utf8(response.unwrap().body.into()).unwrap();
        assert_eq!(checks.contains("[-]cache"), !is_single, "{checks}");
        held.close();
        gateway.ready().await;
    }
}
