//! Checks a configuration against the running cluster: for `sluice check --live`, the log and
//! `/readyz`.
//!
//! The checks send only reads, reviews and dry runs, on separate connections, so nothing in the cluster
//! changes. Only `kept_claims` writes, in a running gateway.
//! Each finding names what is wrong and how to fix it.

pub(crate) mod admission;
mod audit_policy;
mod authorizers;
pub(crate) mod ca_probe;
pub(crate) mod cache;
pub(crate) mod certificates;
pub(crate) mod client_cas;
pub(crate) mod control_plane;
pub(crate) mod identity;
mod kept_claims;
mod monitor;
pub(crate) mod network_policies;
mod orphans;
mod owners;
mod pods;
pub(crate) mod probe_coverage;
mod published_cas;
mod published_headers;
pub(crate) mod request_timeout;
pub(crate) mod rights;
pub(crate) mod saved_feeds;
pub(crate) mod service;
mod stalled_sets;
pub(crate) mod status;
pub(crate) mod token;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use sluice_core::net::{FileOrInline, Networks};
use sluice_core::runtime::clock;
use sluice_proxy::upstream::{
    Access, Cluster, ClusterSpec, EndpointView, ProbeFailure, ProbeState,
};

use self::certificates::CertificateFile;
use self::client_cas::ClientCaFiles;
use self::rights::Role;
use crate::direct_api::Api;

pub(crate) use monitor::{monitor, readiness};

/// Longer than the default connect and health timeouts.
const PROBED_MAX: Duration = Duration::from_secs(10);

const ONLY_APISERVERS: &str = "list only apiservers as endpoints";

/// What a cluster's configuration relies on.
#[derive(PartialEq)]
pub(crate) struct Needs {
    pub(crate) spec: ClusterSpec,
    pub(crate) roles: Vec<Role>,
    pub(crate) admission: Option<admission::Policy>,
    pub(crate) certificates: Vec<CertificateFile>,
    pub(crate) client_cas: Option<ClientCaFiles>,
    /// Whether tokens are reviewed and not passed on.
    pub(crate) sends_token_reviews: bool,
    /// Whether any client reaches the apiservers by impersonation.
    pub(crate) impersonates_clients: bool,
    /// Whether the cache takes Node and RBAC to be the only authorizers.
    pub(crate) authorizes_locally: bool,
    pub(crate) cache: sluice_cache::Settings,
    pub(crate) state_dir: Option<std::path::PathBuf>,
    /// Set for the default cluster, which gets the requests of pods.
    pub(crate) pods: Option<PodEntry>,
    /// The command that prints the RBAC objects.
    pub(crate) print_rbac: String,
}

/// How requests of pods reach a cluster.
#[derive(PartialEq)]
pub(crate) struct PodEntry {
    /// The listener's certificate, which clients get that connect to an IP address.
    pub(crate) certificate: FileOrInline,
    pub(crate) accepts_tokens: bool,
    /// The hosts that must send a PROXY header.
    pub(crate) balancers: Networks,
    /// Where the site's `pods.yaml` is, if it has one.
    pub(crate) manifest: std::path::PathBuf,
}

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    pub(crate) is_error: bool,
    /// An endpoint, a cluster or a configuration key.
    pub(crate) subject: String,
    pub(crate) problem: String,
    pub(crate) fix: String,
}

impl Finding {
    fn error(subject: &str, problem: impl Into<String>, fix: impl Into<String>) -> Self {
        Finding {
            is_error: true,
            subject: subject.to_owned(),
            problem: problem.into(),
            fix: fix.into(),
        }
    }

    fn warning(subject: &str, problem: impl Into<String>, fix: impl Into<String>) -> Self {
        Finding {
            is_error: false,
            ..Finding::error(subject, problem, fix)
        }
    }

    pub(crate) fn log(&self) {
        let subject = &self.subject;
        let problem = &self.problem;
        let fix = self.fix.as_str();
        if self.is_error {
            tracing::error!(fix, "{subject}: {problem}");
        } else {
            tracing::warn!(fix, "{subject}: {problem}");
        }
    }
}

/// Findings that have been logged.
#[derive(Default)]
struct Logged(Vec<Finding>);

impl Logged {
    fn update(&mut self, now: Vec<Finding>) {
        for finding in now.iter().filter(|it| !self.0.contains(it)) {
            finding.log();
        }
        for old in self.0.iter().filter(|it| !now.contains(it)) {
            tracing::info!("no longer reported: {}: {}", old.subject, old.problem);
        }
        self.0 = now;
    }
}

