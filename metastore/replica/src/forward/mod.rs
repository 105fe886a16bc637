//! Sends a follower's writes and lease requests to the leader, over the leader's etcd API.
//!
//! A request waits while there is no leader. It is sent again only if it cannot have arrived. A
//! former leader forwards what still reaches it, always to a later epoch, so there are no loops.

mod wire;

use std::time::Duration;

use futures_util::stream;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use sluice_metastore::etcd::client::etcdserverpb as pb;
use sluice_metastore::txn::{Txn, TxnAnswer};
use sluice_metastore::{Error, LeaseId, LeaseView, Revision};
use sluice_metastore_client::Access;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::driver::RETRY_PAUSE;
use crate::error::stopped;
use crate::node::{Node, Route};

/// How much longer than the lease a request waits for a leader.
const ELECTION_TIME: Duration = Duration::from_secs(2);
/// How long a request waits for a leader during shutdown, and for the response of a former leader.
const GRACE: Duration = Duration::from_secs(1);

type Forwarded<T> = Result<Option<T>, Error>;

/// The connection to the leader, shared by all requests.
#[derive(Default)]
pub(crate) struct Connection(tokio::sync::Mutex<Option<Dialed>>);

struct Dialed {
    epoch: u64,
    at: Instant,
    channel: Result<Channel, String>,
}

async fn connect(node: &Node, url: &str, epoch: u64) -> Result<Channel, String> {
    let mut last = node.connection.0.lock().await;
    if let Some(last) = last.as_ref().filter(|it| it.epoch == epoch)
        && (last.channel.is_ok() || last.at.elapsed() < RETRY_PAUSE)
    {
        return last.channel.clone();
    }
    let channel = Box::pin(dial(node, url)).await;
    if let Err(error) = &channel
        && last.as_ref().is_none_or(|it| it.channel.is_ok())
    {
        tracing::warn!(leader = url, error, "cannot connect to the leader");
    }
    *last = Some(Dialed {
        epoch,
        at: Instant::now(),
        channel: channel.clone(),
    });
    channel
}

async fn dial(node: &Node, url: &str) -> Result<Channel, String> {
    let access = Access {
        endpoints: url.to_owned(),
        tls: node.options.peer_tls.clone(),
    };
    let addresses = access.addresses().map_err(|it| it.to_string())?;
    let tls = url
        .starts_with("https://")
        .then(|| access.tls.client(&addresses));
    let tls = tls.transpose().map_err(|it| it.to_string())?.flatten();
    let address = addresses.first().ok_or("no address")?;
    let channel = sluice_metastore_client::connect(address, tls).await;
    channel.map_err(|it| it.to_string())
}

/// Runs `call` on the leader; `None` if that is this replica.
async fn forward<T, F>(node: &Node, call: impl Fn(Channel) -> F) -> Forwarded<T>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let wait = if node.leaving.is_cancelled() {
        GRACE
    } else {
        node.options.lease + ELECTION_TIME
    };
    let deadline = Instant::now() + wait;
    let mut routes = node.route.subscribe();
    loop {
        let route = routes.borrow_and_update().clone();
        match route {
            Route::Local => return Ok(None),
            Route::Unknown => {
                if let Some(reason) = node.outage() {
                    return Err(stopped(reason));
                }
            }
            Route::Remote { url, epoch } => {
                let channel = tokio::select! {
                    biased;
                    channel = connect(node, &url, epoch) => channel,
                    _ = routes.changed() => continue,
                    () = tokio::time::sleep_until(deadline) => break,
                };
                if let Ok(channel) = channel {
                    let replaced = async {
                        drop(routes.changed().await);
                        tokio::time::sleep(GRACE).await;
                    };
                    let result = tokio::select! {
                        biased;
                        result = call(channel) => result,
                        () = replaced => Err(Status::unavailable("the leader changed")),
                    };
                    match result {
                        Ok(response) => return Ok(Some(response.into_inner())),
                        Err(status) if wire::was_not_sent(&status) => {}
                        Err(status) => return Err(wire::error(&status)),
                    }
                }
            }
        }
        if Instant::now() >= deadline {
            break;
        }
        drop(tokio::time::timeout(RETRY_PAUSE, routes.changed()).await);
    }
    Err(stopped("no leader"))
}

pub(crate) async fn txn(node: &Node, txn: &Txn) -> Forwarded<TxnAnswer> {
    let call = |channel| async move {
        let mut kv = KvClient::new(channel).max_decoding_message_size(usize::MAX);
        kv.txn(wire::txn(txn)).await
    };
    Ok(forward(node, call).await?.map(wire::txn_answer))
}

pub(crate) async fn compact(node: &Node, at: Revision) -> Forwarded<Revision> {
    let request = pb::CompactionRequest {
        revision: at.to_wire(),
        physical: false,
    };
    let call = |channel| async move { KvClient::new(channel).compact(request).await };
    Ok(forward(node, call)
        .await?
        .map(|it| wire::revision(it.header)))
}

pub(crate) async fn lease_grant(
    node: &Node,
    id: LeaseId,
    ttl: Duration,
) -> Forwarded<(LeaseId, Duration)> {
    let request = pb::LeaseGrantRequest {
        id: id.0,
        ttl: i64::try_from(ttl.as_millis().div_ceil(1000)).unwrap_or(i64::MAX),
    };
    let call = |channel| async move { LeaseClient::new(channel).lease_grant(request).await };
    Ok(forward(node, call)
        .await?
        .map(|it| (LeaseId(it.id), seconds(it.ttl))))
}

pub(crate) async fn lease_revoke(node: &Node, id: LeaseId) -> Forwarded<Revision> {
    let request = pb::LeaseRevokeRequest { id: id.0 };
    let call = |channel| async move { LeaseClient::new(channel).lease_revoke(request).await };
    Ok(forward(node, call)
        .await?
        .map(|it| wire::revision(it.header)))
}

pub(crate) async fn lease_renew(node: &Node, id: LeaseId) -> Forwarded<Duration> {
    let call = |channel| async move {
        let requests = stream::iter([pb::LeaseKeepAliveRequest { id: id.0 }]);
        let responses = LeaseClient::new(channel).lease_keep_alive(requests).await?;
        let mut responses = responses.into_inner();
        let response = responses.message().await?;
        // Reading to the end avoids a stream reset, of which the leader tolerates only so many.
        drop(responses.message().await);
        response
            .map(Response::new)
            .ok_or_else(|| Status::unavailable("no response"))
    };
    match forward(node, call).await? {
        Some(response) if response.ttl <= 0 => Err(Error::LeaseNotFound),
        response => Ok(response.map(|it| seconds(it.ttl))),
    }
}

pub(crate) async fn lease_remaining(node: &Node, id: LeaseId) -> Forwarded<LeaseView> {
    let request = pb::LeaseTimeToLiveRequest {
        id: id.0,
        keys: false,
    };
    let call = |channel| async move { LeaseClient::new(channel).lease_time_to_live(request).await };
    match forward(node, call).await? {
        Some(response) if response.ttl < 0 => Err(Error::LeaseNotFound),
        response => Ok(response.map(|it| LeaseView {
            granted: seconds(it.granted_ttl),
            remaining: seconds(it.ttl),
            keys: Vec::new(),
        })),
    }
}

fn seconds(count: i64) -> Duration {
    Duration::from_secs(u64::try_from(count).unwrap_or(0))
}
