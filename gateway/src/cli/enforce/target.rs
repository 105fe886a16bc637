//! The operator's own kubeconfig, and the proof that it leads to the site's cluster.
//!
//! Clusters can share a CA or a name, and one cluster has many addresses. So the operator and the
//! gateway each read the same object, and neither credential goes to the other's server.

use sluice_core::text::printable;
use sluice_ctl::kubeconfig::KubeconfigTarget;
use sluice_kube::Path;

use super::SwitchArgs;
use super::error::SwitchError;
use crate::direct_api::{Api, text};
use crate::live::COMMAND_TIMEOUT;
use crate::live::identity::AUTHENTICATION_CONFIG;

/// Every cluster has these objects. Which of them the gateway may read depends on its features.
const WITNESSES: [&str; 2] = [AUTHENTICATION_CONFIG, "/api/v1/namespaces/kube-system"];

pub(super) struct Target(KubeconfigTarget);

impl Target {
    pub(super) fn load(args: &SwitchArgs) -> Result<Self, SwitchError> {
        let file = args.target.as_deref();
        let context = args.target_context.as_deref();
        Ok(Target(KubeconfigTarget::load(file, context, None)?))
    }

    pub(super) fn connect(&self) -> Result<Api, SwitchError> {
        let mut api = Api::over(self.0.connect()?);
        api.limits.timeout = COMMAND_TIMEOUT;
        Ok(api)
    }

    /// `operator` is a connection of this kubeconfig.
    pub(super) async fn require_cluster_of(
        &self,
        gateway: &Api,
        operator: &Api,
    ) -> Result<(), SwitchError> {
        let server = printable(&format!("{} in {}", self.0.server(), self.0.origin));
        let mut reason = String::new();
        for path in WITNESSES {
            let expected = match gateway.client().get(Path::fixed(path)).await {
                Ok(object) => object,
                Err(error) => {
                    reason = format!("the gateway cannot read {path}: {error}; apply rbac.yaml");
                    continue;
                }
            };
            let found = operator.client().get_optional(Path::fixed(path)).await;
            let found = match found {
                Ok(object) => object.unwrap_or_default(),
                Err(error) => {
                    reason = format!("its user cannot read {path}: {error}");
                    break;
                }
            };
            let uid = text(&expected, "/metadata/uid");
            let is_same = !uid.is_empty() && uid == text(&found, "/metadata/uid");
            return is_same
                .then_some(())
                .ok_or(SwitchError::OtherCluster(server));
        }
        Err(SwitchError::UnverifiedCluster { server, reason })
    }
}
