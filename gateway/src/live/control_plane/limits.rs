//! Combines the policy's keys, the control-plane nodes and the gateway's endpoints into limits.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use sluice_policy::overload::{ControlPlaneLimits, MemoryLimit};

use super::host::{Host, UnknownQuota};

const SET_LIMIT: &str = "set apiserverMemory.limit in the OverloadPolicy";
const SET_QUOTA: &str = "set etcd.quota in the OverloadPolicy";

/// Where a number comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    MirrorPods,
    /// A key of the policy, in bytes.
    Key(u64),
    /// Its protection is off.
    Unneeded,
}

/// What a cluster's configuration says about its limits.
#[derive(Clone, Debug)]
pub(crate) struct Sources {
    pub(crate) memory_limit: Source,
    pub(crate) etcd_quota: Source,
    /// The command that prints the RBAC objects.
    pub(crate) print_rbac: String,
}

impl Sources {
    pub(super) fn needs_mirror_pods(&self) -> bool {
        [self.memory_limit, self.etcd_quota].contains(&Source::MirrorPods)
    }
}

/// Why the control plane could not be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error("the gateway may not {0}")]
    Forbidden(&'static str),
    #[error("the control-plane nodes, or their pods, are too many to read")]
    TooMany,
    #[error("the mirror pods cannot be read: {0}")]
    Request(#[from] sluice_kube::Error),
}

/// What the reads so far have shown.
#[derive(Debug, Default)]
pub(super) struct Known {
    /// From the last read that succeeded.
    hosts: Option<Vec<Host>>,
    /// Where each endpoint's URL leads.
    pub(super) addresses: BTreeMap<Arc<str>, Vec<SocketAddr>>,
    error: Option<ReadError>,
    /// The reads in a row that have failed.
    pub(super) failures: usize,
}

impl Known {
    pub(super) fn hosts(&self) -> &[Host] {
        self.hosts.as_deref().unwrap_or_default()
    }

    /// Reads fail when the apiservers struggle, which is when the limits are needed. Only a lost
    /// permission ends them, and only the second time: an apiserver that starts can deny once.
    pub(super) fn record(&mut self, read: Result<Vec<Host>, ReadError>) {
        match read {
            Ok(hosts) => {
                self.hosts = Some(hosts);
                self.error = None;
                self.failures = 0;
            }
            Err(error) => {
                let is_denial = |error: &ReadError| matches!(error, ReadError::Forbidden(_));
                if is_denial(&error) && self.error.as_ref().is_some_and(is_denial) {
                    self.hosts = None;
                }
                self.error = Some(error);
                self.failures += 1;
            }
        }
    }
}

/// Why the mirror pods do not show an endpoint's memory limit.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum UnknownLimit {
    #[error("no control-plane node has a mirror pod of kube-apiserver")]
    NoPod,
    #[error("no mirror pod of kube-apiserver has that address")]
    OtherAddress,
    #[error("that address does not lead to one apiserver alone")]
    SharedAddress,
    #[error("the mirror pod sets none, and the node {0} does not report its memory")]
    NoNodeMemory(String),
}

/// The limits for a gateway whose endpoints are `urls`.
pub(super) fn derive(sources: &Sources, known: &Known, urls: &[Arc<str>]) -> ControlPlaneLimits {
    let mut limits = ControlPlaneLimits::default();
    if let Source::Key(limit) = sources.memory_limit {
        let limit = MemoryLimit::Configured(limit);
        limits.memory = urls.iter().map(|url| (Arc::clone(url), limit)).collect();
    }
    if !sources.needs_mirror_pods() {
        return limits;
    }
    let Some(hosts) = &known.hosts else {
        let note = known.error.as_ref().map(|error| unread(sources, error));
        limits.notes.extend(note);
        return limits;
    };
    let apiservers = hosts.iter().filter_map(|host| host.apiserver.as_ref());
    limits.request_timeout = apiservers
        .filter_map(|apiserver| apiserver.request_timeout)
        .max();
    if sources.memory_limit == Source::MirrorPods {
        add_memory_limits(&mut limits, known, urls);
    }
    if sources.etcd_quota == Source::MirrorPods {
        match etcd_quota(hosts) {
            Ok(quota) => limits.etcd_quota = Some(quota),
            Err(reason) => limits.notes.push(format!(
                "etcd's quota is unknown, because {reason}; to protect its space, {SET_QUOTA}"
            )),
        }
    }
    if let Some(error) = known.error.as_ref().filter(|_| known.failures > 1) {
        let note = format!("the control plane's limits may be out of date, because {error}");
        limits.notes.push(note);
    }
    limits
}

