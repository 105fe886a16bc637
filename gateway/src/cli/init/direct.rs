//! `direct.kubeconfig`, which reaches the apiservers past the gateways and the load balancer.
//!
//! It has no credential. kubectl merges it with the administrator's kubeconfig, whose user it
//! names. It also records a possible swap, because a renewal has no credential that could read it.

use std::path::Path;

use serde_json::{Value, json};
use sluice_config::EndpointUrl;
use sluice_core::shell::shell_word;
use sluice_core::text_file;
use sluice_ctl::kubeconfig::RecordedApiservers;

use super::kubeadm::ControlPlaneEndpoint;
use super::site::File;
use super::survey::Survey;
use super::swap::Swap;
use crate::direct_api::text;

const FILE: &str = RecordedApiservers::FILE;
const EXTENSION: &str = RecordedApiservers::EXTENSION;

/// `None` if no endpoint that responds is known to be an apiserver.
pub(super) fn file(site: &Path, survey: &mut Survey) -> Option<File> {
    let login = survey.login.as_ref()?;
    let urls = apiservers(survey);
    let mut reached = survey.reached.as_ref()?.endpoints.iter();
    let current = reached.find_map(|endpoint| {
        let url: EndpointUrl = endpoint.url.parse().ok()?;
        urls.contains(&url).then_some(url)
    })?;
    let mut contexts = String::new();
    let mut clusters = String::new();
    let user = json!(login.user);
    let settings = settings(survey);
    for url in &urls {
        let name = name(url);
        let server = json!(url.to_string());
        contexts += &format!("- name: {name}\n  context: {{cluster: {name}, user: {user}}}\n");
        clusters += &format!("- name: {name}\n  cluster:\n    server: {server}\n{settings}");
    }
    let current = name(&current);
    let config = format!(
        "\
# Reaches the apiservers directly. It has no credential, so list your own kubeconfig after it:
#   KUBECONFIG=site/{FILE}:/etc/kubernetes/admin.conf kubectl get nodes
apiVersion: v1
kind: Config
current-context: {current}
contexts:
{contexts}clusters:
{clusters}"
    );
    let list = format!("{}:{}", site.join(FILE).display(), login.files);
    survey.notes.push(format!(
        "to reach an apiserver past the gateways and any load balancer, set KUBECONFIG={}",
        shell_word(Path::new(&list))
    ));
    Some(File::public(FILE, config))
}

pub(super) fn apiservers(survey: &Survey) -> Vec<EndpointUrl> {
    if survey.has_only_kubeconfig_server {
        return Vec::new();
    }
    let mut urls = survey.endpoint_urls();
    // An address that the cluster publishes is an apiserver's, even if it is `controlPlaneEndpoint`.
    if let Some(balancer) = &survey.control_plane_endpoint
        && !survey.are_published
    {
        urls.retain(|url| !balancer.is_at(url));
    }
    urls
}

/// The name of an apiserver's cluster and context.
fn name(url: &EndpointUrl) -> Value {
    json!(format!("direct-{}:{}", url.host(), url.port()))
}

/// The lines that all clusters share.
fn settings(survey: &Survey) -> String {
    let mut lines = "    certificate-authority: tls/cluster-ca.crt\n".to_owned();
    if let Some(name) = &survey.server_name {
        lines += &format!("    tls-server-name: {}\n", json!(name));
    }
    if let Some(swap) = &survey.swap {
        let extension = json!({"controlPlaneEndpoint": swap.balancer.to_string()});
        lines +=
            &format!("    extensions:\n    - name: {EXTENSION}\n      extension: {extension}\n");
    }
    lines
}

/// The site's file with these changes. A new apiserver gets the settings of the first one. `None`
/// if the site has no valid file, or would have no apiserver in it.
pub(super) fn updated(site: &Path, added: &[EndpointUrl], dropped: &[EndpointUrl]) -> Option<File> {
    let old = text_file::read(site.join(FILE)).ok()?;
    let mut config: Value = serde_saphyr::from_str(&old).ok()?;
    let mut clusters = config.get("clusters")?.as_array()?.clone();
    let mut contexts = config.get("contexts")?.as_array()?.clone();
    let server = |entry: &Value| text(entry, "/cluster/server").parse::<EndpointUrl>().ok();
    for url in added {
        if clusters
            .iter()
            .any(|entry| server(entry).as_ref() == Some(url))
        {
            continue;
        }
        let mut cluster = clusters.first()?.get("cluster")?.clone();
        *cluster.get_mut("server")? = json!(url.to_string());
        let mut context = contexts.first()?.get("context")?.clone();
        *context.get_mut("cluster")? = name(url);
        clusters.push(json!({"name": name(url), "cluster": cluster}));
        contexts.push(json!({"name": name(url), "context": context}));
    }
    clusters.retain(|entry| server(entry).is_none_or(|url| !dropped.contains(&url)));
    let has =
        |entries: &[Value], name: &str| entries.iter().any(|entry| text(entry, "/name") == name);
    contexts.retain(|entry| has(&clusters, text(entry, "/context/cluster")));
    let fields = config.as_object_mut()?;
    let current = fields.get("current-context").and_then(Value::as_str);
    if !has(&contexts, current.unwrap_or_default()) {
        fields.insert(
            "current-context".to_owned(),
            contexts.first()?.get("name")?.clone(),
        );
    }
    fields.insert("clusters".to_owned(), clusters.into());
    fields.insert("contexts".to_owned(), contexts.into());
    let lines = old.split_inclusive('\n');
    let header: String = lines.take_while(|line| line.starts_with('#')).collect();
    let body = serde_saphyr::to_string(&config).ok()?;
    File::replacing(site, FILE, header + &body).ok()
}

/// The swap that the first `init` found to be possible.
pub(super) fn recorded_swap(recorded: RecordedApiservers) -> Option<Swap> {
    Some(Swap {
        balancer: ControlPlaneEndpoint::parse(&recorded.control_plane_endpoint?)?,
        apiservers: recorded.urls,
    })
}
