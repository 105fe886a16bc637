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
mod checklist;
pub(crate) mod client_cas;
pub(crate) mod control_plane;
pub(crate) mod identity;
mod kept_claims;
mod monitor;
pub(crate) mod network_policies;
mod orphans;
mod owners;
pub(crate) mod pods;
pub(crate) mod probe_coverage;
mod published_cas;
mod published_headers;
pub(crate) mod request_timeout;
pub(crate) mod rights;
pub(crate) mod saved_feeds;
pub(crate) mod served_names;
pub(crate) mod service;
mod sessions;
mod stalled_sets;
pub(crate) mod status;
pub(crate) mod token;
mod versions;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use sluice_core::net::{FileOrInline, Networks};
use sluice_core::runtime::clock;
use sluice_proxy::upstream::{
    Access, Cluster, ClusterSpec, EndpointView, ProbeFailure, ProbeState, UpstreamError,
};

use self::certificates::CertificateFile;
use self::client_cas::ClientCaFiles;
use self::rights::Role;
use crate::direct_api::{Api, count_nodes};

pub(crate) use monitor::{monitor, readiness};
pub(crate) use sessions::{COMMAND_TIMEOUT, Sessions};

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

    pub(crate) fn warning(
        subject: &str,
        problem: impl Into<String>,
        fix: impl Into<String>,
    ) -> Self {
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
    /// The warnings that can wait until production. They are not displayed with the others.
    pub(crate) checklist: Vec<Finding>,
    /// The URLs of all endpoints, whether or not they respond.
    pub(crate) endpoints: Vec<Arc<str>>,
    /// The nodes that could be counted.
    pub(crate) nodes: u64,
}

impl Report {
    pub(crate) fn of(findings: Vec<Finding>) -> Self {
        Report {
            findings,
            ..Report::default()
        }
    }

    /// Adds the result of another cluster.
    pub(crate) fn merge(&mut self, other: Report) {
        self.passed.extend(other.passed);
        self.findings.extend(other.findings);
        self.checklist.extend(other.checklist);
        self.endpoints.extend(other.endpoints);
        self.nodes = self.nodes.saturating_add(other.nodes);
    }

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
                plain(&finding.subject),
                plain(&finding.problem)
            )?;
            writeln!(f, "  fix: {}", plain(&finding.fix))?;
        }
        Ok(())
    }
}

/// Waits until every endpoint of a new cluster has had its first health check.
pub(crate) async fn until_probed(cluster: &Cluster) {
    until_probed_within(cluster, PROBED_MAX).await;
}

async fn until_probed_within(cluster: &Cluster, limit: Duration) {
    let until = clock::now() + limit;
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
    let limit = PROBED_MAX + spec.health.timeout;
    until_probed_within(cluster, limit).await;
    if spec.discovery.is_some() {
        // Discovery does not report when it is done; it needs one request.
        tokio::time::sleep(Duration::from_secs(1)).await;
        until_probed_within(cluster, limit).await;
    }
}

/// Checks everything once, at every endpoint that responds.
pub(crate) async fn check(
    needs: &Needs,
    feeds: &[sluice_cache::FeedStatus],
) -> Result<Report, UpstreamError> {
    let sessions = Sessions::open(needs).await?;
    let cluster = &sessions.cluster;
    let subject = subject(needs);
    let mut report = Report::of(certificates::check_all(&needs.certificates, clock::wall()));
    report.findings.extend(sessions.unreached.iter().cloned());
    report.endpoints = Vec::from_iter(cluster.endpoints().into_iter().map(|view| view.id));
    for visit in &sessions.visits {
        Box::pin(check_endpoint(visit, needs, &mut report)).await;
    }
    let of_cas = Box::pin(client_cas::check(cluster, needs)).await;
    report.findings.extend(of_cas);
    let Some(Session { api, user }) = sessions.first() else {
        return Ok(report);
    };
    let all = sessions.connected();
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
        Box::pin(served_names::check(api, entry, needs, &mut report)).await;
        Box::pin(pods::check(&all, entry, &needs.spec, &mut report)).await;
    }
    Box::pin(cache::check(api, needs, feeds, &subject, &mut report)).await;
    let advice = Box::pin(checklist::check(&all, api, needs)).await;
    report.checklist.extend(advice);
    report.nodes = count_nodes(api.client()).await.unwrap_or(0);
    Ok(report)
}

/// Checks what can differ between the apiservers of a cluster.
async fn check_endpoint(visit: &Visit, needs: &Needs, report: &mut Report) {
    report.findings.extend(visit.findings.iter().cloned());
    let Some(Session { api, user }) = &visit.session else {
        return;
    };
    let endpoint = &visit.endpoint;
    if !visit.findings.iter().any(|finding| finding.is_error) {
        let line = format!("{endpoint} authenticates the gateway as {user}");
        report.passed.push(line);
    }
    let of_timeout = request_timeout::check(api, endpoint, needs).await;
    report.findings.extend(of_timeout);
    if needs.impersonates_clients {
        let finding = Box::pin(audit_policy::check(api, endpoint)).await;
        report.findings.extend(finding);
    }
    if needs.authorizes_locally {
        let finding = authorizers::check(api, endpoint).await;
        report.findings.extend(finding);
    }
    Box::pin(cache::check_support(api, endpoint, &needs.cache, report)).await;
}

/// Checks only the gateway's permissions. One that cannot be verified is an error.
pub(crate) async fn check_rights(needs: &Needs) -> Result<Report, UpstreamError> {
    let sessions = Sessions::open(needs).await?;
    let subject = subject(needs);
    let Some(Session { api, user }) = sessions.first() else {
        let mut findings = sessions.failures();
        let problem = "cannot verify the gateway's permissions at any apiserver";
        let fix = "correct the problems above";
        findings.push(Finding::error(&subject, problem, fix));
        return Ok(Report::of(findings));
    };
    let findings = rights::check(api, user, needs, &subject).await;
    let mut report = Report::of(findings.unwrap_or_else(|unknown| {
        vec![Finding {
            is_error: true,
            ..unknown
        }]
    }));
    if report.errors() == 0 {
        let line = format!("{subject}: {user} has every permission that the gateway needs");
        report.passed.push(line);
    }
    Ok(report)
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
pub(crate) struct Session {
    pub(crate) api: Api,
    /// The gateway's user name.
    pub(crate) user: String,
}

/// `timeout` applies to each request, also on the sessions that are returned.
async fn visit_all(
    cluster: &Cluster,
    needs: &Needs,
    endpoints: &[Arc<str>],
    timeout: Duration,
) -> Vec<Visit> {
    let visits = endpoints.iter();
    join_all(visits.map(|endpoint| visit(cluster, needs, endpoint, timeout))).await
}

async fn visit(cluster: &Cluster, needs: &Needs, endpoint: &Arc<str>, timeout: Duration) -> Visit {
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
        let mut api = connected?;
        api.limits.timeout = timeout;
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
    let of_rights = rights::check(api, user, needs, &subject).await;
    let mut findings = of_rights.unwrap_or_else(|unknown| vec![unknown]);
    let of_parents = Box::pin(published_cas::check_parents(api, needs)).await;
    findings.extend(of_parents.unwrap_or_default());
    if needs.sends_token_reviews {
        let alternative = "pass tokens on with spec.identity.passTokens";
        findings.push(identity::tokens_in_audit_log(&needs.spec.name, alternative));
    }
    findings
}
