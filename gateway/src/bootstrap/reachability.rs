//! Sends the clients of a replica that has lost every apiserver to the other replicas.
//!
//! ```text
//!   no response --4 s--> not ready --5 s--> clients move --20 s, 60 s, ...--> those that came back move
//! ```
//! A replica cannot tell its own isolation from an outage of all apiservers, so it keeps serving
//! whoever connects. Any response ends the sequence, even an error or a slow one: the other replicas
//! would get the same.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use sluice_core::runtime::clock;
use sluice_kube::{Client, Limits};
use sluice_proxy::upstream::{Cluster, ProbeFailure};
use tokio::time::{sleep, sleep_until};

use super::gauges;
use super::process::Process;
use crate::admin::Probe;
use crate::live::ca_probe::authentication_check;
use crate::serving::Serving;
use crate::snapshot::RoutingSnapshot;

/// Leaves a load balancer five seconds to react before the clients reconnect.
const UNREADY_AFTER: Duration = Duration::from_secs(4);

/// With up to four seconds to see a probe time out and two to spread the GOAWAYs, this makes 15 s.
const FIRST_MOVE_AFTER: Duration = Duration::from_secs(9);

/// A slow load balancer sends clients back. Nodes get a second chance before they turn `NotReady`.
const REPEAT_MIN: Duration = Duration::from_secs(20);

/// In a long outage, watches then close about as often as informers renew them anyway.
pub(super) const REPEAT_MAX: Duration = Duration::from_secs(300);

impl Process {
    /// Starts the monitor, and for a replica its readiness check. The single gateway keeps its
    /// clients, and so does the embedded API server, which needs no apiserver.
    pub(super) fn monitor_reachability(&self, snapshot: &Arc<ArcSwap<RoutingSnapshot>>) {
        if self.serves_api {
            return;
        }
        let serving = self.serving.clone();
        let is_replica = !self.timeouts.is_single;
        if is_replica {
            let reported = serving.clone();
            self.health.register("reachability", Probe::Ready, move || {
                if reported.is_cut_off() {
                    Err("no apiserver responds to this replica".to_owned())
                } else {
                    Ok(())
                }
            });
        }
        let snapshot = Arc::clone(snapshot);
        let drain = self.drain.clone();
        let move_clients = move || {
            if is_replica {
                tracing::warn!(
                    "no apiserver responds; asking clients to reconnect to another replica"
                );
                drain.move_clients();
            }
        };
        let stop = self.stop_background.child_token();
        tokio::spawn(stop.run_until_cancelled_owned(async move {
            monitor(&*snapshot, &serving, move_clients).await;
        }));
    }
}

/// The apiservers of all clusters. A load balancer takes a replica out for all of them or for none.
trait Apiservers {
    /// Whether the last probe of each one ended without a response.
    fn are_silent(&self) -> bool;

    /// Whether any responds to a request that, unlike a probe, needs no etcd, authorizer or new
    /// connection, and may be slow.
    fn ping(&self, timeout: Duration) -> impl Future<Output = bool> + Send;
}

impl Apiservers for ArcSwap<RoutingSnapshot> {
    fn are_silent(&self) -> bool {
        let is_silent = |cluster: &Arc<Cluster>| {
            cluster.endpoints().iter().all(|endpoint| {
                let failure = cluster.probe_failure(&endpoint.id);
                !matches!(failure, None | Some(ProbeFailure::Status(_)))
            })
        };
        let clusters = gauges::clusters(&self.load());
        !clusters.is_empty() && clusters.iter().all(is_silent)
    }

    async fn ping(&self, timeout: Duration) -> bool {
        let pings = FuturesUnordered::new();
        for cluster in gauges::clusters(&self.load()) {
            for endpoint in cluster.endpoints() {
                pings.push(ping_endpoint(Arc::clone(&cluster), endpoint.id, timeout));
            }
        }
        pings.any(std::future::ready).await
    }
}

