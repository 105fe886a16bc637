//! Keeps a renewed site in step with the apiservers: the names in their certificates, and those
//! that came or went with a replica's host.
//!
//! It uses the gateway's own credential. A renewal also works away from the cluster, so whatever
//! cannot be read stays as it is, with a note.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use sluice_config::{EndpointUrl, RuleSet, Sourced, UpstreamCluster};
use sluice_core::text_file;
use sluice_proxy::upstream::{Cluster, ClusterSpec};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use super::bundles::Bundle;
use super::replicas::{Host, ReplicaError};
use super::site::File;
use super::site_rules::is_site_file;
use super::{InitArgs, direct, endpoints, front_proxy};
use crate::direct_api::Api;
use crate::live::served_names;
use crate::publish::listed_apiservers;

/// For a name lookup or a TCP connection, which a busy apiserver does not delay.
const TIMEOUT: Duration = Duration::from_secs(3);

/// What a renewal changes because of the apiservers.
#[derive(Default)]
pub(super) struct Apiservers {
    /// The names in their certificates.
    pub(super) names: Vec<String>,
    pub(super) added: Vec<EndpointUrl>,
    pub(super) dropped: Vec<EndpointUrl>,
    pub(super) files: Vec<File>,
    pub(super) report: String,
}

/// Why the apiserver of a removed host stays in the site.
#[derive(Debug, thiserror::Error)]
enum Retained {
    #[error("it still responds")]
    Responds,
    #[error("the cluster still lists it")]
    Listed,
    #[error("the cluster's list of apiservers cannot be read from here")]
    Unknown,
    #[error("it is the last one")]
    Last,
}

/// What the cluster shows.
struct Observed {
    responding: Vec<EndpointUrl>,
    /// `None` if the list cannot be read.
    listed: Option<Vec<SocketAddr>>,
}

impl Apiservers {
    /// `replicas` are those that the site will have. Invalid rules are `None`.
    pub(super) async fn follow(
        args: &InitArgs,
        rules: Option<&RuleSet>,
        servers: &Bundle,
        replicas: &[Host],
    ) -> Result<Self, ReplicaError> {
        let mut found = Apiservers::default();
        let Some(cluster) = rules.and_then(|rules| own_cluster(&args.out, rules)) else {
            return Ok(found);
        };
        let spec = front_proxy::upstream_during_rotation(cluster, servers);
        let entries = cluster.spec.endpoints.iter();
        let configured = Vec::from_iter(entries.map(|entry| EndpointUrl::clone(&entry.url)));
        let discovery = cluster.spec.discovery.as_ref();
        let follows_list = discovery.is_some_and(|source| source.kubernetes.is_some());
        let mut observed = Observed {
            responding: responding(&configured).await,
            listed: None,
        };
        if follows_list || !args.remove_replica.is_empty() {
            observed.listed = Box::pin(read_list(&spec, &observed.responding)).await;
        }
        let mut discovered = Vec::new();
        if follows_list {
            discovered = unconfigured(&observed, &configured).await;
        }
        let all = [&configured[..], &discovered[..]].concat();
        observed.responding.extend(responding(&discovered).await);
        found.read_names(&spec, &all, &observed, args).await;
        found.added = on_hosts(&discovered, replicas).await;
        let mut file = RuleFile::read(cluster)?;
        found.add_to(&mut file);
        for url in on_hosts(&configured, &args.remove_replica).await {
            let remaining = configured.len() + found.added.len() - found.dropped.len();
            match observed.why_retained(&url, remaining).await {
                Some(reason) => {
                    found.report += &format!(
                        "note: the apiserver {url} stays in the site, because {reason}; once that has changed, repeat this command\n"
                    );
                }
                None => found.drop_from(&mut file, url)?,
            }
        }
        if !found.added.is_empty() || !found.dropped.is_empty() {
            found.files.push(file.into_site_file(&args.out)?);
            let direct = direct::updated(&args.out, &found.added, &found.dropped);
            found.files.extend(direct);
        }
        Ok(found)
    }

    async fn read_names(
        &mut self,
        spec: &ClusterSpec,
        all: &[EndpointUrl],
        observed: &Observed,
        args: &InitArgs,
    ) {
        let read = async |url: &EndpointUrl| {
            if !observed.responding.contains(url) {
                return None;
            }
            served_names::of_apiserver(spec, &url.to_string()).await
        };
        let removed = on_hosts(all, &args.remove_replica).await;
        for (url, names) in all.iter().zip(join_all(all.iter().map(read)).await) {
            match names {
                Some(names) => self.names.extend(names),
                None if removed.contains(url) => {}
                None => {
                    self.report += &format!(
                        "note: cannot read the names in the certificate of {url}; if it has new ones, add them with --san\n"
                    );
                }
            }
        }
    }

    /// Discovery finds such an apiserver anyway, so a file that cannot be edited stops no renewal.
    fn add_to(&mut self, file: &mut RuleFile) {
        for url in std::mem::take(&mut self.added) {
            let path = file.path.display();
            if let Some(edited) = endpoints::with(&file.text, &file.cluster, &url) {
                self.report += &format!("Added the apiserver {url} to {path}.\n");
                file.text = edited;
                self.added.push(url);
            } else {
                self.report += &format!("note: cannot edit {path}; add {url} to spec.endpoints\n");
            }
        }
    }

