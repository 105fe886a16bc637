//! When the gateways cannot serve, nodes and pods reach the apiservers without an operator. When only
//! something restarts, they stay behind the gateways.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

mod balancer;
mod clients;
mod cluster;
mod network;

use std::time::{Duration, Instant, SystemTime};

use sluice_e2e::namespace::in_namespace;
use tokio::task::block_in_place;

use self::clients::{Accounts, Clients};
use self::cluster::{Cluster, LIMIT, stored_slice};
use self::network::Server;
use crate::checks::Checks;

/// The promise for new connections after all gateways have died.
const FALLBACK_MAX: Duration = Duration::from_secs(15);

/// Long enough for the gateways to load a certificate before it expires.
const SHORT_VALIDITY: Duration = Duration::from_secs(10);

/// Long enough for the gateways to count as cut off, and to send their clients away.
const POWER_CUT: Duration = Duration::from_secs(25);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs haproxy and network namespaces; `make test-e2e` runs it where it has them"]
async fn clients_reach_the_apiservers_when_and_only_when_no_gateway_can_serve() {
    if !in_namespace() {
        return;
    }
    let cluster = Cluster::start().await;
    let accounts = Accounts::create(&cluster).await;
    let mut run = Scenarios { cluster, accounts };
    let checks = Checks::default();
    checks.call(run.killed_gateways_cause_a_fallback()).await;
    checks
        .call(run.expired_certificates_cause_a_fallback())
        .await;
    checks
        .call(run.a_refused_credential_causes_a_fallback())
        .await;
    checks
        .call(run.a_rolling_restart_of_the_gateways_causes_none())
        .await;
    checks
        .call(run.a_rolling_restart_of_the_apiservers_causes_none())
        .await;
    checks
        .call(run.a_power_cut_of_the_apiservers_causes_none())
        .await;
    checks.finish();
}

struct Scenarios {
    cluster: Cluster,
    accounts: Accounts,
}

impl Scenarios {
    /// Undoes what a scenario has done to the cluster, also if it has failed halfway.
    async fn repair(&mut self) {
        self.cluster.start_control_plane().await;
        self.cluster.start_gateways();
        self.cluster.until_gateways_are_in_use().await;
    }

    /// Each scenario has new clients, because a fallback leaves the old ones at the apiservers.
    async fn begin(&mut self) -> Clients {
        self.repair().await;
        self.cluster.until_backups_are_up().await;
        Clients::start(&self.cluster, &self.accounts).await
    }

    async fn end_fallback(&mut self, clients: &Clients) {
        self.repair().await;
        clients.until_new_connections_reach(Server::Gateway).await;
        clients.assert_no_node_was_unready();
    }

    async fn killed_gateways_cause_a_fallback(&mut self) {
        let clients = self.begin().await;
        let killed = Instant::now();
        for node in &mut self.cluster.nodes {
            node.gateway.take().unwrap().kill();
        }
        until_all_fall_back(&clients).await;
        for (route, failed_for) in clients.failed_for(killed) {
            let seen = format!("new connections through the {route:?} failed for {failed_for:.1?}");
            assert!(failed_for < FALLBACK_MAX, "{seen}");
            println!("{seen}");
        }
        self.end_fallback(&clients).await;
    }

    async fn expired_certificates_cause_a_fallback(&mut self) {
        let clients = self.begin().await;
        let expiry = SystemTime::now() + SHORT_VALIDITY;
        self.cluster.issue_certificates_until(expiry);
        until_all_fall_back(&clients).await;
        self.end_fallback(&clients).await;
    }

    async fn a_refused_credential_causes_a_fallback(&mut self) {
        let clients = self.begin().await;
        self.cluster.replace_front_proxy_ca();
        until_all_fall_back(&clients).await;
        self.end_fallback(&clients).await;
    }

    async fn a_rolling_restart_of_the_gateways_causes_none(&mut self) {
        let clients = self.begin().await;
        let (revision, _) = stored_slice(0).await.unwrap();
        for n in 0..self.cluster.nodes.len() {
            let mut gateway = self.cluster.nodes[n].gateway.take().unwrap();
            assert!(block_in_place(|| gateway.terminate(LIMIT)).success());
            self.repair().await;
        }
        assert_no_fallback(&clients, revision).await;
        clients.assert_no_request_failed();
        clients.assert_no_node_was_unready();
    }

    async fn a_rolling_restart_of_the_apiservers_causes_none(&mut self) {
        let clients = self.begin().await;
        let (revision, _) = stored_slice(0).await.unwrap();
        for n in 0..self.cluster.nodes.len() {
            block_in_place(|| self.cluster.nodes[n].apiserver.terminate());
            self.cluster.start_control_plane().await;
        }
        self.cluster.until_backups_are_up().await;
        assert_no_fallback(&clients, revision).await;
        clients.assert_no_node_was_unready();
    }

    async fn a_power_cut_of_the_apiservers_causes_none(&mut self) {
        let clients = self.begin().await;
        let (revision, _) = stored_slice(0).await.unwrap();
        for node in &mut self.cluster.nodes {
            node.apiserver.kill();
        }
        self.cluster.etcd.take().unwrap().kill();
        tokio::time::sleep(POWER_CUT).await;
        self.repair().await;
        assert_no_fallback(&clients, revision).await;
    }
}

/// New connections go to the apiservers, and the kubelets and pods have left their old ones.
async fn until_all_fall_back(clients: &Clients) {
    clients.until_new_connections_reach(Server::Apiserver).await;
    clients.until_renewed_through(Server::Apiserver).await;
}

/// No client has connected to an apiserver, and no version of the slice after `revision` would have
/// let one, however briefly.
async fn assert_no_fallback(clients: &Clients, revision: i64) {
    clients.assert_nobody_reached_an_apiserver();
    clients.until_renewed_again_through(Server::Gateway).await;
    clients.until_new_connections_reach(Server::Gateway).await;
    clients.assert_nobody_reached_an_apiserver();
    let (mut written, mut endpoints) = stored_slice(0).await.unwrap();
    while written > revision {
        let has_only_gateways = endpoints.iter().all(|address| address.ends_with(":8443"));
        assert!(
            has_only_gateways && !endpoints.is_empty(),
            "at revision {written}, the Service listed {endpoints:?}"
        );
        (written, endpoints) = stored_slice(written - 1).await.unwrap();
    }
}
