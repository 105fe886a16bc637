//! The commands of Roll out, in order, and what each stage promises.
#![expect(clippy::indexing_slicing, reason = "tests fail loudly")]

pub(super) mod comparisons;
mod traffic;

use serde_json::{Value, json};
use sluice_e2e::apiserver::{Apiserver, ClusterPki};
use sluice_e2e::client::{Client, Http2};
use sluice_e2e::metrics::Metrics;
use sluice_e2e::process::eventually;
use sluice_e2e::sluice::assert_no_panic;

use super::{AGENT, LIMIT, Reader};
use traffic::{CONFIG_MAPS, ORIGIN, Traffic};

impl Reader {
    fn json(&self, command: &str) -> Value {
        serde_json::from_str(&self.output(&format!("{command} -o json"))).unwrap()
    }

    /// The sum of the gateway's series that contain all of `words`.
    fn metric(&self, words: &[&str]) -> u64 {
        let text = self.output("kubectl --kubeconfig site/admin.kubeconfig get --raw /metrics");
        Metrics::from(text).sum("sluice_", words)
    }

    async fn until_json(&self, command: &str, is_done: impl Fn(&Value) -> bool) {
        let is_done = |text: &str| is_done(&serde_json::from_str(text).unwrap());
        self.until(&format!("{command} -o json"), is_done).await;
    }
}

/// The gateway closes a connection whose first request is late.
async fn connect(client: &Client) -> Http2 {
    let connection = client.http2().await.unwrap();
    connection.send("GET", "/version", "").await.unwrap();
    connection
}

/// The gateway of Getting started must be running, [with faults](comparisons::with_faults).
pub(super) async fn follow(reader: &mut Reader, pki: &ClusterPki, apiserver: &Apiserver) {
    let port = 8443;
    let client = |user: &str| {
        let leaf = pki.authority.issue(user, &[], &[]);
        Client::new(port, &pki.authority.ca, Some(&leaf))
    };
    let admin = Client::new(port, &pki.authority.ca, Some(&pki.admin));
    reader.blocks = super::blocks("roll-out.md").into();

    reader.run("sluice profile", &["system:apiserver"]);

    let admin = connect(&admin).await;
    let traffic = Traffic::new(&apiserver.direct, client(AGENT)).await;
    reader.run("sluice report", &["Next:"]);
    comparisons::every_shape_agrees(reader, &traffic).await;
    let would_serve = observe(reader, &traffic).await;
    let deleted = delete_protected_deployment(&admin, "observed").await;
    assert!(deleted.status == 200 && !deleted.headers.contains_key(ORIGIN));
    assert!(deleted.headers.contains_key("warning"));
    assert_eq!(reader.metric(&["sluice_cache_differences_total"]), 0);

    let confirmed = "overload: enforce, cache: enforce, guards: enforce, bin: enforce";
    reader.run("sluice enforce overload", &["Differences", confirmed]);
    assert_eq!(
        reader.json("sluice overload")["items"][0]["mode"],
        "enforce"
    );
    let is_observing = |status: &Value| status["observing"].is_array();
    assert!(!is_observing(&reader.json("sluice cache status")));
    let served = traffic.run().await;
    println!("would have served {would_serve}, and served {served}");
    assert!(served > 0 && served.abs_diff(would_serve) * 10 <= served);

    let guards = reader.json("sluice guard list");
    let guards = guards["items"].as_array().unwrap().iter();
    assert_eq!(guards.filter(|guard| guard["mode"] == "observe").count(), 1);
    let denied = delete_protected_deployment(&admin, "enforced").await;
    assert!(denied.status == 403 && denied.headers.contains_key(ORIGIN));

    eventually("a saved ConfigMap", LIMIT, || async {
        let object = json!({"metadata": {"name": "saved"}}).to_string();
        admin.send("POST", CONFIG_MAPS, object).await.unwrap();
        let path = format!("{CONFIG_MAPS}/saved");
        assert_eq!(admin.send("DELETE", &path, "").await.unwrap().status, 200);
        let listed = reader.output("sluice bin list 2>&1 || true");
        assert!(!listed.contains("observed"), "the bin was on: {listed}");
        listed.contains("ConfigMap").then_some(()).ok_or(listed)
    })
    .await;

    // A single gateway cannot take the pods.
    let pods = reader.next("sluice enforce pods");
    reader.expect(pods.trim(), 1, &["pods.yaml is missing"]);

    let watch = traffic.cached_watch().await;
    reader.run("sluice observe cache", &["cache: observe"]);
    let ended = tokio::time::timeout(LIMIT, http_body_util::BodyExt::collect(watch)).await;
    ended.unwrap().unwrap();
    reader.until_json("sluice cache status", is_observing).await;
    assert_eq!(reader.blocks, [""; 0], "the test does not run these");

    comparisons::both_faults_are_reported(reader, &traffic, &admin, &client).await;
    reader.expect("sluice enforce cache", 1, &["the cache has differed"]);
    assert_no_panic(&reader.dir.join("gateway.log"));
}

/// Runs the traffic, and returns how many of its reads the cache would have served.
async fn observe(reader: &Reader, traffic: &Traffic) -> u64 {
    let would_hit = || reader.metric(&["sluice_cache_requests_total", "would_hit"]);
    let before = would_hit();
    assert_eq!(traffic.run().await, 0, "responses with {ORIGIN}");
    let after = would_hit();
    let is_reported = |it: &Value| it["offload"]["reads"]["wouldServe"] == after;
    reader.until_json("sluice report", is_reported).await;

    assert!(reader.metric(&["sluice_overload_would_queue_total"]) > 0);
    assert_eq!(reader.metric(&["sluice_overload_queued_total"]), 0);
    let audit = "grep -c sluice.io/would-queue site/state/audit.log || true";
    reader.until(audit, |it| it.trim() != "0").await;
    after - before
}

async fn delete_protected_deployment(
    admin: &Http2,
    name: &str,
) -> sluice_e2e::client::FullResponse {
    let path = "/apis/apps/v1/namespaces/default/deployments";
    let labels = json!({"app": name});
    let pod = json!({"containers": [{"name": "web", "image": "web"}]});
    let deployment = json!({
        "metadata": {"name": name, "labels": {"sluice.io/critical": "true"}},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    });
    let created = admin.send("POST", path, deployment.to_string()).await;
    assert_eq!(created.unwrap().status, 201);
    let path = format!("{path}/{name}");
    admin.send("DELETE", &path, "").await.unwrap()
}
