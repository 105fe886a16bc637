//! Finds out whether the engine is gone for the other replicas too.
//!
//! A replica without its engine sends clients to the others. If those can do no better, clients
//! would use up their hundred retries in about a second instead of waiting for the engine.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use sluice_metastore::etcd::client::etcdserverpb as pb;

use super::connection::dial;
use crate::node::Node;

const INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(1);

/// Asks the other replicas for their status during an outage, until cancelled.
pub(crate) async fn compare_with_peers(node: Arc<Node>) {
    let mut was_leaderless = false;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let is_leaderless = node.outage().is_some() && peers_lack_a_leader(&node).await;
        // A single round may fall into the election that replaces this replica.
        node.view.lock().is_outage_shared = is_leaderless && was_leaderless;
        was_leaderless = is_leaderless;
    }
}

/// False if no peer responds, because clients may still reach them.
async fn peers_lack_a_leader(node: &Node) -> bool {
    let members = node.view.lock().members.clone();
    let mut requests = Vec::new();
    for (_name, url) in &members {
        if *url != node.options.url {
            requests.push(has_leader(node, url));
        }
    }
    let responses = join_all(requests).await;
    responses.contains(&Some(false)) && !responses.contains(&Some(true))
}

async fn has_leader(node: &Node, url: &str) -> Option<bool> {
    let request = Box::pin(async {
        let channel = dial(url, &node.options.peer_tls).await.ok()?;
        let mut client = pb::maintenance_client::MaintenanceClient::new(channel);
        let status = client.status(pb::StatusRequest {}).await.ok()?;
        Some(status.get_ref().leader != 0)
    });
    tokio::time::timeout(TIMEOUT, request).await.ok()?
}
