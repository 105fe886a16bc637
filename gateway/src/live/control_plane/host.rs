//! What one control-plane node and its pods say about its apiserver and its etcd.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use sluice_policy::overload::MemoryLimit;

use super::objects::{Container, Node, Pod};

/// NodeRestriction keeps a kubelet from giving its node this label.
pub(super) const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
const ENDPOINT_ANNOTATION: &str = "kubeadm.kubernetes.io/kube-apiserver.advertise-address.endpoint";

const DEFAULT_SECURE_PORT: u16 = 6443;
const DEFAULT_ETCD_QUOTA: u64 = 2 << 30;

/// A control-plane node.
#[derive(Debug)]
pub(super) struct Host {
    pub(super) name: String,
    /// The node's IP addresses, and the one that its apiserver advertises.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) apiserver: Option<Apiserver>,
    pub(super) etcd: Option<Etcd>,
    /// What all of its pods together may use.
    memory: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Apiserver {
    pub(super) port: u16,
    /// The first of its `--etcd-servers`.
    pub(super) etcd_url: Option<String>,
    pub(super) request_timeout: Option<Duration>,
    limit: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Etcd {
    pub(super) quota: Result<u64, UnknownQuota>,
    /// Those on which it listens, and those that it advertises.
    pub(super) urls: Vec<String>,
}

/// Why the mirror pods do not show etcd's quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum UnknownQuota {
    #[error("no control-plane node has a mirror pod of etcd")]
    NoPod,
    #[error("etcd reads its settings from a file")]
    ConfigFile,
    #[error("the command of etcd's mirror pod is not etcd")]
    OtherProgram,
    #[error("etcd's --quota-backend-bytes is not a positive decimal number")]
    NotANumber,
    #[error("the --etcd-servers of an apiserver are not those of etcd's mirror pods")]
    OtherStore,
}

impl Host {
    /// `None` unless `node` belongs to the control plane. Pods of other nodes are ignored.
    pub(super) fn new(node: &Node, pods: &[Pod]) -> Option<Host> {
        node.metadata.labels.get(CONTROL_PLANE_LABEL)?;
        let status = &node.status;
        let addresses = status.addresses.iter();
        let addresses = addresses.filter_map(|entry| entry.address.parse().ok());
        let name = &node.metadata.name;
        let mut host = Host {
            name: name.clone(),
            addresses: addresses.collect(),
            apiserver: None,
            etcd: None,
            memory: status.allocatable.memory().or(status.capacity.memory()),
        };
        for pod in pods.iter().filter(|pod| pod.spec.node_name == *name) {
            if let Some(container) = static_container(pod, "kube-apiserver") {
                let (address, port) = advertised(pod, container);
                host.addresses.extend(address);
                host.apiserver = Some(Apiserver::new(pod, container, port));
            } else if let Some(container) = static_container(pod, "etcd") {
                host.etcd = Some(Etcd::new(container));
            }
        }
        Some(host)
    }

    /// The apiserver's limit, or else the node's memory, which is an upper bound. The requests of
    /// other pods and etcd's quota are not memory in use, so they take nothing from it.
    pub(super) fn memory_limit(&self) -> Option<MemoryLimit> {
        match self.apiserver.as_ref()?.limit {
            Some(limit) => Some(MemoryLimit::Derived(
                limit.min(self.memory.unwrap_or(limit)),
            )),
            None if self.etcd.is_some() => self.memory.map(MemoryLimit::SharedWithEtcd),
            None => self.memory.map(MemoryLimit::Derived),
        }
    }
}

/// The main container of `pod`, if that is the mirror of the static pod `component`.
///
/// Whoever may create pods can set the annotation and the node. But a kubelet appends the node's name
/// to the pod's, gives it no owner except that node, and cannot give it a service account.
fn static_container<'a>(pod: &'a Pod, component: &str) -> Option<&'a Container> {
    let metadata = &pod.metadata;
    let node = &pod.spec.node_name;
    let mut owners = metadata.owner_references.iter();
    let is_mirror = metadata.namespace == "kube-system"
        && metadata.name == format!("{component}-{node}")
        && metadata.annotations.contains_key(MIRROR_ANNOTATION)
        && owners.all(|owner| owner.kind == "Node" && owner.name == *node)
        && pod.spec.service_account_name.is_empty();
    let mut containers = pod.spec.containers.iter();
    containers.find(|container| is_mirror && container.name == component)
}

/// An apiserver's address, if it names one, and its port.
fn advertised(pod: &Pod, container: &Container) -> (Option<IpAddr>, u16) {
    let annotation = pod.metadata.annotations.get(ENDPOINT_ANNOTATION);
    if let Some(Ok(endpoint)) = annotation.map(|text| text.parse::<SocketAddr>()) {
        return (Some(endpoint.ip()), endpoint.port());
    }
    let address = container.flag("advertise-address");
    let address = address.and_then(|text| text.parse().ok());
    let port = container.flag("secure-port");
    let port = port.and_then(|text| text.parse().ok());
    (address, port.unwrap_or(DEFAULT_SECURE_PORT))
}

impl Apiserver {
    fn new(pod: &Pod, container: &Container, port: u16) -> Self {
        let servers = container.flag("etcd-servers");
        let etcd_url = servers.and_then(|urls| urls.split(',').next());
        let of_pod = pod.spec.resources.limits.memory();
        let timeout = container.flag("request-timeout");
        let timeout = timeout.and_then(|text| text.parse::<jiff::SignedDuration>().ok());
        Apiserver {
            port,
            request_timeout: timeout.and_then(|timeout| timeout.try_into().ok()),
            etcd_url: etcd_url.map(str::to_owned),
            limit: container.resources.limits.memory().or(of_pod),
        }
    }
}

impl Etcd {
    fn new(container: &Container) -> Self {
        let flags = ["listen-client-urls", "advertise-client-urls"];
        let lists = flags.iter().filter_map(|flag| setting(container, flag));
        let urls = lists.flat_map(|list| list.split(','));
        Etcd {
            quota: quota(container),
            urls: urls.map(str::to_owned).collect(),
        }
    }
}

/// Each flag of etcd is also a variable.
fn setting<'a>(etcd: &'a Container, flag: &str) -> Option<&'a str> {
    let variable = format!("ETCD_{}", flag.to_ascii_uppercase().replace('-', "_"));
    etcd.flag(flag).or_else(|| etcd.variable(&variable))
}

fn quota(etcd: &Container) -> Result<u64, UnknownQuota> {
    if setting(etcd, "config-file").is_some() {
        return Err(UnknownQuota::ConfigFile);
    }
    // A shell script can hide flags, and the metastore has another default.
    let program = etcd.command_line().next().unwrap_or_default();
    if program.rsplit('/').next() != Some("etcd") {
        return Err(UnknownQuota::OtherProgram);
    }
    match setting(etcd, "quota-backend-bytes") {
        None | Some("0") => Ok(DEFAULT_ETCD_QUOTA),
        // Go reads these in another base.
        Some(text) if text.starts_with('0') => Err(UnknownQuota::NotANumber),
        // A negative number turns the quota off.
        Some(text) => text.parse().map_err(|_| UnknownQuota::NotANumber),
    }
}
