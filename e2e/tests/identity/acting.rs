//! `--as` through the gateway and at a real kube-apiserver itself: every caller as every target, for
//! several requests. The apiserver is the oracle.

use std::time::Duration;

use serde_json::{Value, json};
use sluice_e2e::client::{Client, Http2};
use sluice_e2e::parts::Parts;
use sluice_e2e::process::eventually;
use sluice_e2e::stack::{Stack, StackOptions};

const LIMIT: Duration = Duration::from_secs(60);
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const WHOAMI: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
const AGENT: &str = "system:serviceaccount:default:agent";

/// Each is named after its right.
const TOKENS: &[(&str, &str, &[&str])] = &[
    ("classic", "classic", &["dev"]),
    ("editor", "editor", &["dev"]),
    ("user-info", "user-info", &["dev"]),
    ("serviceaccount", "serviceaccount", &["dev"]),
    ("arbitrary-node", "arbitrary-node", &["dev"]),
];

/// Headers, without `impersonate-`.
const TARGETS: [&str; 16] = [
    "user=bob",
    "user=carol",
    "user=bob group=dev uid=7 extra-example.org%2Fteam=red",
    "user=bob group=ops",
    "user=bob uid=8",
    "user=bob group=system:masters",
    "user=bob extra-team=red",
    "user=bob extra-example.org%2F%54eam=red",
    "user=system:anonymous group=system:authenticated",
    "user=system:serviceaccount:default:robot",
    "user=system:serviceaccount:default:robot group=dev",
    "user=system:serviceaccount:default:Robot",
    "user=system:node:one",
    "user=system:node:two",
    "user=system:node:two group=dev",
    "user=system:node:Two",
];

/// Everybody may do each, so that only the impersonation decides.
const REQUESTS: [&str; 5] = [
    WHOAMI,
    "/version",
    "/livez",
    "/api/v1/namespaces/default",
    "/api/v1/namespaces",
];

async fn create(stack: &Stack, path: &str, object: Value) -> Value {
    let answer = stack
        .admin()
        .once("POST", path, object.to_string())
        .await
        .unwrap();
    assert_eq!(answer.status, 201, "{}", answer.json());
    answer.json()
}

async fn grant(stack: &Stack, kind: &str, name: &str, rules: Value) {
    let metadata = json!({"name": format!("of-{name}")});
    let role = json!({"metadata": metadata, "rules": rules});
    create(stack, &format!("{RBAC}/clusterroles"), role).await;
    let binding = json!({
        "metadata": metadata,
        "roleRef": {"kind": "ClusterRole", "name": metadata["name"]},
        "subjects": [{"kind": kind, "name": name}],
    });
    create(stack, &format!("{RBAC}/clusterrolebindings"), binding).await;
}

fn rule(verb: &str, group: &str, resource: &str, names: &[&str]) -> Value {
    json!({"verbs": [verb], "apiGroups": [group], "resources": [resource], "resourceNames": names})
}

/// To be these, for three of the five requests.
fn constrained(mode: &str, resource: &str, names: &[&str]) -> Value {
    let on = |verb| format!("impersonate-on:{mode}:{verb}");
    json!([
        rule(&format!("impersonate:{mode}"), "authentication.k8s.io", resource, names),
        rule(&on("create"), "authentication.k8s.io", "selfsubjectreviews", &[]),
        rule(&on("get"), "", "namespaces", &["default"]),
        {"verbs": [on("get")], "nonResourceURLs": ["/version"]},
    ])
}

async fn grant_all(stack: &Stack) {
    let people = [
        "bob",
        "dev",
        "7",
        "red",
        "system:masters",
        "system:node:two",
        "system:node:Two",
    ];
    for (user, rules) in [
        ("classic", json!([rule("impersonate", "*", "*", &[])])),
        (
            "editor",
            json!([rule("impersonate", "", "serviceaccounts", &[])]),
        ),
        ("user-info", constrained("user-info", "*", &people)),
        (
            "serviceaccount",
            constrained("serviceaccount", "serviceaccounts", &[]),
        ),
        (
            "arbitrary-node",
            constrained("arbitrary-node", "nodes", &["two"]),
        ),
        (AGENT, constrained("associated-node", "nodes", &[])),
    ] {
        grant(stack, "User", user, rules).await;
    }
    let reading = json!(["get", "list"].map(|verb| rule(verb, "", "namespaces", &[])));
    grant(stack, "Group", "system:authenticated", reading).await;
}

