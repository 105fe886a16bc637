//! One of the three gateways starts behind a link that is too slow for its replica to catch up.

use std::time::Duration;

use sluice_e2e::tcp_proxy::TcpProxy;

use super::*;
use crate::replicas::try_get;

/// A replica has caught up after a pass over the log of under a second.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(1100);

impl Host {
    fn replace_in_config(&self, old: &str, new: &str) {
        let file = self.dir.join("sluice.yaml");
        let config = std::fs::read_to_string(&file).unwrap();
        assert!(config.contains(old), "{config}");
        std::fs::write(file, config.replace(old, new)).unwrap();
    }

    async fn admin_get(&self, path: &str) -> (u16, String) {
        let response = self.gateway.admin.once("GET", path, "").await.unwrap();
        let body = String::from_utf8(response.body.to_vec()).unwrap();
        (response.status.as_u16(), body)
    }

    async fn forwards(&self) {
        tokio::join!(
            self.reader.gets.forwarded.grows("forwarded gets"),
            self.kubelet.renewals.forwarded.grows("forwarded renewals"),
        );
    }
}

async fn forwards_until_the_link_recovers(host: &Host, replica: &Replica, link: &TcpProxy) {
    host.forwards().await;
    eventually("a slow pass over the log", LIMIT, || async {
        let (_, body) = host.admin_get("/admin/v1/metastore").await;
        body.contains("its last pass").then_some(()).ok_or(body)
    })
    .await;
    host.gateway
        .assert_problem("its last pass over the log took")
        .await;
    for path in [
        "/readyz",
        "/readyz?exclude=metastore",
        "/readyz/metastore-replica",
    ] {
        assert_eq!(host.admin_get(path).await.0, 500, "{path}");
    }
    assert_eq!(host.admin_get("/livez").await.0, 200);
    let stale_read = try_get(&replica.url, "key", true);
    let response = tokio::time::timeout(2 * SLOW_ROUND_TRIP, stale_read).await;
    assert!(!matches!(response, Ok(Ok(_))), "{response:?}");
    host.forwards().await;
    assert_eq!(host.reader.gets.local.get(), 0, "a proof from the store");
    assert_eq!(host.kubelet.renewals.local.get(), 0, "a local renewal");

    link.delay_server_data(Duration::ZERO);
    replica.ready().await;
    host.uses_fast_paths().await;
    assert_eq!(host.admin_get("/readyz?exclude=access").await.0, 200);
    let log = replica.process.as_ref().unwrap().log_tail(1000);
    assert!(!log.contains("check metastorePrefix"), "{log}");
}

async fn scenario(dir: &Path) {
    let engine = Engine::etcd(dir, 1, &["--unsafe-no-fsync"]).await;
    let mut replicas = [0, 1, 2].map(|number| Replica::new(dir, &engine, number, &[]));
    let urls = replicas.each_ref().map(|replica| replica.url.clone());
    let options = StackOptions {
        store: Store::Etcd(urls.join(",")),
        apiservers: 1,
        rules: Some(POLICY),
        ..StackOptions::default()
    };
    let mut stack = Stack::new(&Parts::require(&["kube-apiserver"]), dir, &options);
    let hosts = [0, 1, 2].map(|number| Host::new(&stack, &engine, number, &replicas[number]));
    for host in &hosts {
        // An election would end the slow replica's wait.
        host.replace_in_config("leaderLease: 1s", "leaderLease: 20s");
    }
    for number in [0, 1] {
        replicas[number].process = Some(hosts[number].start());
        replicas[number].ready().await;
    }
    let apiserver = &mut stack.apiservers[0];
    apiserver.replace_flag("--authorization-mode=Node,RBAC");
    apiserver.start();
    apiserver.ready().await;

    let slow = &hosts[2];
    let link = TcpProxy::to_url(&engine.endpoints(2));
    link.delay_server_data(SLOW_ROUND_TRIP);
    slow.replace_in_config(&engine.endpoints(2), &link.url());
    replicas[2].process = Some(slow.start());
    let writer = Writer::default();
    tokio::select! {
        () = forwards_until_the_link_recovers(slow, &replicas[2], &link) => {}
        () = writer.run(&apiserver.direct) => {}
        () = slow.reader.run(&writer) => {}
        () = slow.kubelet.run() => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_forwards_but_is_not_ready_until_its_replica_has_caught_up() {
    let dir = tempfile::tempdir().unwrap();
    Box::pin(scenario(dir.path())).await;
}
