//! A crowd of clients that patch one object.

use serde_json::json;
use sluice_e2e::client::Client;
use sluice_e2e::stack::Stack;
use tokio::task::JoinSet;

use super::{CONFIG_MAPS, audited, create};

const CLIENTS: usize = 40;
const ROUNDS: usize = 4;

/// Each client sets its own key to the number of each round, or else to the last of them.
async fn patch_together(user: &Client, query: &str, is_change: bool) {
    let connection = user.http2().await.unwrap();
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let connection = connection.clone();
        let path = format!("{CONFIG_MAPS}/shared{query}");
        clients.spawn(async move {
            for round in 1..=ROUNDS {
                let value = if is_change { round } else { ROUNDS };
                let patch = json!({"data": {format!("client-{client}"): value.to_string()}});
                let response = connection.send("PATCH", &path, patch.to_string()).await;
                assert_eq!(response.unwrap().status, 200);
            }
        });
    }
    clients.join_all().await;
}

pub(super) async fn only_real_changes_take_turns(stack: &Stack, user: &Client) {
    let admitted = async || {
        let labels = r#"cluster="main",reason="shared-object",result="admitted""#;
        let series = format!("sluice_overload_waits_total{{{labels}}}");
        format!("{:.0}", stack.gateway.metric(&series).await)
    };
    create(user, CONFIG_MAPS, json!({"metadata": {"name": "shared"}})).await;
    patch_together(user, "", true).await;
    let waited = admitted().await;
    assert_ne!(waited, "0");
    let annotation = r#""sluice.io/wait-reason":"shared-object""#;
    audited(stack, &["configmaps/shared", annotation]).await;
    let path = format!("{CONFIG_MAPS}/shared");
    let object = user.once("GET", &path, "").await.unwrap().json();
    let data = object.get("data").unwrap().as_object().unwrap();
    let last = json!(ROUNDS.to_string());
    assert_eq!(Vec::from_iter(data.values()), [&last; CLIENTS]);

    patch_together(user, "", false).await;
    patch_together(user, "?dryRun=All", true).await;
    patch_together(&stack.admin(), "", true).await;
    assert_eq!(admitted().await, waited);
}
