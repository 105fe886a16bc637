//! Serves the mutating webhook on the client port, so that a replica is listed only where it accepts
//! connections.
//!
//! An apiserver has no credential for it. Anybody may therefore call it, and learns only the replica's
//! address. No limit applies, because a call that fails sends pods to the apiservers.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::header::{CONTENT_TYPE, HOST};
use http::uri::Authority;
use http::{HeaderValue, Method, Request, Response};
use parking_lot::Mutex;
use serde_json::{Value, json};
use sluice_core::body::Body;
use sluice_core::runtime::clock;
use sluice_core::status::{Refusal, Stage};
use sluice_proxy::upstream::Cluster;
use tokio::sync::watch;

use super::calls::Calls;
use super::{Setup, patch};
use crate::direct_api::text;
use crate::serving::Serving;

pub(super) const PATH: &str = "/sluice/v1/kubernetes-service";

/// The old and the new slice, with 64 addresses each, take about 12 KiB.
const BODY_BYTES_MAX: usize = 64 << 10;

/// An apiserver has given up long before.
const BODY_TIMEOUT: Duration = Duration::from_secs(3);

/// This process, as the webhook and the publisher see it.
pub(crate) struct Replica {
    /// The default cluster, which gets the requests of pods.
    pub(crate) cluster: Box<dyn Fn() -> Option<Arc<Cluster>> + Send + Sync>,
    pub(crate) serving: Serving,
    pub(crate) setup: watch::Receiver<Setup>,
    /// The listener's address, which may be a wildcard.
    pub(crate) listens_on: IpAddr,
}

pub(crate) struct Webhook {
    pub(super) replica: Replica,
    pub(super) state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) calls: Calls,
    /// The address in the latest patch.
    pub(super) offered: Option<SocketAddr>,
    /// What stands for the replica in a call by DNS name.
    pub(super) local_addresses: Vec<IpAddr>,
    pub(super) is_leaving: bool,
}

impl Webhook {
    pub(crate) fn new(replica: Replica) -> Arc<Self> {
        let state = Mutex::default();
        Arc::new(Webhook { replica, state })
    }

    pub(crate) fn is_call(request: &Request<Body>) -> bool {
        request.method() == Method::POST && request.uri().path() == PATH
    }

    pub(crate) async fn serve(&self, request: Request<Body>) -> Response<Body> {
        let (head, body) = request.into_parts();
        let host = || head.headers.get(HOST)?.to_str().ok()?.parse().ok();
        let called = head.uri.authority().cloned().or_else(host);
        let body = tokio::time::timeout(BODY_TIMEOUT, body.collect_up_to(BODY_BYTES_MAX)).await;
        let body = body.ok().and_then(Result::ok).unwrap_or_default();
        let review = sluice_core::json::read(&body).unwrap_or_default();
        let Some((request, called)) = review.get("request").zip(called) else {
            let message = "the body is not an AdmissionReview of at most 64 KiB";
            return Refusal::bad_request(Stage::Request, message).into_response(&head.headers);
        };
        let uid = text(request, "/uid");
        let response = match self.admit(request, &called) {
            Some(patch) => {
                let patch = BASE64_STANDARD.encode(patch.to_string());
                json!({"uid": uid, "allowed": true, "patchType": "JSONPatch", "patch": patch})
            }
            None => json!({"uid": uid, "allowed": true}),
        };
        let review = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
        let mut response = Response::new(Body::from(review.to_string().into_bytes()));
        let json = HeaderValue::from_static("application/json");
        response.headers_mut().insert(CONTENT_TYPE, json);
        response
    }

