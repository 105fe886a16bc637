//! A real apiserver runs the script that the component tests' scripted one must pass.

use std::process::Command;

use serde_json::json;
use sluice_e2e::parts::Parts;

use super::cluster::Cluster;
use super::contract::{Server, check};

const NAMESPACES: &str = "/api/v1/namespaces";
const MAPS: &str = "/api/v1/namespaces/scripted/configmaps";

/// Needs an apiserver that has restarted, and compacts its etcd.
pub(super) async fn contract(cluster: &Cluster) {
    let namespace = json!({"metadata": {"name": "scripted"}});
    cluster.write("POST", NAMESPACES, &namespace).await;
    check(&Real(cluster)).await;
}

struct Real<'a>(&'a Cluster);

impl Server for Real<'_> {
    async fn write(&self, name: &str, color: Option<&'static str>) {
        let path = format!("{MAPS}/{name}");
        let map = json!({"metadata": {"name": name, "labels": {"color": color}}});
        match (color, self.0.reader.direct.get(&path).await.status) {
            (None, _) => self.0.delete(&path).await,
            (Some(_), 404) => _ = self.0.write("POST", MAPS, &map).await,
            (Some(_), _) => _ = self.0.write("PUT", &path, &map).await,
        }
    }

    async fn write_other(&self) {
        let namespace = json!({"metadata": {"generateName": "other-"}});
        self.0.write("POST", NAMESPACES, &namespace).await;
    }

    async fn compact(&self, revision: u64) {
        let mut etcdctl = Command::new(Parts::require(&["etcdctl"]).path("etcdctl"));
        etcdctl.args(["--endpoints", self.0.etcd_url(), "compact"]);
        let output = etcdctl.arg(revision.to_string()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    async fn get(&self, query: &str) -> (u16, Vec<u8>) {
        let reply = self.0.reader.direct.get(&format!("{MAPS}?{query}")).await;
        (reply.status, reply.body.into())
    }
}
