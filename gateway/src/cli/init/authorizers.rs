//! Finds out from `/flagz` whether only Node and RBAC authorize, so that the cache may decide locally.

use serde_json::Value;
use sluice_kube::{Path, Request};
use sluice_proxy::upstream::{Cluster, ClusterSpec};

use crate::direct_api::Api;

/// The text form has no stable format.
const FLAGZ: &str = "application/json;v=v1beta1;g=config.k8s.io;as=Flagz,\
                     application/json;v=v1alpha1;g=config.k8s.io;as=Flagz";

/// True only if every endpoint shows it.
pub(super) async fn are_node_and_rbac(spec: &ClusterSpec) -> bool {
    let Ok(cluster) = Cluster::spawn(spec.clone()) else {
        return false;
    };
    for endpoint in cluster.endpoints() {
        let flags = read(&cluster, &endpoint.id).await;
        if !flags.is_some_and(|it| shows_node_and_rbac(&it)) {
            return false;
        }
    }
    true
}

async fn read(cluster: &Cluster, endpoint: &str) -> Option<Value> {
    let api = Api::connect(cluster, endpoint).await.ok()?;
    let request = Request::get(Path::fixed("/flagz")).accept(FLAGZ);
    api.client().send(request).await.ok()?.json().ok()
}

fn shows_node_and_rbac(flagz: &Value) -> bool {
    let flag = |name: &str| flagz.get("flags")?.get(name)?.as_str();
    let modes = flag("authorization-mode").unwrap_or_default();
    matches!(modes, "[Node,RBAC]" | "[RBAC,Node]") && flag("authorization-config") == Some("")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn any_other_authorizer_keeps_decisions_at_the_apiserver() {
        for (modes, file, expected) in [
            ("[Node,RBAC]", "", true),
            ("[RBAC,Node]", "", true),
            ("[RBAC]", "", false),
            ("[Node,Webhook,RBAC]", "", false),
            ("[Node,RBAC]", "/etc/authorization.yaml", false),
        ] {
            let flags = json!({"authorization-mode": modes, "authorization-config": file});
            let shown = shows_node_and_rbac(&json!({"flags": flags}));
            assert_eq!(shown, expected, "{modes} {file}");
        }
        assert!(!shows_node_and_rbac(&json!({})));
    }
}
