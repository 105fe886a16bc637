//! The ways in which a cluster takes access away.

use http::Request;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde_json::{Value, json};
use sluice_e2e::fake::{Fake, answer};

use super::super::plane::K3sLikeCluster;

#[derive(Clone, Copy, Debug)]
pub(super) enum Change {
    RetireCa,
    DeleteAccount,
    DeletePod,
    RemoveBindings,
    DisableAnonymous,
    AddAuthorizer,
}

impl Change {
    pub(super) const ALL: [Change; 6] = [
        Change::RetireCa,
        Change::DeleteAccount,
        Change::DeletePod,
        Change::RemoveBindings,
        Change::DisableAnonymous,
        Change::AddAuthorizer,
    ];

    /// A caller that loses access by it.
    pub(super) fn victim(self) -> &'static str {
        match self {
            Change::RetireCa => "old CA",
            Change::DeleteAccount => "deleted account",
            Change::DeletePod => "deleted pod",
            Change::RemoveBindings => "loses its binding",
            Change::DisableAnonymous => "anonymous",
            Change::AddAuthorizer => "denied by the webhook",
        }
    }

    /// Returns whether it applies only after a restart of the apiserver.
    pub(super) fn make(self, plane: &mut K3sLikeCluster, webhook: &Fake) -> bool {
        let delete = |what: &str| {
            plane.kubectl(&format!("delete {what}"));
            Vec::new()
        };
        let flags = match self {
            Change::DeleteAccount => delete("serviceaccount goes"),
            Change::DeletePod => delete("pod goes"),
            Change::RemoveBindings => delete("clusterrolebinding temporary-work temporary-act"),
            Change::RetireCa => vec![format!("--client-ca-file={}", plane.client_ca.ca.display())],
            Change::DisableAnonymous => vec!["--anonymous-auth=false".to_owned()],
            Change::AddAuthorizer => webhook_flags(plane, webhook),
        };
        for flag in &flags {
            plane.apiserver.replace_flag(flag);
        }
        !flags.is_empty()
    }
}

/// An authorizer that denies one user, and has no opinion on all others.
pub(super) async fn start_webhook(plane: &K3sLikeCluster) -> Fake {
    let serving = plane.client_ca.issue("webhook", &[], &[]);
    Fake::start(0, &serving, |request: Request<Incoming>| async {
        let body = request.collect().await.map(|it| it.to_bytes());
        let mut review: Value =
            serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default();
        review["status"] = json!({"allowed": false, "denied": review["spec"]["user"] == "carol"});
        answer(200, review.to_string())
    })
    .await
}

fn webhook_flags(plane: &K3sLikeCluster, webhook: &Fake) -> Vec<String> {
    let server = format!("https://127.0.0.1:{}", webhook.port);
    let kubeconfig = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "it",
        "clusters": [{"name": "it", "cluster": {"server": server, "certificate-authority": plane.client_ca.ca}}],
        "users": [{"name": "it", "user": {}}],
        "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
    });
    let file = plane.path("webhook.json");
    std::fs::write(&file, kubeconfig.to_string()).unwrap();
    vec![
        "--authorization-mode=Webhook,Node,RBAC".to_owned(),
        "--authorization-webhook-version=v1".to_owned(),
        format!("--authorization-webhook-config-file={}", file.display()),
    ]
}