/// The result of a check.
#[derive(Debug, Default)]
pub(crate) struct Report {
    /// A line for each endpoint that accepts the gateway, and for a cache that fits.
    pub(crate) passed: Vec<String>,
    pub(crate) findings: Vec<Finding>,
}

impl Report {
    pub(crate) fn errors(&self) -> usize {
        self.findings.iter().filter(|it| it.is_error).count()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Some of the text comes from servers and certificates.
        let plain = |text: &str| text.replace(char::is_control, " ");
        for line in &self.passed {
            writeln!(f, "ok: {}", plain(line))?;
        }
        for finding in &self.findings {
            let level = if finding.is_error { "error" } else { "warning" };
            writeln!(
                f,
                "{level}: {}: {}",
                finding.subject,
                plain(&finding.problem)
            )?;
            writeln!(f, "  fix: {}", plain(&finding.fix))?;
        }
        Ok(())
    }
}

/// Waits until every endpoint of a new cluster has had its first health check.
pub(crate) async fn until_probed(cluster: &Cluster) {
    let until = clock::now() + PROBED_MAX;
    let is_waiting = || {
        let all = cluster.endpoints();
        !cluster.is_probed() || all.iter().any(|it| it.probe == ProbeState::Unprobed)
    };
    while is_waiting() && clock::now() < until {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// As [`until_probed`], but also for the endpoints that discovery finds.
pub(crate) async fn until_discovered(cluster: &Cluster, spec: &ClusterSpec) {
    until_probed(cluster).await;
    if spec.discovery.is_some() {
        // Discovery does not report when it is done; it needs one request.
        tokio::time::sleep(Duration::from_secs(1)).await;
        until_probed(cluster).await;
    }
}

/// Checks everything once, at every endpoint that responds.
pub(crate) async fn check(cluster: &Cluster, needs: &Needs) -> Report {
    until_discovered(cluster, &needs.spec).await;
    let subject = subject(needs);
    let mut report = Report::default();
    let mut responding = Vec::new();
    report.findings = certificates::check_all(&needs.certificates, clock::wall());
    for endpoint in cluster.endpoints() {
        match unusable(cluster, &endpoint) {
            Some(finding) => report.findings.push(finding),
            None => responding.push(endpoint.id),
        }
    }
    if cluster.endpoints().is_empty() {
        let problem = "no endpoint was found";
        let fix = "check spec.discovery";
        let finding = Finding::error(&subject, problem, fix);
        report.findings.push(finding);
    }
    let visits = visit_all(cluster, needs, &responding).await;
    for visit in &visits {
        report.findings.extend(visit.findings.iter().cloned());
        if let Some(Session { user, .. }) = &visit.session
            && !visit.findings.iter().any(|it| it.is_error)
        {
            let line = format!("{} authenticates the gateway as {user}", visit.endpoint);
            report.passed.push(line);
        }
        let Some(Session { api, .. }) = &visit.session else {
            continue;
        };
        let endpoint = &visit.endpoint;
        report
            .findings
            .extend(request_timeout::check(api, endpoint, needs).await);
        if needs.impersonates_clients {
            let finding = Box::pin(audit_policy::check(api, endpoint)).await;
            report.findings.extend(finding);
        }
        if needs.authorizes_locally {
            let finding = authorizers::check(api, endpoint).await;
            report.findings.extend(finding);
        }
        let support = cache::check_support(api, endpoint, &needs.cache, &mut report);
        Box::pin(support).await;
    }
    let of_cas = Box::pin(client_cas::check(cluster, needs)).await;
    report.findings.extend(of_cas);
    if let Some(Session { api, user }) = visits.iter().find_map(|it| it.session.as_ref()) {
        report.findings.extend(settings(api, user, needs).await);
        let of_headers = Box::pin(published_headers::check(api, cluster, needs)).await;
        report.findings.extend(of_headers);
        let missing_cas = Box::pin(published_cas::check(api, needs)).await;
        report.findings.extend(missing_cas.unwrap_or_default());
        if let Some(policy) = &needs.admission {
            let finding = Box::pin(admission::check(api, policy, &subject)).await;
            report.findings.extend(finding.unwrap_or_else(Some));
            let orphans = Box::pin(orphans::check(api, &subject)).await;
            report.findings.extend(orphans);
        }
        if let Some(entry) = &needs.pods {
            let all = Vec::from_iter(visits.iter().filter_map(Visit::connected));
            Box::pin(pods::check(&all, entry, &needs.spec, &mut report)).await;
        }
        Box::pin(cache::check(api, needs, &subject, &mut report)).await;
    }
    report
}

fn subject(needs: &Needs) -> String {
    format!("cluster {}", needs.spec.name)
}

/// What the health checks say is wrong with an endpoint.
pub(crate) fn unusable(cluster: &Cluster, endpoint: &EndpointView) -> Option<Finding> {
    if cluster.excludes(&endpoint.id) {
        let problem = "the endpoint is a gateway, so it gets no requests";
        return Some(Finding::error(&endpoint.id, problem, ONLY_APISERVERS));
    }
    if !matches!(endpoint.probe, ProbeState::Unready | ProbeState::Unprobed) {
        return None;
    }
    let problem = endpoint.probe_fault.as_deref().unwrap_or("no response");
    let fix = if cluster.is_gateway(&endpoint.id) {
        ONLY_APISERVERS
    } else {
        connection_fix(cluster.probe_failure(&endpoint.id))
    };
    Some(Finding::error(&endpoint.id, problem, fix))
}

fn connection_fix(failure: Option<ProbeFailure>) -> &'static str {
    match failure {
        Some(ProbeFailure::UntrustedCertificate) => {
            "set spec.tls.caFile to the CA of the apiservers' serving certificates"
        }
        Some(ProbeFailure::WrongServerName) => {
            "set spec.tls.serverName to a name in the apiserver's certificate"
        }
        Some(ProbeFailure::InvalidCertificate) => {
            "renew the apiserver's serving certificate, with the usage serverAuth"
        }
        Some(ProbeFailure::TlsAlert) => {
            "give the gateway a client certificate that the endpoint trusts, in spec.credentials"
        }
        Some(ProbeFailure::Status(_)) => {
            "run `kubectl get --raw '/readyz?verbose'` against this apiserver to see what fails, such as etcd or KMS"
        }
        Some(ProbeFailure::Timeout) => {
            "run `kubectl get --raw '/readyz?verbose'` against this apiserver to see whether etcd or KMS hangs; without a response, check its host and the network"
        }
        _ => "start the apiserver, or correct or remove its URL in spec.endpoints",
    }
}

/// How one endpoint treats the gateway.
struct Visit {
    endpoint: Arc<str>,
    findings: Vec<Finding>,
    /// Set if no connection could be opened.
    connect_failure: Option<Finding>,
    /// `None` if the responses allow no conclusion.
    access: Option<Access>,
    /// Set if the gateway was authenticated.
    session: Option<Session>,
}

impl Visit {
    fn connected(&self) -> Option<(&str, &Api)> {
        Some((&self.endpoint, &self.session.as_ref()?.api))
    }
}

/// A connection on which an apiserver has authenticated the gateway.
struct Session {
    api: Api,
    /// The gateway's user name.
    user: String,
}

async fn visit_all(cluster: &Cluster, needs: &Needs, endpoints: &[Arc<str>]) -> Vec<Visit> {
    join_all(endpoints.iter().map(|it| visit(cluster, needs, it))).await
}

async fn visit(cluster: &Cluster, needs: &Needs, endpoint: &Arc<str>) -> Visit {
    let mut visit = Visit {
        endpoint: Arc::clone(endpoint),
        findings: Vec::new(),
        connect_failure: None,
        access: None,
        session: None,
    };
    let connected = Api::connect(cluster, endpoint).await;
    visit.connect_failure = connected.as_ref().err().map(|error| {
        let problem = format!("it passes its health check, but new connections fail: {error}");
        let fix =
            "check its serving certificate, its open files, and any firewall or balancer before it";
        Finding::error(endpoint, problem, fix)
    });
    let checked = async {
        let api = connected?;
        let identity = identity::check(&api, &needs.spec, endpoint).await?;
        Ok::<_, sluice_kube::Error>((api, identity))
    };
    match checked.await {
        Ok((api, identity)) => {
            visit.findings = identity.findings;
            visit.access = Some(identity.access);
            visit.session = identity.user.map(|user| Session { api, user });
        }
        Err(error) => visit.findings.push(Finding::warning(
            endpoint,
            format!("cannot verify the gateway's identity: {error}"),
            "check that the endpoint is a ready kube-apiserver, and that the role system:basic-user is bound",
        )),
    }
    visit
}

/// Checks what all apiservers of a cluster share.
async fn settings(api: &Api, user: &str, needs: &Needs) -> Vec<Finding> {
    let subject = subject(needs);
    let mut findings = rights::check(api, user, needs, &subject).await;
    let of_parents = Box::pin(published_cas::check_parents(api, needs)).await;
    findings.extend(of_parents.unwrap_or_default());
    if needs.sends_token_reviews {
        let alternative = "pass tokens on with spec.identity.passTokens";
        findings.push(identity::tokens_in_audit_log(&needs.spec.name, alternative));
    }
    findings
}