/// Bound to the node `one`.
async fn token_of_agent(stack: &Stack) -> String {
    create(stack, "/api/v1/nodes", json!({"metadata": {"name": "one"}})).await;
    create(stack, ACCOUNTS, json!({"metadata": {"name": "agent"}})).await;
    let node = json!({"apiVersion": "v1", "kind": "Node", "name": "one"});
    let asked = json!({"spec": {"boundObjectRef": node}});
    let made = create(stack, &format!("{ACCOUNTS}/agent/token"), asked).await;
    made["status"]["token"].as_str().unwrap().to_owned()
}

/// The code, and for whom the request was taken where the answer says so.
async fn outcome(
    (client, connection): (&Client, &Http2),
    target: &str,
    path: &str,
) -> (u16, Value) {
    let (method, content) = if path == WHOAMI {
        ("POST", "{}")
    } else {
        ("GET", "")
    };
    // So many refusals in a row are more than one caller is granted.
    eventually("an answer that is not 429", LIMIT, || async {
        let mut request = client.request(method, path);
        for (name, value) in target.split(' ').filter_map(|it| it.split_once('=')) {
            request = request.header(format!("impersonate-{name}"), value);
        }
        let request = request.body(content.into()).unwrap();
        let answer = connection.exchange(request).await.unwrap();
        match answer.status.as_u16() {
            429 => Err("429".to_owned()),
            201 => Ok((201, answer.json()["status"]["userInfo"].take())),
            code => Ok((code, Value::Null)),
        }
    })
    .await
}

async fn until_default_is_read_by(client: &Client) {
    eventually("the namespace to be read", LIMIT, || async {
        let answer = client
            .once("GET", "/api/v1/namespaces/default", "")
            .await
            .unwrap();
        (answer.status == 200)
            .then_some(())
            .ok_or_else(|| answer.status.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn impersonation_is_judged_as_by_the_apiserver() {
    let parts = Parts::require(&["kube-apiserver"]);
    let dir = tempfile::tempdir().unwrap();
    let options = StackOptions {
        apiservers: 1,
        tokens: TOKENS,
        clients: "    constrainedImpersonation: true\n",
        apiserver_flags: &["--feature-gates=ConstrainedImpersonation=true"],
        ..StackOptions::default()
    };
    let mut stack = Stack::new(&parts, dir.path(), &options);
    stack.start().await;
    until_default_is_read_by(&stack.admin()).await;
    let agent = token_of_agent(&stack).await;
    grant_all(&stack).await;
    let (mut differences, mut allowed) = (Vec::new(), Vec::new());
    for token in TOKENS.iter().map(|it| it.0).chain([agent.as_str()]) {
        let direct = Client::new(stack.apiservers[0].port, &stack.pki.authority.ca, None);
        let [direct, through] = [direct, stack.client(None)].map(|it| it.with_token(token));
        // That right was granted last.
        until_default_is_read_by(&direct).await;
        let direct = (&direct, &direct.http2().await.unwrap());
        let through = (&through, &through.http2().await.unwrap());
        let mut count = 0;
        for (target, path) in TARGETS
            .iter()
            .flat_map(|it| REQUESTS.map(|path| (it, path)))
        {
            let expected = outcome(direct, target, path).await;
            let seen = outcome(through, target, path).await;
            count += usize::from(expected.0 < 300);
            if seen != expected {
                differences.push(format!(
                    "{token:.16} {target} {path}: {seen:?}, not {expected:?}"
                ));
            }
        }
        allowed.push(count);
    }
    assert!(differences.is_empty(), "{differences:#?}");
    assert_eq!(allowed, [80, 5, 9, 3, 3, 3]);
    a_query_that_the_apiserver_drops_is_refused(&stack).await;
    let client = stack.client(None).with_token("user-info");
    let through = (&client, &client.http2().await.unwrap());
    let unreadable = "/api/v1/namespaces?labelSelector=(";
    assert_eq!(outcome(through, "user=bob", unreadable).await.0, 403);
}

/// What was judged as a list of one would be a list of all.
async fn a_query_that_the_apiserver_drops_is_refused(stack: &Stack) {
    let ask = async |pairs: usize| {
        let empty = "&".repeat(pairs - 1);
        let path = format!("/api/v1/namespaces?fieldSelector=metadata.name=default{empty}");
        let answer = stack.admin().once("GET", &path, "").await.unwrap();
        (
            answer.status.as_u16(),
            answer.json()["items"].as_array().map(Vec::len),
        )
    };
    assert_eq!(ask(10_000).await, (200, Some(1)));
    assert_eq!(ask(10_001).await, (400, None));
}
