//! PodCertificateRequests, which every kubelet watches from Kubernetes 1.37 on.

use serde_json::json;
use sluice_e2e::stack::Stack;

use super::super::cluster::Cluster;
use super::super::wire::Encoding::{Json, Protobuf};
use super::super::wire::{Event, assert_same_events};
use super::await_local;

const API: &str = "/apis/certificates.k8s.io/v1beta1";

/// For an Ed25519 key, with an empty subject.
const SIGNING_REQUEST: &str = "MH8wMwIBADAAMCowBQYDK2VwAyEAYMcLfjjB7rIq5Gp50ibeqHLCnU+Pxzeujmx8XWkz89agADAFBgMrZXADQQAlfSg3nsOk6Z/8kAN4juzEBPIypb4/xVvyh3+ZyOAB917rZyRBXsX08ENOw0J8kVWeASaCboaFFV1iO243O+4I";

pub(super) fn enable(stack: &mut Stack) {
    let apiserver = &mut stack.apiservers[0];
    apiserver.add_flag("--feature-gates=PodCertificateRequest=true");
    apiserver.add_flag("--runtime-config=certificates.k8s.io/v1beta1/podcertificaterequests=true");
}

async fn create(cluster: &Cluster, node: &str) -> u64 {
    let request = json!({"metadata": {"generateName": "request-"}, "spec": {
        "signerName": format!("example.com/{node}"), "stubPKCS10Request": SIGNING_REQUEST,
        "podName": format!("pod-{node}"), "podUID": "1", "nodeName": node, "nodeUID": "2",
        "serviceAccountName": "default", "serviceAccountUID": "3",
    }});
    let path = format!("{API}/namespaces/a/podcertificaterequests");
    cluster.write("POST", &path, &request).await
}

fn selecting(fields: &str) -> String {
    format!("{API}/podcertificaterequests?resourceVersion=0&fieldSelector={fields}")
}

pub(super) async fn nodes_read_their_own(cluster: &Cluster) {
    let node = cluster.user("system:node:n0", &["system:nodes"]).await;
    let own = "spec.nodeName%3Dn0";
    let mut watches = Vec::new();
    for encoding in [Json, Protobuf] {
        let [node, reader] =
            [&node, &cluster.reader].map(|user| user.with("accept", encoding.accept()));
        await_local(cluster, &node.gateway, &selecting(own)).await;
        for (user, fields) in [
            (&node, own),
            (&reader, "spec.podName%3Dpod-n0"),
            (&reader, "spec.signerName%3Dexample.com/n0"),
        ] {
            let path = selecting(fields) + "&watch=1";
            watches.push((
                user.gateway.cached_watch(&path).await,
                user.direct.watch(&path).await,
            ));
        }
    }
    create(cluster, "n1").await;
    let last = create(cluster, "n0").await;
    let is_last = |event: &Event| event.object.version == last;
    for (mut cached, mut direct) in watches {
        let expected = direct.until(is_last).await;
        assert_same_events(&direct.path, &cached.until(is_last).await, &expected);
    }
    for fields in ["", "spec.nodeName%3Dn1", "spec.nodeName!%3Dn0"] {
        assert_eq!(node.assert_forwarded(&selecting(fields)).await.status, 403);
    }
}
