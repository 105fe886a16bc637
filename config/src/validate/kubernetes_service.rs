//! `kubernetesService` together with the cluster that it names.

use crate::load::RuleSet;
use crate::process::GatewayConfig;

use super::Report;

pub(super) fn check(process: &GatewayConfig, rules: &RuleSet, report: &mut Report<'_>) {
    let Some(service) = &process.kubernetes_service else {
        return;
    };
    let name = service.cluster.as_str();
    let at = service.cluster.at;
    let (address, address_at) = match &service.advertise_address {
        Some(address) => (address.get(), address.at),
        None => (process.listen.address.get(), at),
    };
    if address.ip().is_loopback() {
        let message = format!("pods cannot reach this replica at {address}");
        let help = "listen on an address of the node, or set kubernetesService.advertiseAddress";
        report.error(address_at, message, help);
    }
    let mut clusters = rules.clusters.iter();
    let Some(cluster) = clusters.find(|it| it.metadata.name.as_str() == name) else {
        let message = format!("there is no UpstreamCluster named `{name}`");
        return report.error(at, message, "name the cluster that the Service belongs to");
    };
    let clients = &cluster.spec.clients;
    if clients.token_review.is_none() && clients.service_accounts.is_none() {
        let message = format!("cluster `{name}` does not accept the tokens of pods");
        report.error(at, message, "add `tokenReview: {}` to its spec.clients");
    }
}
