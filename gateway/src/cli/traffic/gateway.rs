//! Finds the gateway of a development directory, and creates the objects that the clients need.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use http::{Method, StatusCode};
use serde_json::{Value, json};
use sluice_core::net::tls::{Pem, PemError, client_config};
use sluice_ctl::kubeconfig::Connection;
use sluice_kube::{Request, Resource};

use crate::bootstrap::dev;
use crate::direct_api::Api;

pub(super) const NAMESPACE: &str = "sluice-traffic";
pub(super) const CONFIGMAPS: Resource<'_> = Resource::new("", "v1", "configmaps");
/// The group of all clients, which may use the ConfigMaps of the namespace.
pub(super) const GROUP: &str = "sluice-traffic";
const RBAC: &str = "rbac.authorization.k8s.io";

/// A ConfigMap that is deleted at once, so that the recycle bin has something to show.
const DELETED: &str = "old-settings";

/// Enough for a list to have a visible size, and too few to slow an unoptimized build.
const CONFIGMAP_COUNT: usize = 10;

#[derive(Debug, thiserror::Error)]
pub(super) enum GatewayError {
    #[error(
        "cannot read {}: {source}; start `sluice run --dev` in this directory first, or name its directory with --dir",
        path.display()
    )]
    Read {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("{0}; `sluice run --dev` writes this file again when it starts")]
    Config(#[from] sluice_config::Diagnostics),
    #[error(
        "{} was not written by `sluice run --dev`, and traffic is sent to no other gateway", .0.display()
    )]
    NotDev(PathBuf),
    #[error("cannot sign client certificates with ca.crt and ca.key in {}: {}", .0.display(), .1)]
    Sign(PathBuf, rcgen::Error),
    #[error(transparent)]
    Pem(#[from] PemError),
    #[error("this directory's gateway does not respond at {0} ({1}); start `sluice run --dev`")]
    Unreachable(SocketAddr, sluice_kube::Error),
    #[error("cannot set up the sample objects: {0}")]
    Refused(sluice_kube::Error),
}

pub(super) struct DevGateway {
    address: SocketAddr,
    pki: PathBuf,
    ca_cert: String,
    ca_key: String,
}

impl DevGateway {
    pub(super) fn find(dir: &Path) -> Result<Self, GatewayError> {
        let read = |path: PathBuf| {
            std::fs::read_to_string(&path).map_err(|source| GatewayError::Read { path, source })
        };
        let pki = dir.join("pki");
        let file = dir.join("sluice.yaml");
        let ca_cert = read(pki.join("ca.crt"))?;
        let ca_key = read(pki.join("ca.key"))?;
        let config = sluice_config::load_process(&file)?;
        let address = config.listen.address.get();
        if !address.ip().is_loopback() || !config.api.is_some_and(|api| api.value.default.value) {
            return Err(GatewayError::NotDev(file));
        }
        Ok(DevGateway {
            address,
            pki,
            ca_cert,
            ca_key,
        })
    }

    /// A client with a certificate of its own, because an audit log would count impersonated
    /// requests for the administrator. The key stays in memory.
    pub(super) fn client(&self, user: &str, group: &str) -> Result<Api, GatewayError> {
        let (cert, key) = dev::client_certificate(&self.ca_cert, &self.ca_key, user, group)
            .map_err(|error| GatewayError::Sign(self.pki.clone(), error))?;
        let file = self.pki.join("ca.crt");
        let [ca, cert, key] = [&self.ca_cert, &cert, &key].map(|text| Pem {
            file: &file,
            text: text.as_bytes(),
        });
        let tls = client_config(ca, Some((cert, key)))?;
        Ok(Api::over(Connection::direct(self.address, tls)))
    }

    /// Objects that exist from an earlier run stay as they are.
    pub(super) async fn create_objects(&self) -> Result<(), GatewayError> {
        let admin = self.client("sluice-admin", "system:masters")?;
        for (path, object) in objects() {
            let body = object.to_string().into();
            let request = Request::new(Method::POST, path).body("application/json", body);
            let response = admin.client().send(request).await;
            let response = response.map_err(|e| GatewayError::Unreachable(self.address, e))?;
            if response.status != StatusCode::CONFLICT {
                response.success().map_err(GatewayError::Refused)?;
            }
        }
        // The clients do not need this, so a guard of the user's may deny it.
        let deletion = Request::new(Method::DELETE, CONFIGMAPS.object(NAMESPACE, DELETED));
        drop(admin.client().send(deletion).await);
        Ok(())
    }
}

/// Each object with its collection.
fn objects() -> Vec<(sluice_kube::Path, Value)> {
    let metadata = json!({"name": NAMESPACE});
    let verbs = ["list", "watch", "patch"];
    let role = json!({
        "metadata": metadata,
        "rules": [{"apiGroups": [""], "resources": ["configmaps"], "verbs": verbs}],
    });
    let binding = json!({
        "metadata": metadata,
        "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": NAMESPACE},
        "subjects": [{"apiGroup": RBAC, "kind": "Group", "name": GROUP}],
    });
    let namespaces = || Resource::new("", "v1", "namespaces").collection("");
    let named = |name| json!({"metadata": {"name": name}});
    let protected = json!({"name": "sample-payments", "labels": {"sluice.io/critical": "true"}});
    let rbac = |plural| Resource::new(RBAC, "v1", plural).collection(NAMESPACE);
    let mut objects = vec![
        (namespaces(), named(NAMESPACE)),
        (rbac("roles"), role),
        (rbac("rolebindings"), binding),
        (CONFIGMAPS.collection(NAMESPACE), named(DELETED)),
        // For the user to delete.
        (namespaces(), named("sample-shop")),
        (CONFIGMAPS.collection("sample-shop"), named("prices")),
        (namespaces(), json!({"metadata": protected})),
        (CONFIGMAPS.collection("sample-payments"), named("accounts")),
    ];
    objects.extend((0..CONFIGMAP_COUNT).map(|number| {
        let configmap = json!({"metadata": {"name": format!("settings-{number}")}});
        (CONFIGMAPS.collection(NAMESPACE), configmap)
    }));
    objects
}
