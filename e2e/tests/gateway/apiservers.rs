//! Creates through a gateway with three real apiservers.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

use std::collections::BTreeSet;
use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};
use http_body_util::Full;
use parking_lot::Mutex;
use serde_json::{Value, json};
use sluice_e2e::client::{FullResponse, Http2};
use sluice_e2e::parts::Parts;
use sluice_e2e::process::eventually;
use sluice_e2e::scale;
use sluice_e2e::stack::{Stack, StackOptions};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Only reached when something does not happen.
const LIMIT: Duration = Duration::from_secs(120);

const NAMESPACES: usize = 20;

#[tokio::test(flavor = "multi_thread")]
async fn creates_neither_conflict_nor_skew_the_shares_nor_get_lost() {
    let parts = Parts::require(&["kube-apiserver"]);
    let dir = tempfile::tempdir().unwrap();
    let options = StackOptions {
        apiservers: 3,
        ..StackOptions::default()
    };
    let mut stack = Stack::new(&parts, dir.path(), &options);
    // The apiservers turn ready at different times, so slow start would give them different shares.
    let cluster = std::fs::File::options()
        .append(true)
        .open(stack.rules.join("cluster.yaml"));
    writeln!(cluster.unwrap(), "  balance: {{slowStart: 0s}}").unwrap();
    stack.start().await;
    until_all_are_ready(&stack).await;
    let client = stack.admin().http2().await.unwrap();
    for team in 0..NAMESPACES {
        let namespace = named(&format!("team-{team}"));
        succeed(&client, "POST", "/api/v1/namespaces", &namespace).await;
    }

    churn_is_spread_evenly(&stack, &client).await;
    a_burst_within_its_quota_succeeds(&stack, &client).await;
    a_drain_and_a_kill_lose_no_create(&mut stack, &client).await;
}

