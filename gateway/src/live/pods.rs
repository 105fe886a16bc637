//! The checks for the move of the `kubernetes` Service. Before `pods.yaml` is applied,
//! `check --live` only warns of what the move would break, and `enforce pods` stops for it.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use sluice_core::shell::shell_word;
use sluice_core::text_file;
use sluice_proxy::upstream::ClusterSpec;

use super::service::{self, SUBJECT};
use super::sessions::Connected;
use super::{Finding, PodEntry, Report, network_policies};
use crate::direct_api::{Api, text};
use crate::publish::manifest::Registration;
use crate::publish::{self, Slice, Write, lookup};

pub(super) async fn check(
    all: &[Connected<'_>],
    entry: &PodEntry,
    spec: &ClusterSpec,
    report: &mut Report,
) {
    let Some((_, api)) = all.first() else { return };
    let planned = text_file::read(&entry.manifest).ok();
    let planned = planned.and_then(|yaml| Registration::in_file(&yaml));
    let applied = match Registration::applied(api).await {
        Ok(applied) => applied,
        Err(error) => {
            let problem = format!("cannot tell whether pods.yaml is applied: {error}");
            let fix = "if you use that file, apply it again";
            return report
                .findings
                .push(Finding::warning(SUBJECT, problem, fix));
        }
    };
    report
        .findings
        .extend(reconcilers(all, applied.is_some()).await);
    let Some(registration) = applied.as_ref().or(planned.as_ref()) else {
        return;
    };
    report
        .findings
        .extend(policies(all, api, registration).await);
    let of_nodes = service::check_balancers(api, entry).await;
    if applied.is_none() {
        // Only pods.yaml is sure to grant the right to list nodes.
        let found = of_nodes.ok().flatten().map(|finding| Finding {
            is_error: false,
            ..finding
        });
        return report.findings.extend(found);
    }
    let unreadable = |error| service::unreadable(&error);
    let of_replica = service::check(api, entry, spec).await;
    let findings = &mut report.findings;
    findings.extend(of_nodes.unwrap_or_else(|error| Some(unreadable(error))));
    findings.extend(of_replica.unwrap_or_else(|error| vec![unreadable(error)]));
    if planned.is_some() && planned != applied {
        let file = shell_word(&entry.manifest);
        let problem = format!("the cluster's webhooks have other replicas or CAs than {file}");
        let fix = format!("run `sluice enforce pods`, or `kubectl apply -f {file}`");
        findings.push(Finding::warning(SUBJECT, problem, fix));
    }
    try_writes(all, registration.urls.len(), report).await;
}

/// Everything that a move would break, or that cannot be ruled out. It reads the cluster's objects
/// as the `operator`, because the gateway gets some of the rights only with the move.
pub(crate) async fn obstacles(
    all: &[Connected<'_>],
    operator: &Api,
    entry: &PodEntry,
    spec: &ClusterSpec,
    registration: &Registration,
) -> Vec<Finding> {
    let mut findings = Vec::from_iter(reconcilers(all, true).await);
    findings.extend(policies(all, operator, registration).await);
    let of_replicas = async {
        let mut found = service::check(operator, entry, spec).await?;
        found.extend(service::check_balancers(operator, entry).await?);
        Ok::<_, sluice_kube::Error>(found)
    };
    findings.extend(Box::pin(of_replicas).await.unwrap_or_else(|error| {
        let problem = format!("cannot check whether pods could use the gateways: {error}");
        let fix = "use the kubeconfig of a cluster administrator";
        vec![Finding::error(SUBJECT, problem, fix)]
    }));
    findings
}

/// Reports apiservers that would not take a moved Service back.
async fn reconcilers(all: &[Connected<'_>], is_applied: bool) -> Option<Finding> {
    let (_, first) = all.first()?;
    if !is_applied && !Slice::read(first).await.ok()?.is_of_gateways {
        return None;
    }
    // Without /flagz, the sign is that the apiservers do not list themselves.
    let listed = publish::apiservers(first).await;
    let mut is_off = listed.is_ok_and(|listed| listed.is_empty());
    for (_, api) in all {
        let flagz = sluice_cache::read_flagz(api.client()).await;
        is_off |=
            flagz.is_ok_and(|flagz| text(&flagz, "/flags/endpoint-reconciler-type") == "none");
    }
    let problem = "not every apiserver reconciles the Service, so pods may not fall back to them";
    let fix = "remove --endpoint-reconciler-type=none from every apiserver; if Sluice 0.2.0 has moved the Service, first move it back with that release";
    is_off.then(|| Finding::error(SUBJECT, problem, fix))
}

async fn addresses(urls: impl Iterator<Item = &str>) -> Vec<SocketAddr> {
    let urls = Vec::from_iter(urls);
    let mut found = Vec::new();
    for url in urls {
        found.extend(lookup(url).await.unwrap_or_default());
    }
    found
}

async fn policies(all: &[Connected<'_>], api: &Api, registration: &Registration) -> Vec<Finding> {
    let mut apiservers = publish::apiservers(api).await.unwrap_or_default();
    if apiservers.is_empty() {
        apiservers = addresses(all.iter().map(|(url, _)| *url)).await;
    }
    let gateways = addresses(registration.urls.iter().map(String::as_str)).await;
    match network_policies::blocking(api, &apiservers, &gateways).await {
        Ok(policies) => Vec::from_iter(policies.iter().map(|policy| {
            let problem = format!(
                "the NetworkPolicy {policy} lets pods reach the apiservers, but not the gateways"
            );
            let fix = format!("also allow egress to {}", joined(&gateways));
            Finding::warning(SUBJECT, problem, fix)
        })),
        Err(error) => {
            let problem =
                format!("cannot tell whether a NetworkPolicy blocks the gateways: {error}");
            let fix = "grant the right to list networkpolicies, or review them yourself";
            vec![Finding::warning(SUBJECT, problem, fix)]
        }
    }
}

fn joined<'a>(addresses: impl IntoIterator<Item = &'a SocketAddr>) -> String {
    Vec::from_iter(addresses.into_iter().map(ToString::to_string)).join(", ")
}

/// Every apiserver must get the same list from the webhooks, or each undoes the others' writes.
pub(crate) async fn try_writes(all: &[Connected<'_>], replicas: usize, report: &mut Report) {
    let mut results = Vec::new();
    for (endpoint, api) in all {
        match Slice::rewrite(api, Write::DryRun).await {
            Ok(slice) => results.push((*endpoint, slice.gateways())),
            Err(error) => {
                let problem = format!("cannot try a write of the kubernetes Service: {error}");
                let fix =
                    "apply pods.yaml again, and check that this apiserver reconciles the Service";
                report.findings.push(Finding::error(endpoint, problem, fix));
            }
        }
    }
    let fix = "start the replicas; if they run, open their client port to this apiserver, add them to its NO_PROXY, and keep it off the hosts in listen.proxyProtocolFrom";
    let known = BTreeSet::from_iter(results.iter().flat_map(|(_, listed)| listed).copied());
    for (endpoint, listed) in &results {
        let problem = if listed.is_empty() {
            "it reaches the webhook of no replica that can serve, so its writes send pods to the apiservers".to_owned()
        } else if *listed != known {
            let missed = joined(known.difference(listed));
            format!(
                "it does not reach the webhook of {missed}, so the Service changes every ten seconds"
            )
        } else {
            let listed = joined(listed);
            report
                .passed
                .push(format!("{endpoint} sends pods to {listed}"));
            continue;
        };
        report.findings.push(Finding::error(endpoint, problem, fix));
    }
    if (1..replicas).contains(&known.len()) {
        let problem = format!(
            "only {} of {replicas} replicas list themselves",
            known.len()
        );
        let fix = "run `sluice status` to see why the others do not";
        report
            .findings
            .push(Finding::warning(SUBJECT, problem, fix));
    }
}