async fn ping_endpoint(cluster: Arc<Cluster>, endpoint: Arc<str>, timeout: Duration) -> bool {
    let transport = cluster.at(&endpoint);
    let limits = Limits {
        timeout,
        ..Limits::SMALL
    };
    let request = authentication_check("/livez/ping");
    Client::new(&transport, limits).send(request).await.is_ok()
}

async fn monitor(apiservers: &impl Apiservers, serving: &Serving, move_clients: impl Fn()) {
    // A slow apiserver gets as much more time as its last response took.
    let mut latency = Duration::ZERO;
    loop {
        let responded = clock::now();
        until(|| apiservers.are_silent()).await;
        // The probes have had responses for a while, so the last latency is out of date.
        if clock::since(responded) > UNREADY_AFTER {
            latency = Duration::ZERO;
        }
        let started = clock::now();
        let turn_unready = async {
            sleep(UNREADY_AFTER + latency).await;
            serving.set_cut_off(true);
            std::future::pending().await
        };
        latency = tokio::select! {
            biased; // a recovery comes first
            () = until(|| !apiservers.are_silent()) => Duration::ZERO,
            () = move_until_response(apiservers, &move_clients) => clock::since(started).min(FIRST_MOVE_AFTER),
            never = turn_unready => never,
        };
        if serving.is_cut_off() {
            serving.set_cut_off(false);
            tracing::info!("an apiserver responds again");
        }
    }
}

async fn move_until_response(apiservers: &impl Apiservers, move_clients: &impl Fn()) {
    let mut wait = FIRST_MOVE_AFTER;
    let mut next_wait = REPEAT_MIN;
    loop {
        tokio::select! {
            true = apiservers.ping(wait) => return,
            () = sleep(wait) => {}
        }
        move_clients();
        wait = next_wait;
        next_wait = (next_wait * 3).min(REPEAT_MAX);
    }
}

/// Checks `condition` every second, starting with the next.
async fn until(condition: impl Fn() -> bool) {
    loop {
        sleep_until(clock::next_second().into()).await;
        if condition() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::time::Instant;

    use super::*;

    struct Outage {
        end: Instant,
        ping_seconds: Option<u64>,
    }

    impl Apiservers for Outage {
        fn are_silent(&self) -> bool {
            Instant::now() < self.end
        }

        async fn ping(&self, _: Duration) -> bool {
            sleep(Duration::from_secs(self.ping_seconds.unwrap_or(0))).await;
            self.ping_seconds.is_some()
        }
    }

    /// The seconds at which clients move, and whether the replica is unready in the outage's last.
    async fn simulate(seconds: u64, ping_seconds: Option<u64>) -> (Vec<u64>, bool) {
        // Halfway between two checks, so that rounding changes no result.
        sleep_until((clock::next_second() + Duration::from_millis(500)).into()).await;
        let start = Instant::now();
        let end = start + Duration::from_secs(seconds);
        let outage = Outage { end, ping_seconds };
        let serving = Serving::default();
        let moves = RefCell::new(Vec::new());
        let record = || moves.borrow_mut().push(start.elapsed().as_secs());
        let mut running = std::pin::pin!(monitor(&outage, &serving, record));
        let _ = tokio::time::timeout_at(end, &mut running).await;
        let was_cut_off = serving.is_cut_off();
        let _ = tokio::time::timeout(Duration::from_secs(1), &mut running).await;
        assert!(!serving.is_cut_off());
        let _ = tokio::time::timeout(REPEAT_MAX, &mut running).await;
        (moves.take(), was_cut_off)
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_outage_moves_no_client() {
        assert_eq!(simulate(3, None).await, (vec![], false));
        assert_eq!(simulate(8, None).await, (vec![], true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_outage_moves_clients_less_and_less_often() {
        let moves = vec![9, 29, 89, 269, 569, 869];
        assert_eq!(simulate(900, None).await, (moves, true));
    }

    #[tokio::test(start_paused = true)]
    async fn an_apiserver_that_is_too_slow_for_probes_moves_no_client() {
        assert_eq!(simulate(900, Some(3)).await, (vec![], false));
        for seconds in 900..909 {
            assert_eq!(simulate(seconds, Some(8)).await, (vec![], false));
        }
    }
}
