//! Finds the cached pod that lets a node read a Secret or a ConfigMap, and proves the pods current.
//!
//! One proof serves all nodes. It is renewed only while decisions depend on it.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use sluice_core::runtime::clock;
use sluice_kube::{Attributes, Client, Limits, Verdict};
use tokio::sync::Notify;
use tokio::time::{sleep_until, timeout};

use super::follow::renew_after;
use super::rbac::PROOF_VALID_FOR;
use super::{AccessRequest, node_name, references};
use crate::cache::Cache;
use crate::codec::Encoding;
use crate::feed::{Feed, FeedData, Phase};
use crate::object::Object;

/// From the start of a proof that has failed to the next one.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A node's 110 pods at 19 kB each. The search runs on the client's thread, and pods can be padded.
const SEARCHED_BYTES_MAX: usize = 2 << 20;

/// No pod can have this name.
const ABSENT_POD: &str = "sluice_probe";

/// The pod that allows a read.
pub(super) struct PodGrant {
    feed: Arc<Feed>,
    pod: Arc<Object>,
    /// The cache had the pod at this revision.
    revision: u64,
    /// It had not been deleted by this time.
    pub(super) proven_at: Option<Instant>,
}

pub(super) struct NodeVolumes {
    cache: Weak<Cache>,
    proof_wanted: Notify,
}

impl NodeVolumes {
    pub(super) fn new(cache: Weak<Cache>) -> Self {
        NodeVolumes {
            cache,
            proof_wanted: Notify::new(),
        }
    }

    /// The feed that the kubelets' watches have started, if the policy lets it decide.
    pub(super) fn pods(&self) -> Option<Arc<Feed>> {
        let cache = self.cache.upgrade()?;
        let feed = cache.feed("", "v1", "pods", Encoding::Protobuf);
        feed.filter(|feed| feed.decides_node_volumes())
    }

    pub(super) fn grant(&self, request: &AccessRequest) -> Option<PodGrant> {
        let action = request.action();
        if !request.is_of_volume() || action.namespace.is_empty() {
            return None;
        }
        let node = node_name(&request.user)?;
        let feed = self.pods()?;
        let FeedData { contents, barrier } = feed.data()?;
        // Read first: a proof that ends after the lookup could include the pod's deletion.
        let proven_at = barrier.proven_at();
        let (candidates, revision) = contents.candidates_on_node(action.namespace, node)?;
        let mut bytes = 0;
        let mut searched = candidates.into_iter().take_while(|pod| {
            bytes += pod.stored.len();
            bytes <= SEARCHED_BYTES_MAX
        });
        let pod = searched.find(|pod| {
            pod.namespace() == action.namespace
                && references::grants(&pod.stored.read(), node, action.resource, action.name)
        })?;
        Some(PodGrant {
            feed,
            pod,
            revision,
            proven_at,
        })
    }

    /// Whether a pod allows the read, or may turn out to once the pods have loaded.
    pub(super) fn may_grant(&self, request: &AccessRequest) -> bool {
        let is_loading = |feed: Arc<Feed>| {
            let link = feed.link.borrow();
            link.data.is_none() && matches!(link.phase, Phase::Loading | Phase::Reconnecting)
        };
        self.pods().is_some_and(is_loading) || self.grant(request).is_some()
    }

    pub(super) fn request_proof(&self) {
        self.proof_wanted.notify_one();
    }

    /// Runs until it is dropped.
    pub(super) async fn prove_when_needed(&self, is_kept_current: impl Fn() -> bool) {
        loop {
            if !is_kept_current() {
                self.proof_wanted.notified().await;
            }
            let began = clock::now();
            let Some(FeedData { contents, barrier }) = self.pods().and_then(|feed| feed.data())
            else {
                sleep_until(clock::next_second().into()).await;
                continue;
            };
            let proving = async {
                let pause = match timeout(PROOF_VALID_FOR, barrier.prove(&contents)).await {
                    Ok(true) => renew_after(clock::since(began)),
                    Ok(false) | Err(_) => RETRY_AFTER,
                };
                sleep_until((began + pause).into()).await;
            };
            contents.retired.run_until_cancelled(proving).await;
        }
    }
}

impl PodGrant {
    /// Whether a ready apiserver refuses the read, and not because it has yet to load the pod.
    pub(super) async fn is_contradicted(&self, request: &AccessRequest) -> bool {
        for endpoint in self.feed.shared.cluster.usable_endpoints() {
            let asking = Box::pin(self.is_contradicted_at(&endpoint, request));
            if timeout(PROOF_VALID_FOR, asking).await == Ok(Some(true)) {
                return true;
            }
        }
        false
    }

    /// `/readyz` does not wait for the Node authorizer's graph, but a node may get its pod only once
    /// the graph has it. `None` if the apiserver does not answer.
    async fn is_contradicted_at(&self, endpoint: &str, request: &AccessRequest) -> Option<bool> {
        let transport = self.feed.shared.cluster.at(endpoint);
        let client = Client::new(&*transport, Limits::SMALL);
        let get = |resource, namespace, name| Attributes {
            verb: "get",
            version: "v1",
            resource,
            namespace,
            name,
            ..Attributes::default()
        };
        let own_node = get("nodes", "", node_name(&request.user)?);
        let own_pod = get("pods", self.pod.namespace(), self.pod.name());
        let any_pod = get("pods", self.pod.namespace(), ABSENT_POD);
        // The read comes last, because the graph may get the pod meanwhile.
        let actions = [own_node, own_pod, any_pod, request.action()];
        let mut allowed = [false; 4];
        for (action, is_allowed) in actions.iter().zip(&mut allowed) {
            *is_allowed = client.review(&request.user, action).await.ok()? == Verdict::Allowed;
        }
        let [has_node_authorizer, gets_own_pod, gets_any_pod, may_read] = allowed;
        // RBAC can let a node get any pod, as Kubernetes does before 1.32.
        let has_loaded_pod = gets_own_pod && !gets_any_pod;
        if may_read || has_loaded_pod || !has_node_authorizer {
            return Some(!may_read);
        }
        // The graph may lack the pod, so the store shows which side is right.
        let contents = self.feed.contents()?;
        let source = self.feed.source(endpoint);
        let stored = source.stored(&contents.codec, &self.pod, self.revision);
        let version = stored.await.ok()?.map(|pod| pod.resource_version());
        Some(version != Some(self.pod.resource_version()))
    }
}