async fn until_all_are_ready(stack: &Stack) {
    eventually("three ready endpoints", LIMIT, || async {
        let listed = stack.gateway.admin.once("GET", "/admin/v1/endpoints", "");
        let text = listed.await.unwrap().json().to_string();
        let ready = text.matches(r#""probe":"ready""#).count();
        (ready == 3).then_some(()).ok_or(text)
    })
    .await;
}

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

fn config_maps(team: usize) -> String {
    format!("/api/v1/namespaces/team-{team}/configmaps")
}

async fn succeed(client: &Http2, method: &str, path: &str, body: &Value) -> FullResponse {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let response = client.send(method, path, body).await.unwrap();
    assert!(response.status.is_success(), "{path}: {response:?}");
    response
}

/// Each apiserver's own count of requests for ConfigMaps.
async fn served(stack: &Stack) -> Vec<f64> {
    let mut counts = Vec::new();
    for apiserver in &stack.apiservers {
        let labels = [r#"resource="configmaps""#];
        counts.push(apiserver.counter("apiserver_request_total", &labels).await);
    }
    counts
}

async fn churn_is_spread_evenly(stack: &Stack, client: &Http2) {
    let before = served(stack).await;
    let objects = scale(300, 3000);
    let lifecycle = |number: usize| async move {
        let collection = config_maps(number % NAMESPACES);
        let name = format!("churn-{number}");
        let path = format!("{collection}/{name}");
        succeed(client, "POST", &collection, &named(&name)).await;
        succeed(client, "PATCH", &path, &json!({"data": {"a": "b"}})).await;
        succeed(client, "DELETE", &path, &Value::Null).await;
    };
    let churn = stream::iter(0..objects).for_each_concurrent(6, lifecycle);
    churn.await;
    let after = served(stack).await;
    let shares = Vec::from_iter(after.iter().zip(before).map(|(new, old)| new - old));
    println!("requests at each apiserver: {shares:?}");
    let total: f64 = shares.iter().sum();
    assert!(total >= 2.9 * objects as f64, "{shares:?}");
    let most = 1.25 * total / 3.0;
    assert!(shares.iter().all(|share| *share <= most), "{shares:?}");
}

async fn a_burst_within_its_quota_succeeds(stack: &Stack, client: &Http2) {
    let quotas = "/api/v1/namespaces/team-0/resourcequotas";
    let hard = json!({"configmaps": "10000"});
    let quota = json!({"metadata": {"name": "team"}, "spec": {"hard": hard}});
    succeed(client, "POST", quotas, &quota).await;
    // No controller manager runs, which would write this.
    let status = json!({"status": {"hard": hard, "used": {"configmaps": "0"}}});
    succeed(client, "PATCH", &format!("{quotas}/team/status"), &status).await;
    let used = || async {
        let quota = succeed(client, "GET", &format!("{quotas}/team"), &Value::Null).await;
        let used = &quota.json()["status"]["used"]["configmaps"];
        used.as_str().unwrap().parse::<usize>().unwrap()
    };
    eventually("the quota to be charged", LIMIT, || async {
        let probe = json!({"metadata": {"generateName": "probe-"}}).to_string();
        client.send("POST", &config_maps(0), probe).await.unwrap();
        (used().await > 0).then_some(()).ok_or("unused".to_owned())
    })
    .await;

    let before = used().await;
    let admin = &stack.admin();
    let create_or_apply = |number: usize| async move {
        let name = format!("burst-{number}");
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
        if number.is_multiple_of(2) {
            succeed(client, "POST", &config_maps(0), &object).await;
            return;
        }
        let path = format!("{}/{name}?fieldManager=helm", config_maps(0));
        let apply = admin
            .request("PATCH", &path)
            .header("content-type", "application/apply-patch+yaml")
            .body(Full::from(object.to_string()));
        let response = client.exchange(apply.unwrap()).await.unwrap();
        assert_eq!(response.status, 201, "{response:?}");
    };
    let burst = stream::iter(0..400).for_each_concurrent(100, create_or_apply);
    burst.await;
    assert!(used().await >= before + 400);
    succeed(client, "DELETE", &format!("{quotas}/team"), &Value::Null).await;
}

/// What one namespace's client has got so far.
#[derive(Default)]
struct Results {
    created: Vec<String>,
    errors: Vec<u16>,
}

type Shared = Arc<Mutex<Results>>;

async fn create_until(stop: CancellationToken, client: Http2, team: usize, results: Shared) {
    for number in (0..).take_while(|_| !stop.is_cancelled()) {
        let name = format!("kept-{team}-{number}");
        let body = named(&name).to_string();
        let response = client.send("POST", &config_maps(team), body).await;
        match response.unwrap().status.as_u16() {
            201 => results.lock().created.push(name),
            status => results.lock().errors.push(status),
        }
    }
}

async fn until_each_creates_more(all: &[Shared]) {
    let before = Vec::from_iter(all.iter().map(|results| results.lock().created.len()));
    for (results, before) in all.iter().zip(before) {
        eventually("more creates in every namespace", LIMIT, || async {
            let results = results.lock();
            let has_more = results.created.len() >= before + 5;
            has_more
                .then_some(())
                .ok_or(format!("{:?}", results.errors))
        })
        .await;
    }
}

async fn a_drain_and_a_kill_lose_no_create(stack: &mut Stack, client: &Http2) {
    let stop = CancellationToken::new();
    let mut clients = JoinSet::new();
    let mut all = Vec::new();
    // The first namespace is left out, because an apiserver may still know its quota.
    for team in 1..NAMESPACES {
        let results = Shared::default();
        all.push(Arc::clone(&results));
        clients.spawn(create_until(stop.clone(), client.clone(), team, results));
    }
    let errors = || Vec::from_iter(all.iter().flat_map(|results| results.lock().errors.clone()));
    let creates = [r#"resource="configmaps""#, r#"verb="POST""#];
    until_each_creates_more(&all).await;

    let drained = &stack.apiservers[0];
    let url = format!("https://127.0.0.1:{}", drained.port);
    let trip = json!({"scope": "endpoint", "name": url, "reason": "maintenance"});
    let operator = stack.gateway.admin.http2().await.unwrap();
    succeed(&operator, "POST", "/admin/v1/breakers/trip", &trip).await;
    until_each_creates_more(&all).await;
    let at_drained = drained.counter("apiserver_request_total", &creates).await;
    until_each_creates_more(&all).await;
    assert_eq!(errors(), [0_u16; 0], "a drain fails no create");

    stack.apiservers[1].kill();
    until_each_creates_more(&all).await;
    stop.cancel();
    clients.join_all().await;
    let errors = errors();
    println!("errors after the kill: {errors:?}");
    assert!(errors.iter().all(|status| *status == 504), "{errors:?}");
    let drained = &stack.apiservers[0];
    let at_end = drained.counter("apiserver_request_total", &creates).await;
    assert!(at_end <= at_drained, "the drained apiserver got creates");

    let list = succeed(client, "GET", "/api/v1/configmaps", &Value::Null).await;
    let list = list.json();
    let items = list["items"].as_array().unwrap().iter();
    let stored = BTreeSet::from_iter(items.filter_map(|item| item["metadata"]["name"].as_str()));
    for results in &all {
        for name in &results.lock().created {
            assert!(stored.contains(name.as_str()), "{name} is lost");
        }
    }
}
