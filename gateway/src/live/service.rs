//! Whether pods could use the gateway through the `kubernetes` Service.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use rustls_pki_types::ServerName;
use serde_json::Value;
use sluice_core::runtime::clock;
use sluice_kube::{Collection, Encoding, Error, Pages, Path};
use sluice_proxy::upstream::ClusterSpec;
use tokio::sync::watch;

use super::{Finding, Logged, Needs, PodEntry, certificates};
use crate::direct_api::{Api, items, text};
use crate::publish::manifest::Registration;
use crate::publish::{PublishError, SERVICE, Setup};

pub(super) const SUBJECT: &str = "the kubernetes Service";

/// The list of a large cluster's nodes is expensive, and a balancer rarely becomes one.
const NODES_EVERY: Duration = Duration::from_secs(3600);

/// Clients that do not use the Service's address use this name.
pub(crate) const SERVICE_NAME: &str = "kubernetes.default.svc";

/// Why the Service must stay with the apiservers in some distributions.
const AGENTS_NEED_IT: &str = "k3s and RKE2 agents find their servers through the kubernetes Service, so it must not be moved";

/// Whether the cluster runs k3s or RKE2.
pub(crate) async fn has_agents(api: &Api) -> Result<bool, Error> {
    let version = super::versions::read(api).await?;
    Ok(version.contains("+k3s") || version.contains("+rke2"))
}

/// Keeps the [`Setup`] of a running gateway current.
pub(super) struct Follower {
    setup: watch::Sender<Setup>,
    of_balancers: Option<Finding>,
    nodes_due: Option<Instant>,
    pub(super) logged: Logged,
}

impl Follower {
    pub(super) fn new(setup: watch::Sender<Setup>) -> Self {
        Follower {
            setup,
            of_balancers: None,
            nodes_due: None,
            logged: Logged::default(),
        }
    }

    /// A request that fails leaves the last result, so that load takes no replica out of the Service.
    pub(super) async fn round(&mut self, api: &Api, needs: &Needs, reviews_tokens: bool) {
        let Some(entry) = &needs.pods else { return };
        let old = *self.setup.borrow();
        let new = match Registration::applied(api).await {
            Err(_) => old,
            Ok(None) => {
                self.nodes_due = None;
                self.logged.update(Vec::new());
                Setup::NotApplied
            }
            Ok(Some(_)) => match self.is_usable(api, entry, &needs.spec).await {
                Ok(true) if reviews_tokens => Setup::Usable,
                Ok(_) => Setup::Unusable,
                Err(_) if old == Setup::NotApplied => Setup::Unchecked,
                Err(_) => old,
            },
        };
        if new != old {
            self.setup.send_replace(new);
        }
    }

    async fn is_usable(
        &mut self,
        api: &Api,
        entry: &PodEntry,
        spec: &ClusterSpec,
    ) -> Result<bool, Error> {
        let mut findings = check(api, entry, spec).await?;
        if self.nodes_due.is_none_or(|due| clock::now() >= due) {
            self.of_balancers = check_balancers(api, entry).await?;
            self.nodes_due = Some(clock::now() + NODES_EVERY);
        }
        findings.extend(self.of_balancers.clone());
        let is_usable = findings.is_empty();
        self.logged.update(findings);
        Ok(is_usable)
    }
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
        let fix = "delete the objects of pods.yaml, and label the pods instead";
        findings.push(Finding::error(SUBJECT, AGENTS_NEED_IT, fix));
    }
    if !entry.accepts_tokens {
        let problem = format!("cluster {} does not accept the tokens of pods", spec.name);
        let fix = "add `tokenReview: {}` to its spec.clients";
        findings.push(Finding::error(SUBJECT, problem, fix));
    }
    Ok(findings)
}

/// Pods reach a replica directly, and often from their node's address.
pub(super) async fn check_balancers(api: &Api, entry: &PodEntry) -> Result<Option<Finding>, Error> {
    if entry.balancers.is_empty() {
        return Ok(None);
    }
    let is_balancer = |listed: &Value| {
        let address = text(listed, "/address").parse::<IpAddr>();
        address.is_ok_and(|address| entry.balancers.contains(address))
    };
    let mut found = None;
    each_object(api, Path::fixed("/api/v1/nodes"), |node| {
        if items(node, "/status/addresses").iter().any(is_balancer) {
            found = Some(text(node, "/metadata/name").to_owned());
        }
    })
    .await?;
    Ok(found.map(|node| {
        let problem = format!(
            "the node {node:?} is in listen.proxyProtocolFrom, so its pods could not use the gateways"
        );
        let fix = "run the load balancer on another host, do without the PROXY protocol, or do without pods.yaml";
        Finding::error(SUBJECT, problem, fix)
    }))
}

/// Reads a collection page by page.
pub(super) async fn each_object(
    api: &Api,
    path: Path,
    mut visit: impl FnMut(&Value),
) -> Result<(), Error> {
    let mut pages = Pages::new(Collection::new(path, Encoding::Json));
    let mut page_size = 100;
    while let Some(page) = pages.next_fitting(|_| api.client(), &mut page_size).await? {
        for object in &page.list.items {
            let object = sluice_core::json::read(object);
            visit(&object.map_err(|error| Error::Malformed(error.into()))?);
        }
    }
    Ok(())
}

pub(super) fn unreadable(error: &Error) -> Finding {
    let problem = format!("cannot check whether pods could use the gateway: {error}");
    Finding::error(SUBJECT, problem, "apply all objects of pods.yaml again")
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
