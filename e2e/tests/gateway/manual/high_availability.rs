//! The commands of the page on high availability, and what each section promises.
//!
//! Starting an apiserver costs the most. So the cold start comes while they are stopped for the
//! restore, and only the first host has one, except in `make test-long`.
#![expect(clippy::indexing_slicing, reason = "tests fail loudly")]

mod engine;
mod hosts;
mod traffic;

use sluice_e2e::parts::Parts;

use engine::Engine;
use hosts::{ALL, Hosts};
use traffic::{Writer, assert_fast_paths, create};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs openssl and curl"]
async fn three_gateways_on_etcd() {
    let parts = Parts::require(&["kube-apiserver", "kubectl", "etcd"]);
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::etcd(&parts, dir.path()).await;
    follow_the_page(Hosts::new(dir.path(), &parts, &engine), engine).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long; needs PostgreSQL, openssl and curl"]
async fn three_gateways_on_postgres() {
    let parts = Parts::require(&["kube-apiserver", "kubectl"]);
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::postgres(dir.path()).await;
    follow_the_page(Hosts::new(dir.path(), &parts, &engine), engine).await;
}

async fn follow_the_page(mut hosts: Hosts, mut engine: Engine) {
    first_start(&mut hosts).await;
    let mut names = vec!["first".to_owned()];
    create(&hosts.direct(0), "first").await;
    let check = hosts.next("sluice status");
    hosts.until_it_succeeds(&check).await;
    let start = hosts.next("systemctl start");

    let writer = Writer::start(hosts.direct(0));
    hosts.run_next(&ALL, "systemctl restart");
    names.extend(writer.stop().await);
    assert_fast_paths(&hosts, &names, "upgraded").await;

    let lost_version = back_up_and_restore(&mut hosts).await;
    cold_start(&mut hosts, &mut engine, &start).await;
    hosts.run_next(&[0], "metastore remove");
    hosts.run(&ALL, "ready");
    assert_fast_paths(&hosts, &names, "restored").await;
    for host in ALL {
        traffic::assert_expired(&hosts.gateway(host, &hosts.pki.admin), &lost_version).await;
    }
    hosts.finish();
}

async fn first_start(hosts: &mut Hosts) {
    hosts.run_next(&[0], "openssl");
    let mut serve = hosts.next("metastore serve");
    for host in ALL {
        hosts.start_sluice(host, &serve);
        hosts.store_is_ready(host).await;
        serve = serve.replace("-state new", "-state existing");
    }
    hosts.apiserver_command = hosts.next("--etcd-servers");
    hosts.start_apiservers().await;
    hosts.run_next(&[0], "sluice init");
    let install = hosts.next("systemctl enable");
    for host in ALL {
        hosts.stop_sluice(host);
        hosts.run(&[host], &install);
    }
}

/// Leaves the apiservers stopped, and returns a resource version that the snapshot lacks.
async fn back_up_and_restore(hosts: &mut Hosts) -> String {
    hosts.run_next(&[2], "snapshot save");
    create(&hosts.direct(0), "lost").await;
    let lost_version = traffic::current_version(&hosts.direct(0)).await;
    hosts.kill_apiservers();
    hosts.run_next(&ALL, "systemctl stop");
    hosts.run_next(&[2], "snapshot restore");
    hosts.run_next(&ALL, "store: restored");
    for host in ALL {
        hosts.store_is_ready(host).await;
    }
    lost_version
}

/// In the least favorable order: a single gateway, before its engine.
async fn cold_start(hosts: &mut Hosts, engine: &mut Engine, start: &str) {
    hosts.kill_gateways();
    engine.crash();
    hosts.run(&[2], start);
    engine.start().await;
    hosts.store_is_ready(2).await;
    hosts.run(&[0, 1], start);
    hosts.start_apiservers().await;
}
