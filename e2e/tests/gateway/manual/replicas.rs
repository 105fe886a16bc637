//! The commands of "Several replicas", with HAProxy, a real apiserver, and a network namespace for
//! each host. The replicas are started by hand, except in `install` and `removal`.

pub(super) mod hosts;
mod install;
mod installed;
mod large;
mod push;
mod removal;
mod rotation;
mod running;
mod spoiled;
mod team;
mod walk;

use std::fs;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use sluice_e2e::client::Client;
use sluice_e2e::load::{Load, LoadRequest};
use sluice_e2e::namespace::in_namespace;
use sluice_e2e::process::{Process, eventually};

use self::hosts::{APISERVER, BALANCER, BALANCER_HOST, Hosts};
use self::running::RUN;
use super::{AGENT, LIMIT, PODS, until_listed};

const NAMESPACE: &str = "/api/v1/namespaces/default";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, haproxy, rsync and OpenSSH; `make test-e2e` runs it where it has them"]
async fn the_pages_commands_start_three_replicas_behind_haproxy() {
    if !in_namespace() {
        return;
    }
    let mut hosts = Hosts::start().await;
    let printed = hosts.write_new_site();
    let mut gateways: Vec<_> = (1..=3).map(|n| hosts.spawn(n, RUN)).collect();
    let balance = hosts.reader.next("haproxy");
    let balancer = hosts.spawn_balancer(&balance);
    let status = hosts.reader.next("sluice status");
    hosts.until_prints(&status, "3 of 3").await;
    only_the_gateways_files_are_copied(&hosts, &printed);
    hosts.reader.run("sluice push", &["has the same rules"]);

    a_trip_holds_on_every_replica(&hosts, 3).await;
    a_rolling_restart_fails_no_request(&hosts, &mut gateways, &status).await;

    hosts.reader.run("--renew", &["reload HAProxy"]);
    gateways.push(hosts.spawn(4, RUN));
    drop(balancer);
    let _balancer = hosts.spawn_balancer(&balance);
    hosts.until_prints(&status, "4 of 4").await;
    a_trip_holds_on_every_replica(&hosts, 4).await;
    hosts.until_connected(4).await;

    a_replica_that_is_cut_off_loses_its_clients(&hosts).await;
    an_outage_leaves_the_living_replicas_in_use(&hosts, gateways.last_mut().unwrap()).await;
    init_appends_the_chain_of_an_intermediate_ca(&hosts);
}

fn only_the_gateways_files_are_copied(hosts: &Hosts, printed: &str) {
    let push = printed.lines().find(|line| line.contains("sluice push"));
    hosts
        .reader
        .output(&push.unwrap().replace("--install", "--allow-stopped"));
    let output = |script| hosts.reader.output(script);
    assert_eq!(
        output("cd hosts/10.0.0.1/site && grep -rl 'PRIVATE KEY' . | sort | xargs"),
        "./tls/admin-server.key ./tls/client-ca-probe.key ./tls/gateway.key ./tls/server.key\n"
    );
    assert_eq!(
        output("stat -c %a hosts/10.0.0.1/site/tls/gateway.key"),
        "600\n"
    );
    let kubectl = "kubectl --kubeconfig site/admin.kubeconfig get --raw /readyz";
    assert_eq!(output(kubectl).trim(), "ok");
}

async fn a_trip_holds_on_every_replica(hosts: &Hosts, count: usize) {
    let agent = hosts.pki.authority.issue(AGENT, &[], &[]);
    let mut clients: Vec<Client> = (1..=count).map(|n| hosts.replica(n, &agent)).collect();
    clients.push(hosts.balanced(&agent));
    for client in &clients {
        until_listed(client, 200, "PodList").await;
    }
    let trip = format!("sluice breaker trip client {AGENT} --reason flood");
    hosts.reader.output(&trip);
    for client in &clients {
        let response = client.once("GET", PODS, "").await.unwrap();
        assert_eq!(response.status, 429, "{}: {response:?}", client.address());
    }
    let reset = format!("sluice breaker reset client {AGENT}");
    hosts.reader.output(&reset);
}