    fn drop_from(&mut self, file: &mut RuleFile, url: EndpointUrl) -> Result<(), ReplicaError> {
        let Some(edited) = endpoints::without(&file.text, &file.cluster, &url) else {
            return Err(ReplicaError::Endpoint(file.path.clone(), url));
        };
        file.text = edited;
        let path = file.path.display();
        self.report += &format!("Dropped the apiserver {url} from {path}.\n");
        self.dropped.push(url);
        Ok(())
    }
}

impl Observed {
    /// `remaining` counts the site's apiservers, with this one.
    async fn why_retained(&self, url: &EndpointUrl, remaining: usize) -> Option<Retained> {
        if self.responding.contains(url) {
            return Some(Retained::Responds);
        }
        let Some(listed) = &self.listed else {
            return Some(Retained::Unknown);
        };
        if addresses(url).await.iter().any(|own| listed.contains(own)) {
            return Some(Retained::Listed);
        }
        (remaining <= 1).then_some(Retained::Last)
    }
}

/// The file that defines the cluster.
struct RuleFile {
    path: PathBuf,
    cluster: String,
    text: String,
}

impl RuleFile {
    fn read(cluster: &Sourced<UpstreamCluster>) -> Result<Self, ReplicaError> {
        let path = cluster.file().to_owned();
        let text = text_file::read(&path);
        Ok(RuleFile {
            text: text.map_err(|error| ReplicaError::Read(path.clone(), error))?,
            cluster: cluster.metadata.name.value.clone(),
            path,
        })
    }

    fn into_site_file(self, site: &Path) -> Result<File, ReplicaError> {
        let name = self.path.file_name().unwrap_or_default().display();
        let file = File::replacing(site, &format!("rules/{name}"), self.text);
        file.map_err(|error| ReplicaError::Read(self.path.clone(), error))
    }
}

/// The cluster that `init` has written this site for. A site can also serve further ones.
fn own_cluster<'a>(site: &Path, rules: &'a RuleSet) -> Option<&'a Sourced<UpstreamCluster>> {
    rules.clusters.iter().find(|cluster| {
        let tls = cluster.spec.tls.as_ref();
        tls.is_some_and(|tls| is_site_file(site, &tls.ca_file, "tls/cluster-ca.crt"))
    })
}

async fn responding(urls: &[EndpointUrl]) -> Vec<EndpointUrl> {
    let connect = async |url: &EndpointUrl| {
        let connected = timeout(TIMEOUT, TcpStream::connect((url.host(), url.port()))).await;
        matches!(connected, Ok(Ok(_))).then(|| url.clone())
    };
    let results = join_all(urls.iter().map(connect)).await;
    results.into_iter().flatten().collect()
}

/// An empty list means that the apiservers do not list themselves.
async fn read_list(spec: &ClusterSpec, responding: &[EndpointUrl]) -> Option<Vec<SocketAddr>> {
    let cluster = Cluster::spawn(ClusterSpec {
        discovery: None,
        ..spec.clone()
    });
    let cluster = cluster.ok()?;
    for url in responding {
        if let Ok(api) = Api::connect(&cluster, &url.to_string()).await
            && let Ok(listed) = listed_apiservers(&api).await
        {
            return Some(listed).filter(|listed| !listed.is_empty());
        }
    }
    None
}

/// The apiservers that the cluster lists, and the site does not.
async fn unconfigured(observed: &Observed, configured: &[EndpointUrl]) -> Vec<EndpointUrl> {
    let known = join_all(configured.iter().map(addresses)).await.concat();
    let listed = observed.listed.iter().flatten();
    let others = listed.filter(|address| !known.contains(address));
    others
        .filter_map(|address| format!("https://{address}").parse().ok())
        .collect()
}

/// Those of `urls` that are on one of the hosts.
async fn on_hosts(urls: &[EndpointUrl], hosts: &[Host]) -> Vec<EndpointUrl> {
    let mut found = Vec::new();
    if urls.is_empty() || hosts.is_empty() {
        return found;
    }
    let names = Vec::from_iter(hosts.iter().map(Host::to_string));
    let ips = join_all(names.iter().map(|name| resolve(name)))
        .await
        .concat();
    for url in urls {
        // The name of a host that is gone may no longer resolve.
        let has_name = Host::parse(url.host()).is_ok_and(|host| hosts.contains(&host));
        if has_name || resolve(url.host()).await.iter().any(|ip| ips.contains(ip)) {
            found.push(url.clone());
        }
    }
    found
}

async fn addresses(url: &EndpointUrl) -> Vec<SocketAddr> {
    let ips = resolve(url.host()).await.into_iter();
    ips.map(|ip| SocketAddr::new(ip, url.port())).collect()
}

/// Empty if the name has no address.
async fn resolve(host: &str) -> Vec<IpAddr> {
    match timeout(TIMEOUT, lookup_host((host, 0))).await {
        Ok(Ok(addresses)) => addresses.map(|address| address.ip()).collect(),
        _ => Vec::new(),
    }
}
