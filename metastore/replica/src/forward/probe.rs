//! Checks that a follower's writes would reach the leader, so that readiness covers forwarding.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream;
use sluice_metastore::etcd::client::etcdserverpb as pb;
use sluice_metastore_client::causes;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::connection::{Undelivered, link};
use crate::backoff::Backoff;
use crate::node::{Node, Remote, Route};

const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);

/// What the probes have found.
#[derive(Default)]
pub(crate) struct Reachability {
    /// Whether this process has ever led, or reached a leader.
    was_reached: bool,
    failing: Option<Failures>,
    /// The member ID in the leader's NOSPACE alarm.
    pub(crate) alarm: Option<u64>,
}

/// A series of failed probes that no success has ended yet.
struct Failures {
    since: Instant,
    last_error: String,
}

impl Reachability {
    /// Why writes do not reach the leader at `url`. A dead leader is replaced within `lease`, so
    /// shorter failures do not count.
    pub(crate) fn unreachable_reason(
        &self,
        url: &str,
        lease: Duration,
        now: Instant,
    ) -> Option<String> {
        let reason = match &self.failing {
            None if self.was_reached => return None,
            None => "it has not responded yet",
            Some(failures) if self.was_reached && now - failures.since <= lease => return None,
            Some(failures) => &failures.last_error,
        };
        Some(format!(
            "cannot forward writes to the leader at {url}: {reason}"
        ))
    }

    /// The last error, if the probes have been failing for longer than `time`.
    pub(super) fn failing_for(&self, time: Duration) -> Option<String> {
        let failures = self.failing.as_ref()?;
        (failures.since.elapsed() > time).then(|| failures.last_error.clone())
    }

    /// Returns whether this starts a series of failures.
    fn record(&mut self, error: Option<String>, now: Instant) -> bool {
        let since = self.failing.take().map(|failures| failures.since);
        self.was_reached |= error.is_none();
        self.failing = error.map(|last_error| Failures {
            since: since.unwrap_or(now),
            last_error,
        });
        since.is_none() && self.failing.is_some()
    }
}

#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error(transparent)]
    Undelivered(#[from] Undelivered),
    #[error(
        "permission denied: add the name in this replica's certificate to the leader's writers"
    )]
    Denied,
    #[error("{0}")]
    Failed(String),
    #[error("no response within {TIMEOUT:?}")]
    Timeout,
}

impl From<Status> for ProbeError {
    fn from(status: Status) -> Self {
        if let Some(undelivered) = Undelivered::of(&status) {
            return undelivered.into();
        }
        match (status.code(), std::error::Error::source(&status)) {
            (Code::PermissionDenied, _) => ProbeError::Denied,
            (_, Some(source)) => ProbeError::Failed(causes(source)),
            (_, None) => ProbeError::Failed(status.message().to_owned()),
        }
    }
}

/// Probes whichever replica leads, until cancelled.
pub(crate) async fn probe(node: Arc<Node>) {
    let mut routes = node.route.subscribe();
    loop {
        let route = routes.borrow_and_update().clone();
        // Each leader starts without the failures of the last one.
        node.view.lock().leader.failing = None;
        node.view.lock().leader.alarm = None;
        node.view.lock().leader.was_reached |= route == Route::Local;
        if let Route::Remote(leader) = route {
            tokio::select! {
                _ = routes.changed() => {}
                () = Box::pin(probe_leader(&node, &leader)) => {}
            }
        } else {
            drop(routes.changed().await);
        }
    }
}

async fn probe_leader(node: &Node, leader: &Remote) {
    let mut backoff = Backoff::default();
    loop {
        let result = tokio::time::timeout(TIMEOUT, probe_once(node, leader)).await;
        let error = result.unwrap_or(Err(ProbeError::Timeout)).err();
        let text = error.as_ref().map(ToString::to_string);
        let is_first = node.view.lock().leader.record(text, Instant::now());
        let Some(error) = error else {
            backoff = Backoff::default();
            tokio::time::sleep(INTERVAL).await;
            continue;
        };
        if is_first {
            tracing::warn!(leader = leader.url, %error, "cannot forward writes to the leader");
        }
        // The connection may be dead, or the leader's name may resolve to another address by now.
        node.connection.reset().await;
        backoff.wait().await;
    }
}

/// A keep-alive stream without messages needs the right to write, and changes nothing.
async fn probe_once(node: &Node, leader: &Remote) -> Result<(), ProbeError> {
    node.connection
        .reset_if_renewed(&node.options.peer_tls)
        .await;
    let link = link(node, leader).await?;
    let request = link.request(stream::empty::<pb::LeaseKeepAliveRequest>());
    let responses = super::leases(&link).lease_keep_alive(request).await?;
    responses.into_inner().message().await?;
    super::alarm::refresh(node, link).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_is_ready_after_one_success_until_failures_outlast_the_lease() {
        let start = Instant::now();
        let mut leader = Reachability::default();
        let at = |seconds| start + Duration::from_secs(seconds);
        let unreachable_reason =
            |it: &Reachability, now| it.unreachable_reason("url", Duration::from_secs(3), at(now));
        assert!(unreachable_reason(&leader, 0).is_some());
        assert!(!leader.record(None, at(0)));
        assert_eq!(unreachable_reason(&leader, 9), None);
        assert!(leader.record(Some("first".to_owned()), at(10)));
        assert!(!leader.record(Some("second".to_owned()), at(12)));
        assert_eq!(unreachable_reason(&leader, 13), None);
        assert!(
            unreachable_reason(&leader, 14)
                .unwrap()
                .ends_with("at url: second")
        );
    }
}
