//! A cluster behind the site of `init`, in which each dependency can be slowed down.

use std::fs;
use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::Request;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde_json::{Value, json};
use sluice_e2e::etcd::Etcd;
use sluice_e2e::fake::{Fake, answer};
use sluice_e2e::parts::Parts;
use sluice_e2e::pki::Authority;
use sluice_e2e::tcp_proxy::TcpProxy;
use tokio::sync::watch;

use super::super::plane::{K3sLikeCluster, RunningGateway};

/// The group of everybody whom the token webhook knows. A token is `USER~ANYTHING`.
pub(super) const PEOPLE: &str = "people";

#[derive(Clone, Copy, Debug)]
pub(super) enum Dependency {
    Apiserver,
    Etcd,
    Handshakes,
    TokenWebhook,
    AuthorizationWebhook,
    AdmissionWebhook,
}

pub(super) struct SlowCluster {
    pub(super) site: RunningGateway,
    pub(super) plane: K3sLikeCluster,
    /// The way to the apiserver, for the gateway and for direct clients.
    pub(super) apiserver_link: TcpProxy,
    etcd_link: TcpProxy,
    tokens: Webhook,
    authorization: Webhook,
    admission: Webhook,
    _etcd: Etcd,
    _dir: tempfile::TempDir,
}

impl SlowCluster {
    pub(super) async fn start() -> SlowCluster {
        let dir = tempfile::tempdir().unwrap();
        let etcd = Etcd::start(&Parts::require(&["etcd"]), dir.path()).await;
        let etcd_link = TcpProxy::to_url(&etcd.url);
        let authority = Authority::new(dir.path(), "webhooks");
        let tokens = Webhook::start(&authority, authenticate).await;
        let authorization = Webhook::start(&authority, have_no_opinion).await;
        let admission = Webhook::start(&authority, admit).await;
        let [token_config, authorization_config] =
            [&tokens, &authorization].map(|webhook| webhook.write_kubeconfig(&authority.ca));
        let plane = K3sLikeCluster::start_with(|apiserver, _| {
            for flag in [
                &format!("--etcd-servers={}", etcd_link.url()),
                &format!("--authentication-token-webhook-config-file={token_config}"),
                &format!("--authorization-webhook-config-file={authorization_config}"),
                "--authorization-mode=Node,Webhook,RBAC",
                "--authorization-webhook-cache-unauthorized-ttl=1s",
            ] {
                apiserver.replace_flag(flag);
            }
        })
        .await;
        let registration = admission.registration(&authority.ca).to_string();
        plane.kubectl.ok_with(&["create", "-f", "-"], &registration);
        for file in ["front-proxy-ca.crt", "front-proxy-ca.key"] {
            plane.copy(&format!("proxy/{file}"), file);
        }
        let apiserver_link = TcpProxy::to(plane.apiserver.port);
        let options = format!(
            "--apiserver https://127.0.0.1:{} --ca-cert cluster-ca.crt --ca-key cluster-ca.key \
             --client-ca-cert client-ca.crt --client-ca-key client-ca.key",
            apiserver_link.port()
        );
        let (site, _) = plane.set_up("site", &options).await;
        SlowCluster {
            site,
            plane,
            apiserver_link,
            etcd_link,
            tokens,
            authorization,
            admission,
            _etcd: etcd,
            _dir: dir,
        }
    }

    pub(super) fn delay(&self, dependency: Dependency, delay: Duration) {
        match dependency {
            Dependency::Apiserver => self.apiserver_link.delay_server_data(delay),
            Dependency::Etcd => self.etcd_link.delay_server_data(delay),
            Dependency::Handshakes => self.apiserver_link.delay_new_connections(delay),
            Dependency::TokenWebhook => self.tokens.delay.send(delay).unwrap(),
            Dependency::AuthorizationWebhook => self.authorization.delay.send(delay).unwrap(),
            Dependency::AdmissionWebhook => self.admission.delay.send(delay).unwrap(),
        }
    }
}

struct Webhook {
    server: Fake,
    delay: watch::Sender<Duration>,
}

impl Webhook {
    async fn start(authority: &Authority, decide: fn(&mut Value)) -> Webhook {
        let (delay, current_delay) = watch::channel(Duration::ZERO);
        let respond = move |request: Request<Incoming>| {
            let delay = *current_delay.borrow();
            async move {
                let body = request.collect().await.unwrap_or_default().to_bytes();
                let mut review = serde_json::from_slice(&body).unwrap_or_default();
                decide(&mut review);
                tokio::time::sleep(delay).await;
                answer(200, review.to_string())
            }
        };
        let server = Fake::start(0, &authority.issue("webhook", &[], &[]), respond).await;
        Webhook { server, delay }
    }

    fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.server.port)
    }

    /// Returns the path of the file.
    fn write_kubeconfig(&self, ca: &Path) -> String {
        let kubeconfig = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "webhook",
            "clusters": [{"name": "webhook", "cluster": {"server": self.url(), "certificate-authority": ca}}],
            "contexts": [{"name": "webhook", "context": {"cluster": "webhook"}}],
        });
        let file = ca.with_file_name(format!("{}.kubeconfig", self.server.port));
        fs::write(&file, kubeconfig.to_string()).unwrap();
        file.display().to_string()
    }

    /// As a policy engine registers itself. Its rule also matches the gateway's reviews.
    fn registration(&self, ca: &Path) -> Value {
        let ca = BASE64_STANDARD.encode(fs::read(ca).unwrap());
        json!({"apiVersion": "admissionregistration.k8s.io/v1",
            "kind": "ValidatingWebhookConfiguration", "metadata": {"name": "policy"},
            "webhooks": [{"name": "policy.example.com", "admissionReviewVersions": ["v1"],
                "sideEffects": "None", "clientConfig": {"url": self.url(), "caBundle": ca},
                "rules": [{"apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"],
                    "operations": ["CREATE", "UPDATE"]}]}]})
    }
}

fn authenticate(review: &mut Value) {
    let token = review["spec"]["token"].as_str().unwrap_or_default();
    review["status"] = match token.split_once('~') {
        Some((user, _)) => {
            json!({"authenticated": true, "user": {"username": user, "groups": [PEOPLE]}})
        }
        None => json!({"authenticated": false}),
    };
}

fn have_no_opinion(review: &mut Value) {
    review["status"] = json!({"allowed": false});
}

fn admit(review: &mut Value) {
    review["response"] = json!({"uid": review["request"]["uid"], "allowed": true});
}
