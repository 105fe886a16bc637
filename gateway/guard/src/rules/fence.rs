//! `fenceBeforeDelete`: a StatefulSet's pod keeps its name while it may still run on a silent node.
//!
//! The controller starts a successor as soon as the pod's object is gone. A deletion without a grace
//! period removes it at once, and the pod collector removes it after its Node. Both are decided from
//! live reads, because a cached Node may not show yet that it is silent.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::contents::is_finished;
use super::object::{Labelled as _, controller, is_terminating, items, number, text};
use super::operation::{Operation, Resource, quote};
use super::reader::{List, ReadError, Reader};
use super::scope::Scope;
use super::table::{Finding, Guard, Guards};

pub(super) const NODES: Resource<'static> = Resource::core("nodes");
pub(super) const PODS: Resource<'static> = Resource::core("pods");

const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// Keeps a denial short enough for a warning header.
const NAMES_MAX: usize = 10;

impl Scope {
    /// A fence's resources say whose deletions it checks: those of pods, of nodes, or by default
    /// both. Its labels, names and namespaces select only pods. Returns whether it checks nodes.
    pub(super) fn narrow_to_pods(&mut self) -> bool {
        let checks_nodes = !self.lists_resources || self.has_resource(NODES);
        self.resources.retain(|term| PODS.matches(term));
        checks_nodes
    }
}

impl Guards {
    /// Why the deletion of these pods or nodes could start a second instance of a protected pod.
    pub(super) async fn unfenced<'g>(
        &self,
        guard: &'g Guard,
        op: &Operation<'_>,
        objects: &[Value],
        options: Option<&Value>,
        reader: &impl Reader,
    ) -> Result<Option<Finding<'g>>, ReadError> {
        let found = if op.resource == NODES {
            on_deleted_node(guard, op, objects, reader).await?
        } else {
            among_deleted_pods(guard, op, objects, options, reader).await?
        };
        Ok(found.map(|SilentNode { node, pods }| {
            let mut names: Vec<String> = pods.iter().take(NAMES_MAX).cloned().collect();
            if pods.len() > NAMES_MAX {
                names.push(format!("and {} more", pods.len() - NAMES_MAX));
            }
            let mut problem = format!(
                "node {node:?} is silent, so these protected pods may still be running, and would be started a second time: {}",
                names.join(", ")
            );
            if options.is_none() && op.resource == PODS {
                problem += " (the request's grace period is unreadable; send its options as JSON)";
            }
            Finding::new(guard, problem).remedy(format!(
                "Once the machine is powered off, run: kubectl taint nodes {} {OUT_OF_SERVICE}=nodeshutdown:NoExecute. To allow it once, run: {}",
                quote(node),
                self.override_command(op)
            ))
        }))
    }
}

/// A silent node, with the names of the protected pods that may still run on it.
struct SilentNode<'a> {
    node: &'a str,
    pods: BTreeSet<String>,
}

async fn among_deleted_pods<'a>(
    guard: &Guard,
    op: &Operation<'_>,
    pods: &'a [Value],
    options: Option<&Value>,
    reader: &impl Reader,
) -> Result<Option<SilentNode<'a>>, ReadError> {
    let mut by_node = BTreeMap::<&str, BTreeSet<String>>::new();
    for pod in pods {
        let node = text(pod, "/spec/nodeName");
        // Options that cannot be read may force the deletion.
        let is_immediate = options.is_none_or(|options| grace_period(options, pod) == 0);
        if is_immediate && may_run(guard, pod) && !op.is_by_kubelet(node) {
            by_node.entry(node).or_default().insert(full_name(pod));
        }
    }
    for (name, pods) in by_node {
        let node = reader.get(NODES.api().object("", name)).await?;
        if node.as_ref().is_some_and(is_silent) {
            return Ok(Some(SilentNode { node: name, pods }));
        }
    }
    Ok(None)
}

async fn on_deleted_node<'a>(
    guard: &Guard,
    op: &Operation<'_>,
    nodes: &'a [Value],
    reader: &impl Reader,
) -> Result<Option<SilentNode<'a>>, ReadError> {
    for node in nodes {
        if !is_silent(node) || is_terminating(node) || op.is_by_kubelet(node.name()) {
            continue;
        }
        let mut pages = List::new(PODS, "", "", &format!("spec.nodeName={}", node.name()));
        let mut pods = BTreeSet::new();
        while let Some(page) = pages.next(reader).await? {
            pods.extend(page.iter().filter(|pod| may_run(guard, pod)).map(full_name));
        }
        if !pods.is_empty() {
            return Ok(Some(SilentNode {
                node: node.name(),
                pods,
            }));
        }
    }
    Ok(None)
}

/// The seconds for which an apiserver keeps a pod that is deleted with these options.
pub(super) fn grace_period(options: &Value, pod: &Value) -> i64 {
    let requested = options.get("gracePeriodSeconds").and_then(Value::as_number);
    // Go reads `-0` as an integer, and serde as a float.
    let seconds = requested
        .map(|seconds| seconds.as_i64().unwrap_or(0))
        .or_else(|| number(pod, "/metadata/deletionGracePeriodSeconds"))
        .or_else(|| number(pod, "/spec/terminationGracePeriodSeconds"));
    match seconds.filter(|_| is_placed(pod)) {
        Some(..0) => 1,
        seconds => seconds.unwrap_or(0),
    }
}

fn is_placed(pod: &Value) -> bool {
    !text(pod, "/spec/nodeName").is_empty() && !is_finished(PODS, pod)
}

fn may_run(guard: &Guard, pod: &Value) -> bool {
    let is_of_stateful_set = match controller(pod) {
        Some(owner) => text(owner, "/kind") == "StatefulSet",
        // A StatefulSet that is made anew does not adopt a terminating pod, but waits for its name.
        None => pod.label("statefulset.kubernetes.io/pod-name").is_some(),
    };
    is_of_stateful_set && is_placed(pod) && guard.scope.protects(PODS, pod)
}

/// As in the pod collector, the taint counts with any value and effect.
fn is_silent(node: &Value) -> bool {
    let mut conditions = items(node, "/status/conditions").iter();
    let mut taints = items(node, "/spec/taints").iter();
    conditions.any(|entry| text(entry, "/type") == "Ready" && text(entry, "/status") == "Unknown")
        && !taints.any(|taint| text(taint, "/key") == OUT_OF_SERVICE)
}

fn full_name(pod: &Value) -> String {
    format!("{}/{}", pod.namespace(), pod.name())
}