    /// The patch, if this replica lists itself.
    fn admit(&self, request: &Value, called: &Authority) -> Option<Value> {
        let now = clock::now();
        let is_willing = self.is_willing();
        let reaches_apiserver = !self.replica.serving.is_cut_off();
        let mut state = self.state.lock();
        if request.get("dryRun").and_then(Value::as_bool) != Some(true) {
            state.calls.record(now, reaches_apiserver);
        }
        if !is_willing || (!reaches_apiserver && state.calls.show_cut_off(now)) {
            return None;
        }
        // The apiserver has just reached and verified the replica at this address, even through NAT.
        let hosts = match called.host().trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(ip) => vec![ip.to_canonical()],
            Err(_) => state.local_addresses.clone(),
        };
        let port = called.port_u16().unwrap_or(443);
        let own = Vec::from_iter(hosts.into_iter().map(|ip| SocketAddr::new(ip, port)));
        let own = patch::fitting(request, &own)?;
        state.offered = Some(own);
        Some(patch::listing(request.get("object")?, own))
    }

    /// A replica that has had no apiserver to check anything with is willing, so that it is listed
    /// from the first write after a power cut.
    pub(super) fn is_willing(&self) -> bool {
        let replica = &self.replica;
        let is_leaving = self.state.lock().is_leaving;
        let setup = *replica.setup.borrow();
        !is_leaving
            && setup != Setup::Unusable
            && (replica.cluster)().is_some()
            && replica.serving.obstacle().is_none()
    }
}

#[cfg(test)]
mod tests {
    use sluice_proxy::upstream::ClusterSpec;

    use super::*;

    /// The patch for a call at `host`, which must be allowed.
    async fn call(webhook: &Webhook, host: &str) -> Option<String> {
        let slice = json!({"kind": "EndpointSlice", "metadata": {"name": "kubernetes"}, "addressType": "IPv4"});
        let review = json!({"request": {"uid": "u", "namespace": "default", "object": slice}});
        let request = Request::post(PATH).header(HOST, host);
        let request = request.body(Body::from(review.to_string().into_bytes()));
        let body = webhook.serve(request.unwrap()).await.into_body();
        let body = body.collect_up_to(BODY_BYTES_MAX).await.unwrap();
        let review = sluice_core::json::read(&body).unwrap();
        assert_eq!(review["response"]["uid"], "u");
        assert_eq!(review["response"]["allowed"], true);
        let patch = BASE64_STANDARD.decode(review["response"]["patch"].as_str()?);
        String::from_utf8(patch.unwrap()).ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_lists_itself_until_it_knows_that_pods_could_not_use_it() {
        let cluster = Cluster::spawn(ClusterSpec::new("a", ["http://127.0.0.1:1".to_owned()]));
        let cluster = cluster.unwrap();
        let serving = Serving::default();
        serving.set_cut_off(true);
        let setup = watch::Sender::default();
        let webhook = Webhook::new(Replica {
            cluster: Box::new(move || Some(Arc::clone(&cluster))),
            serving: serving.clone(),
            setup: setup.subscribe(),
            listens_on: [0, 0, 0, 0].into(),
        });
        let patch = call(&webhook, "10.0.0.1:8443").await.unwrap();
        assert!(patch.contains("10.0.0.1") && patch.contains("8443"));
        assert_eq!(call(&webhook, "gateway:8443").await, None);
        webhook.state.lock().local_addresses = vec![[10, 0, 0, 7].into()];
        let patch = call(&webhook, "gateway:8443").await.unwrap();
        assert!(patch.contains("10.0.0.7"), "{patch}");

        serving.set_expired(true);
        assert_eq!(call(&webhook, "10.0.0.1:8443").await, None);
        serving.set_expired(false);
        setup.send_replace(Setup::Unusable);
        assert_eq!(call(&webhook, "10.0.0.1:8443").await, None);
        setup.send_replace(Setup::Usable);
        for is_listed in [true, false] {
            tokio::time::advance(Duration::from_secs(10)).await;
            assert_eq!(call(&webhook, "10.0.0.1:8443").await.is_some(), is_listed);
        }

        let large = Request::post(PATH).body(Body::from(vec![b' '; BODY_BYTES_MAX + 1]));
        assert_eq!(webhook.serve(large.unwrap()).await.status(), 400);
    }
}
