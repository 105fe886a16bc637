//! A gateway that has lost every apiserver.

use sluice_e2e::process::eventually;

use crate::rig::{Front, QUICK, TIMEOUT};

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_sends_its_clients_away_and_a_single_gateway_keeps_them() {
    // This gateway starts only after its configuration has been changed.
    let mut single = Front::of(1).await;
    let mut replica = Front::ready(1).await;
    let config = single.site.proxy_config() + "singleGateway: true\n";
    single.site.write("sluice.yaml", &config);
    single.gateway.start();
    single.gateway.ready().await;
    let connect = async |front: &Front| {
        let connection = front.site.superuser_client().http2().await.unwrap();
        connection.send("GET", QUICK, "").await.unwrap();
        connection
    };
    let kept = connect(&single).await;
    let moved = connect(&replica).await;

    single.upstreams[0].stop().await;
    replica.upstreams[0].stop().await;
    eventually("the connection to close", TIMEOUT, || async {
        let response = moved.send("GET", QUICK, "").await;
        response.map_or(Ok(()), |response| Err(format!("{response:?}")))
    })
    .await;
    // The replica fails this readiness check. A single gateway does not register it.
    for (front, status) in [(&replica, 500), (&single, 404)] {
        let check = front.gateway.admin.once("GET", "/readyz/reachability", "");
        assert_eq!(check.await.unwrap().status, status);
    }

    // A load balancer that fails open sends clients back. This connection survives because the
    // apiserver returns before the replica moves its clients again, 20 s after the first time.
    let returned = connect(&replica).await;
    for (front, connection) in [(&mut replica, returned), (&mut single, kept)] {
        front.upstreams[0].start().await;
        front.gateway.ready().await;
        assert_eq!(connection.send("GET", QUICK, "").await.unwrap().status, 200);
    }
}
