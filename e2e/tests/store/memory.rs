//! A store in the gateway's process, under the gateway's memory limit.

use std::time::Duration;

use bytes::Bytes;
use sluice_e2e::ports;
use sluice_e2e::process::eventually;
use sluice_e2e::robust::replicas::channel;
use sluice_e2e::site::Site;
use sluice_e2e::sluice::Gateway;
use sluice_metastore::etcd::client::etcdserverpb as pb;

const LIMIT_MIB: u32 = 160;

#[tokio::test(flavor = "multi_thread")]
async fn a_store_as_large_as_the_memory_limit_sheds_no_request() {
    let site = Site::create();
    site.cluster("main", ports::free(), "own.crt", "  default: true\n");
    let address = format!("127.0.0.1:{}", site.ports[2]);
    let config = format!(
        "{}memoryLimit: {LIMIT_MIB}MiB\nmetastore:\n  dataDir: data\n  \
         etcd: {{ address: '{address}', insecureLoopback: true }}\n",
        site.proxy_config(),
    );
    site.write("sluice.yaml", &config);
    let mut gateway = site.gateway();
    gateway.start();
    gateway.live().await;
    let mut client = pb::kv_client::KvClient::new(channel(&format!("http://{address}")));
    let value = Bytes::from(vec![1; 1_000_000]);
    for number in 0..LIMIT_MIB {
        let request = pb::PutRequest {
            key: number.to_string().into(),
            value: value.clone(),
            ..Default::default()
        };
        client.put(request).await.unwrap();
    }
    let limit = f64::from(LIMIT_MIB << 20);
    assert!(gateway.metric("sluice_store_memory_bytes").await > limit);
    eventually("calm above the limit", Duration::from_secs(60), || async {
        let used = gateway.metric("sluice_memory_used_bytes").await;
        let level = gateway.metric("sluice_memory_level").await;
        let is_calm = used > limit && level < 1.0;
        is_calm
            .then_some(())
            .ok_or(format!("level {level} at {used} bytes"))
    })
    .await;
    probes_get_responses_during_the_load(&mut gateway).await;
}

/// Nothing can hold a load up, so this restarts the gateway until a probe arrives during one.
async fn probes_get_responses_during_the_load(gateway: &mut Gateway) {
    let probing = async {
        loop {
            match gateway.admin.once("GET", "/readyz", "").await {
                Ok(response) if String::from_utf8_lossy(&response.body).contains("or loading") => {
                    return;
                }
                Ok(_) => {
                    gateway.kill();
                    gateway.start();
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(2)).await,
            }
        }
    };
    let probed = tokio::time::timeout(Duration::from_secs(120), probing).await;
    probed.expect("a response during the load");
}
