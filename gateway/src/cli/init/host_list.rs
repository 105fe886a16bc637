//! The site's one list of replicas, which is in `admin.kubeconfig`. A renewal derives the
//! certificates' names, `haproxy.cfg` and `pods.yaml` from it.

use sluice_config::EndpointUrl;
use sluice_core::text_file;
use sluice_ctl::fleet::REPLICAS_MAX;
use sluice_ctl::kubeconfig::{Removal, ReplicaList};

use super::InitArgs;
use super::render::ADMIN_KUBECONFIG;
use super::renew::names_in_file;
use super::replicas::{Host, ReplicaError};

fn host_of(url: &str) -> Option<Host> {
    Host::parse(url.parse::<EndpointUrl>().ok()?.host()).ok()
}

/// The hosts in the text of a kubeconfig. Empty if it has none, or is malformed.
pub(super) fn hosts_in(kubeconfig: &str) -> Vec<Host> {
    let servers = ReplicaList::parse(kubeconfig).map(|list| list.servers);
    let urls = servers.iter().flatten();
    urls.filter_map(|url| host_of(url)).collect()
}

/// The hosts that a renewed site will have.
pub(super) fn after_renewal(args: &InitArgs) -> Vec<Host> {
    let kubeconfig = text_file::read(args.out.join(ADMIN_KUBECONFIG));
    let mut hosts = hosts_in(&kubeconfig.unwrap_or_default());
    hosts.retain(|host| !args.remove_replica.contains(host) && !args.replica.contains(host));
    hosts.extend(args.replica.iter().cloned());
    hosts
}

/// The text of a kubeconfig with the changes of `--replica` and `--remove-replica`.
pub(super) fn changed(
    args: &InitArgs,
    kubeconfig: &str,
    admin_port: u16,
) -> Result<String, ReplicaError> {
    let invalid = || ReplicaError::Kubeconfig(args.out.join(ADMIN_KUBECONFIG));
    let mut list = ReplicaList::parse(kubeconfig).ok_or_else(invalid)?;
    let url = |host: &Host| format!("https://{}", host.with_port(admin_port));
    for host in &args.replica {
        list.add(&url(host));
    }
    // A host that was taken out of the files by hand, or has only an apiserver, is still among these.
    let former = names_in_file(&args.out.join("tls/admin-server.crt"));
    for host in &args.remove_replica {
        if args.replica.contains(host) {
            return Err(ReplicaError::AddedAndRemoved(host.clone()));
        }
        let mut servers = list.servers.iter();
        let listed = servers.find(|server| host_of(server).as_ref() == Some(host));
        if listed.is_none() && !former.contains(&host.to_string()) {
            let hosts = Vec::from_iter(hosts_in(kubeconfig).iter().map(Host::to_string));
            return Err(ReplicaError::NotListed(host.clone(), hosts.join(", ")));
        }
        let server = listed.cloned().unwrap_or_else(|| url(host));
        let id = uuid::Uuid::new_v4().to_string();
        list.remove(Removal { server, id });
    }
    match list.servers.len() {
        0 => Err(ReplicaError::NoneLeft),
        1..=REPLICAS_MAX => list.to_text().ok_or_else(invalid),
        _ => Err(ReplicaError::TooMany),
    }
}