async fn a_rolling_restart_fails_no_request(hosts: &Hosts, gateways: &mut [Process], status: &str) {
    let client = hosts.balanced(&hosts.pki.admin);
    let reads = Load::start(&client, NAMESPACE).paced();
    let write = |number| {
        let mut request = LoadRequest::create_configmap(number);
        request.path += "?dryRun=All";
        request
    };
    let writes = Load::with_requests(&client, 1, write).paced();
    for (gateway, n) in gateways.iter_mut().zip(1..) {
        let held = hosts.until_connected(n).await;
        gateway.signal(Signal::TERM);
        // New connections, which the loads make only after a GOAWAY.
        let began = Instant::now();
        while !gateway.has_ended() {
            assert!(began.elapsed() < LIMIT, "{}", gateway.log_tail(20));
            let response = client.once("GET", NAMESPACE, "").await.unwrap();
            assert_eq!(response.status, 200, "{response:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert!(gateway.wait_exit(LIMIT).success());
        drop(held);
        *gateway = hosts.spawn(n, RUN);
        hosts.until_prints(status, "3 of 3").await;
        reads.more(10).await;
        writes.more(10).await;
    }
    reads.end("reads").await;
    writes.end("writes").await;
}

async fn a_replica_that_is_cut_off_loses_its_clients(hosts: &Hosts) {
    let connection = hosts.until_connected(1).await;
    hosts.ip(1, &format!("route add blackhole {APISERVER}"));
    eventually("the replica to have no clients", LIMIT, || async {
        let open = hosts.connections(1);
        open.is_empty().then_some(()).ok_or(open)
    })
    .await;
    assert!(connection.send("GET", NAMESPACE, "").await.is_err());
    let client = hosts.balanced(&hosts.pki.admin);
    let mut held = Vec::new();
    // With these held open, HAProxy would soon choose the replica that has none.
    for number in 0..6 {
        let connection = client.http2().await.unwrap();
        let write = LoadRequest::create_configmap(number);
        let response = connection
            .send(write.method, &write.path, write.body)
            .await
            .unwrap();
        assert_eq!(response.status, 201, "{response:?}");
        held.push(connection);
    }
}

/// The first replica is cut off already.
async fn an_outage_leaves_the_living_replicas_in_use(hosts: &Hosts, last: &mut Process) {
    let logged_before = hosts.balancer_log().len();
    let until_logged = async |text: &str| {
        eventually(text, LIMIT, || async {
            let log = hosts.balancer_log().split_off(logged_before);
            log.contains(text).then_some(()).ok_or(log)
        })
        .await;
    };
    // An HTTP/1.1 watch keeps the replica alive after its client port has closed.
    let mut slow = hosts.replica(4, &hosts.pki.admin).http1().await.unwrap();
    let watch = http::Request::get(format!("{PODS}?watch=1")).header("host", BALANCER);
    let watch = slow.send_request(watch.body(http_body_util::Full::default()).unwrap());
    let _watch = watch.await.unwrap();
    last.signal(Signal::TERM);
    for n in 2..=3 {
        hosts.ip(n, &format!("route add blackhole {APISERVER}"));
    }
    // The balancer must lose its backup, but not this test's clients, which have the same address.
    let port = hosts.apiserver.port;
    let rule = format!("rule add to {APISERVER} dport {port} blackhole");
    hosts.ip(BALANCER_HOST, &rule);
    until_logged("alive/10.0.0.4 is DOWN").await;
    assert!(!last.has_ended());
    until_logged("backend 'ready' has no server available").await;
    let client = hosts.balanced(&hosts.pki.admin);
    client.http2().await.unwrap();
}

/// `init` fails unless the apiserver accepts the gateway's certificate, and the kubeconfig its own.
fn init_appends_the_chain_of_an_intermediate_ca(hosts: &Hosts) {
    let issuing = hosts.pki.authority.intermediate("issuing", 7);
    fs::write(hosts.reader.dir.join("issuing.key"), issuing.key_pem()).unwrap();
    let init = "sluice init --out chained --ca-cert issuing.crt --ca-key issuing.key";
    hosts.reader.output(init);
}
