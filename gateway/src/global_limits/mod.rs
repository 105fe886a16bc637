//! Replicas share what they have admitted under global rates, through an etcd API.
//!
//! All of them write one key and watch it. Each version is one replica's report, so a replica that
//! dies leaves nothing to clean up. When a replica's own report comes back, it knows that the others
//! can read it, and that it has read all earlier ones. It then counts as connected for a short time
//! from when it wrote that report. No request waits for any of this, and that time expires by itself,
//! even if this task hangs.
//!
//! There is one connection, and at most one write in flight. This module knows no rules or requests:
//! [`sluice_ratelimit::Global`] applies a report to the buckets.

mod breaker_store;
mod report;
mod session;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_core::runtime::clock;
use sluice_metastore_client::{Access, AccessError, Address, TlsFiles};
use sluice_policy::rules::LiveState;
use sluice_ratelimit::Moment;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use self::session::SessionError;

/// The pause before the next endpoint is tried. It is short enough that a replica still counts as
/// connected after the loss of one member.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Far longer than a connected replica stays silent.
const PEER_TTL: Duration = Duration::from_secs(10);

/// The store and the key through which replicas share their usage.
#[derive(Clone, Debug)]
pub(crate) struct ReplicasSpec {
    pub(crate) access: Access,
    pub(crate) key: Bytes,
}

/// This replica's part in the sharing.
pub(crate) struct Replicas {
    addresses: Vec<Address>,
    tls: TlsFiles,
    key: Bytes,
    id: u128,
    live: Arc<LiveState>,
    /// Reports of its own that came back.
    echoed: AtomicU64,
    /// Reports of others.
    heard: AtomicU64,
    /// Versions of the key that were no report.
    unreadable: AtomicU64,
    /// When each other replica was last heard, within [`PEER_TTL`].
    peers: Mutex<HashMap<u128, Moment>>,
    last_error: Mutex<String>,
}

impl Replicas {
    /// Checks the addresses and certificates, without connecting. Blocking.
    pub(crate) fn new(spec: ReplicasSpec, live: &Arc<LiveState>) -> Result<Arc<Self>, AccessError> {
        let addresses = spec.access.addresses()?;
        spec.access.tls.client(&addresses)?;
        Ok(Arc::new(Replicas {
            addresses,
            tls: spec.access.tls,
            key: spec.key,
            id: uuid::Uuid::new_v4().as_u128(),
            live: Arc::clone(live),
            echoed: AtomicU64::new(0),
            heard: AtomicU64::new(0),
            unreadable: AtomicU64::new(0),
            peers: Mutex::default(),
            last_error: Mutex::new("not connected yet".to_owned()),
        }))
    }

    /// Shares usage, trying each endpoint in turn, until it is stopped.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let in_turn = async {
            // An outage is logged once for each endpoint, and not five times a second.
            let mut failures = 0_usize;
            for address in self.addresses.iter().cycle() {
                let echoed = self.echoed.load(Ordering::Relaxed);
                let Err(error) = session::run(&self, address).await;
                *self.last_error.lock() = format!("{}: {error}", address.url);
                // Two reports came back, so the session had worked, and this is a new outage.
                if self.echoed.load(Ordering::Relaxed) > echoed + 1 {
                    failures = 0;
                }
                if failures < self.addresses.len() {
                    failures += 1;
                    let endpoint = &address.url;
                    tracing::warn!(
                        endpoint,
                        reason = error.to_string(),
                        "the store for global limits is unavailable; this replica enforces its own share until it is back"
                    );
                }
                tokio::time::sleep(RETRY_AFTER).await;
            }
        };
        stop.run_until_cancelled(Box::pin(in_turn)).await;
    }

    async fn connect(&self, address: &Address) -> Result<Channel, SessionError> {
        // The files are read for each connection, because certificates get renewed.
        let files = self.tls.clone();
        let addresses = self.addresses.clone();
        let tls = tokio::task::spawn_blocking(move || files.client(&addresses)).await??;
        Ok(sluice_metastore_client::connect(address, tls).await?)
    }

    /// Whether global rates are counted together now.
    pub(crate) fn is_in_touch(&self) -> bool {
        self.live
            .global
            .is_connected(self.live.moment(clock::now()))
    }

    /// The endpoints and the key.
    pub(crate) fn address(&self) -> String {
        let urls = Vec::from_iter(self.addresses.iter().map(|address| &*address.url));
        format!("key {} at {}", self.key.escape_ascii(), urls.join(","))
    }

    pub(crate) fn last_error(&self) -> String {
        self.last_error.lock().clone()
    }

    /// This replica's ID, and those of the others that it hears.
    pub(crate) fn members(&self) -> (String, Vec<String>) {
        let peers = self.peers.lock().keys().map(u128::to_string).collect();
        (self.id.to_string(), peers)
    }

    fn record_peer(&self, id: u128, now: Moment) {
        let mut peers = self.peers.lock();
        peers.retain(|_, heard| now.since(*heard) < PEER_TTL);
        peers.insert(id, now);
    }

    /// Reports that were read so far, by kind.
    pub(crate) fn reports(&self) -> [(&'static str, &AtomicU64); 3] {
        [
            ("own", &self.echoed),
            ("other", &self.heard),
            ("unreadable", &self.unreadable),
        ]
    }
}
