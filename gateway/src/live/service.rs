//! Whether pods could use the gateway through the `kubernetes` Service.

use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use rustls_pki_types::ServerName;
use sluice_core::runtime::clock;
use sluice_kube::{Error, Path};
use sluice_proxy::upstream::ClusterSpec;

use super::{Finding, PodEntry, certificates};
use crate::direct_api::{Api, text};
use crate::publish::{PublishError, SERVICE};

pub(super) const SUBJECT: &str = "kubernetesService";

/// Clients that do not use the Service's address use this name.
pub(crate) const SERVICE_NAME: &str = "kubernetes.default.svc";

/// Why the Service must stay with the apiservers in some distributions.
pub(crate) const AGENTS_NEED_IT: &str = "k3s and RKE2 agents find their servers through the kubernetes Service, so it must not be moved";

/// Whether the cluster runs k3s or RKE2.
pub(crate) async fn has_agents(api: &Api) -> Result<bool, Error> {
    let version = api.client().get(Path::fixed("/version")).await?;
    let version = text(&version, "/gitVersion");
    Ok(version.contains("+k3s") || version.contains("+rke2"))
}

pub(super) async fn check(
    api: &Api,
    entry: &PodEntry,
    spec: &ClusterSpec,
) -> Result<Vec<Finding>, Error> {
    let service = api.client().get(Path::fixed(SERVICE)).await?;
    let names = [text(&service, "/spec/clusterIP"), SERVICE_NAME];
    let mut findings = check_certificate(entry, spec, &names);
    if has_agents(api).await? {
        let fix = "remove kubernetesService from the configuration file";
        findings.push(Finding::error(SUBJECT, AGENTS_NEED_IT, fix));
    }
    for name in names {
        if !entry.is_default && !entry.hosts.iter().any(|it| it == name) {
            let problem = format!("requests for {name} do not reach cluster {}", spec.name);
            let fix = format!("set its spec.default to true, or add {name} to its spec.hosts");
            findings.push(Finding::error(SUBJECT, problem, fix));
        }
    }
    Ok(findings)
}

/// Reports a host that has no address to publish. Other checks report a request that fails.
pub(super) async fn check_address(api: &Api, own: &PodEntry, urls: &[Arc<str>]) -> Option<Finding> {
    match own.address.resolve(api, urls, None).await {
        Ok(_) | Err(PublishError::Request(_)) => None,
        Err(error) => Some(unpublished(&error)),
    }
}

pub(crate) fn unpublished(error: &PublishError) -> Finding {
    let problem = format!("the replica cannot publish itself: {error}");
    Finding::error(SUBJECT, problem, error.fix())
}

/// Pods verify the gateway as they verify an apiserver.
fn check_certificate(entry: &PodEntry, spec: &ClusterSpec, names: &[&str]) -> Vec<Finding> {
    let file = entry.certificate.location().display();
    let fix = format!(
        "issue listen.tls.certFile from the CA of the apiservers' certificates, for {}",
        names.join(" and ")
    );
    let finding = |problem: String| Finding::error(SUBJECT, problem, &fix);
    let chain = certificates::parse(&entry.certificate.read().unwrap_or_default());
    let Some(Ok(leaf)) = chain.first().map(ParsedCertificate::try_from) else {
        return vec![finding(format!("{file} contains no valid certificate"))];
    };
    let mut findings = Vec::new();
    for name in names {
        let parsed = ServerName::try_from(*name);
        if !parsed.is_ok_and(|it| verify_server_name(&leaf, &it).is_ok()) {
            findings.push(finding(format!("{file} is not valid for {name}")));
        }
    }
    if let Some(ca) = &spec.tls.ca_file
        && let Some(error) = certificates::distrust(&entry.certificate, ca, clock::wall())
    {
        findings.push(finding(format!("pods would not trust {file}: {error}")));
    }
    findings
}
