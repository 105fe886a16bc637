//! Copies the published addresses to the Service's deprecated `Endpoints` object.
//!
//! It has its own task and connection, so that a slow or denied write delays no heartbeat.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use serde_json::{Value, json};
use sluice_kube::{Error, Limits, Path, Request};
use tokio::sync::watch;

use super::connector::Connector;
use super::{PublishError, Replica, Warnings};
use crate::direct_api::Api;

const ENDPOINTS: &str = "/api/v1/namespaces/default/endpoints/kubernetes";

/// Without this label, the controller manager would make a second EndpointSlice from the object.
const SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";

/// As long as an apiserver allows, because an admission webhook may hold the write.
const WRITE_LIMITS: Limits = Limits {
    timeout: Duration::from_secs(35),
    ..Limits::SMALL
};

/// Checks the object after each heartbeat, until the publisher ends.
pub(super) async fn follow(
    replica: Arc<Replica>,
    mut published: watch::Receiver<BTreeSet<SocketAddr>>,
) {
    let mut connector = Connector::default();
    let mut warnings = Warnings::default();
    while published.changed().await.is_ok() {
        if let Err(error) = step(&replica, &mut connector, &published).await {
            warnings.log(format!(
                "cannot update the Endpoints object of the kubernetes Service: {error}"
            ));
        }
    }
}

async fn step(
    replica: &Replica,
    connector: &mut Connector,
    published: &watch::Receiver<BTreeSet<SocketAddr>>,
) -> Result<(), PublishError> {
    let cluster = (replica.cluster)().ok_or(PublishError::NoCluster)?;
    let api = connector.take(&cluster).await?;
    let result = correct(&api, published).await;
    // Another apiserver would deny the request too.
    let is_denied = |it: &Error| it.status() == Some(StatusCode::FORBIDDEN);
    if result.as_ref().err().is_none_or(is_denied) {
        connector.keep(api);
    }
    Ok(result?)
}

async fn correct(
    api: &Api,
    published: &watch::Receiver<BTreeSet<SocketAddr>>,
) -> Result<(), Error> {
    let current = api.client().get_optional(Path::fixed(ENDPOINTS)).await?;
    let subsets = subsets(&published.borrow());
    let is_correct = |current: Value| {
        let labels = current.pointer("/metadata/labels");
        current.get("subsets") == Some(&subsets)
            && labels.and_then(|labels| labels.get(SKIP_MIRROR)?.as_str()) == Some("true")
    };
    if !current.is_some_and(is_correct) {
        let endpoints = json!({
            "apiVersion": "v1",
            "kind": "Endpoints",
            "metadata": {"name": "kubernetes", "labels": {SKIP_MIRROR: "true"}},
            "subsets": subsets,
        });
        let request = Request::apply(Path::fixed(ENDPOINTS), "sluice", &endpoints);
        api.client_with(WRITE_LIMITS)
            .send(request)
            .await?
            .success()?;
    }
    Ok(())
}

/// The first subset has all replicas, and a second repeats one. An apiserver that takes the Service
/// back keeps the port of a single subset, and would send pods to its own address on that port.
fn subsets(addresses: &BTreeSet<SocketAddr>) -> Value {
    let port = addresses.first().map(SocketAddr::port);
    let subset = |count: usize| {
        let listed = addresses.iter().take(count);
        let listed: Value = listed
            .map(|it| json!({"ip": it.ip().to_string()}))
            .collect();
        json!({"addresses": listed, "ports": [{"name": "https", "protocol": "TCP", "port": port}]})
    };
    json!([subset(addresses.len()), subset(1)])
}
