//! The commands of the page on high availability, and what each section promises.
//!
//! Starting an apiserver costs the most. So the cold start comes while they are stopped for the
//! restore, and only the first host has one, except in `make test-long`.
#![expect(clippy::indexing_slicing, reason = "tests fail loudly")]

mod engine;
mod hosts;
mod traffic;

use sluice_e2e::parts::Parts;
use sluice_e2e::ports;

use engine::Engine;
use hosts::{ALL, Hosts};
use traffic::{Writer, assert_fast_paths, create};

const A_WEEK_OF_SNAPSHOTS: &str = "mkdir -p /var/lib/sluice/snapshots
    touch -d 2020-01-08 /var/lib/sluice/snapshots/sluice-2020010{1..7}T{00,06,12,18}0000Z-r1.db";

/// A cluster's own etcd, with a client certificate where kubeadm puts it.
const OLD_ETCD: &str = "PKI=/etc/kubernetes/pki/etcd
    install -D store/ca.crt $PKI/ca.crt
    for kind in crt key; do cp store/operator.$kind $PKI/healthcheck-client.$kind; done
    exec etcd --data-dir old-etcd --trusted-ca-file store/ca.crt \
    --cert-file store/metastore.crt --key-file store/metastore.key";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs openssl and curl"]
async fn three_gateways_on_etcd() {
    let parts = Parts::require(&["kube-apiserver", "kubectl", "etcd", "etcdctl"]);
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::etcd(&parts, dir.path()).await;
    follow_the_page(Hosts::new(dir.path(), &parts, &engine), engine).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long; needs PostgreSQL, openssl and curl"]
async fn three_gateways_on_postgres() {
    let parts = Parts::require(&["kube-apiserver", "kubectl", "etcd", "etcdctl"]);
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::postgres(dir.path()).await;
    follow_the_page(Hosts::new(dir.path(), &parts, &engine), engine).await;
}

async fn follow_the_page(mut hosts: Hosts, mut engine: Engine) {
    hosts.run(&[0], A_WEEK_OF_SNAPSHOTS);
    let serve = first_start(&mut hosts).await;
    hosts
        .until_it_succeeds("ls /var/lib/sluice/snapshots | wc -l | grep -x 4")
        .await;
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
    hosts.run(&ALL, "ready");
    assert_fast_paths(&hosts, &names, "restored").await;
    for host in ALL {
        traffic::assert_expired(&hosts.gateway(host, &hosts.pki.admin), &lost_version).await;
    }
    move_from_etcd(&mut hosts, &serve).await;
    hosts.finish();
}

/// Returns the command that serves an existing store alone.
async fn first_start(hosts: &mut Hosts) -> String {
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
    serve
}

/// Leaves the apiservers stopped, and returns a resource version that the snapshot lacks.
async fn back_up_and_restore(hosts: &mut Hosts) -> String {
    let save = hosts.next("snapshot save");
    hosts.run(&[2, 2], &save);
    create(&hosts.direct(0), "lost").await;
    let lost_version = traffic::current_version(&hosts.direct(0)).await;
    hosts.kill_apiservers();
    hosts.run_next(&ALL, "systemctl stop");

    // An operator's shell goes on after an error. Had this removed the store, the next try would fail.
    let restore = hosts.next("snapshot restore");
    hosts.run(&[2], "files=(store-*.db); mv ${files[1]} whole.db");
    hosts.run(&[2], "head -c -512 whole.db >store.db");
    hosts.run(&[2], &format!("set +e\n{restore}\n[ $? != 0 ]"));
    hosts.run(&[2], &format!("mv whole.db store.db\n{restore}"));

    let switch = hosts.next("store: restored");
    hosts.run(&[1, 2], &switch);
    let log = hosts.failed_start(0);
    assert!(log.contains("changes with a restore"), "{log}");
    hosts.run(&[0], &switch);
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

/// The restore has left the default store name free.
async fn move_from_etcd(hosts: &mut Hosts, serve: &str) {
    hosts.kill_apiservers();
    hosts.kill_gateways();
    let url = hosts.store_url(0);
    let peer_port = ports::free();
    let etcd = format!(
        "{OLD_ETCD} --listen-client-urls {url} --advertise-client-urls {url} \
         --listen-peer-urls http://127.0.0.1:{peer_port}"
    );
    let etcd = hosts.spawn("old-etcd", 0, &etcd);
    let etcdctl = format!(
        "etcdctl --endpoints {url} --command-timeout 60s --dial-timeout 60s \
         --cacert store/ca.crt --cert store/operator.crt --key store/operator.key"
    );
    let read = format!("{etcdctl} get moved -w fields | grep -E 'Revision|Value'");
    hosts.store_is_ready(0).await;
    hosts.run(&[0], &format!("{etcdctl} put moved value; {read} >before"));
    hosts.run_next(&[0], "etcd.db");
    drop(etcd);
    hosts.start_sluice(0, serve);
    hosts.store_is_ready(0).await;
    hosts.run(&[0], &format!("{read} | diff before -"));
}