/// The note for a control plane of which nothing is known.
fn unread(sources: &Sources, error: &ReadError) -> String {
    let (unknown, keys) = match (sources.memory_limit, sources.etcd_quota) {
        (Source::MirrorPods, Source::MirrorPods) => (
            "the apiservers' memory and etcd's space are",
            "set apiserverMemory.limit and etcd.quota in the OverloadPolicy",
        ),
        (Source::MirrorPods, _) => ("the apiservers' memory is", SET_LIMIT),
        _ => ("etcd's space is", SET_QUOTA),
    };
    let fix = match error {
        ReadError::Forbidden(_) => format!("run `{} | kubectl apply -f -`", sources.print_rbac),
        ReadError::TooMany | ReadError::Request(_) => keys.to_owned(),
    };
    format!("{unknown} not followed, because {error}; {fix}")
}

fn add_memory_limits(limits: &mut ControlPlaneLimits, known: &Known, urls: &[Arc<str>]) {
    let mut unknown: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for url in urls {
        let addresses = known.addresses.get(url).map(Vec::as_slice);
        let host = host_at(
            addresses.unwrap_or_default(),
            known.hosts(),
            urls.len() == 1,
        );
        let limit = host.and_then(|host| {
            let limit = host.memory_limit();
            limit.ok_or_else(|| UnknownLimit::NoNodeMemory(host.name.clone()))
        });
        match limit {
            Ok(limit) => {
                limits.memory.insert(Arc::clone(url), limit);
            }
            Err(reason) => unknown.entry(reason.to_string()).or_default().push(url),
        }
    }
    for (reason, urls) in unknown {
        let urls = urls.join(", ");
        limits.notes.push(format!(
            "the memory limit of {urls} is unknown, because {reason}; to follow it, {SET_LIMIT}"
        ));
    }
}

/// The node whose apiserver an endpoint reaches. Behind a balancer each reading could be of another
/// process, whose difference from the last would look like growth.
fn host_at<'a>(
    addresses: &[SocketAddr],
    hosts: &'a [Host],
    is_only_endpoint: bool,
) -> Result<&'a Host, UnknownLimit> {
    if hosts.iter().all(|host| host.apiserver.is_none()) {
        return Err(UnknownLimit::NoPod);
    }
    // With one apiserver, even a balancer or a forwarded port leads nowhere else.
    if is_only_endpoint && let [host] = hosts {
        return Ok(host);
    }
    let serves = |host: &&Host| {
        let port = host.apiserver.as_ref().map(|apiserver| apiserver.port);
        let mut on_port = addresses
            .iter()
            .filter(|address| Some(address.port()) == port);
        on_port.any(|address| host.addresses.contains(&address.ip()))
    };
    let mut serving = hosts.iter().filter(serves);
    match (serving.next(), serving.next()) {
        (Some(host), None) => Ok(host),
        (Some(_), Some(_)) => Err(UnknownLimit::SharedAddress),
        (None, _) => Err(UnknownLimit::OtherAddress),
    }
}

/// The smallest quota, because one member that exceeds its own stops the writes of all.
fn etcd_quota(hosts: &[Host]) -> Result<u64, UnknownQuota> {
    let members = || hosts.iter().filter_map(|host| host.etcd.as_ref());
    let quotas: Result<Vec<u64>, _> = members().map(|etcd| etcd.quota).collect();
    let quota = quotas?.into_iter().min().ok_or(UnknownQuota::NoPod)?;
    // After a migration, the old etcd may still run.
    let served: Vec<&String> = members().flat_map(|etcd| &etcd.urls).collect();
    let apiservers = hosts.iter().filter_map(|host| host.apiserver.as_ref());
    let mut used = apiservers.filter_map(|apiserver| apiserver.etcd_url.as_ref());
    if !served.is_empty() && used.any(|url| !served.contains(&url)) {
        return Err(UnknownQuota::OtherStore);
    }
    Ok(quota)
}
