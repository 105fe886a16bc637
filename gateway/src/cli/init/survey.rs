//! Reads from a cluster what the gateway's configuration must match.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use rustls_pki_types::CertificateDer;
use serde_json::Value;
use sluice_config::EndpointUrl;
use sluice_core::net::FileOrInline;
use sluice_kube::{Limits, Path, Request, Sample};
use sluice_proxy::upstream::{
    Cluster, ClusterSpec, CredentialsSpec, EndpointSpec, EndpointView, ProbeFailure, ProbeState,
    UpstreamError,
};

use super::InitArgs;
use super::authorizers::are_node_and_rbac;
use super::kubeadm::ControlPlaneEndpoint;
use super::sizing::ClusterSize;
use super::swap::Swap;
use super::tls_version::refuses_tls12;
use crate::cli::kubeconfig::{KubeconfigTarget, TargetError};
use crate::direct_api::{Api, items, strings, text};
use crate::live::cache::{self, Unsupported};
use crate::live::identity::{AUTHENTICATION_CONFIG, flag_values};
use crate::live::service::{SERVICE_NAME, has_agents};
use crate::live::{certificates, request_timeout, served_names, until_probed};
use crate::publish::{SERVICE, listed_apiservers, local_address};

/// Every namespace has it.
const ROOT_CA: &str = "/api/v1/namespaces/default/configmaps/kube-root-ca.crt";

/// The metrics of an apiserver with hundreds of CRDs take tens of megabytes. The bytes are those
/// of one line.
const METRICS: Limits = Limits {
    timeout: Duration::from_secs(30),
    bytes: 64 << 10,
};

#[derive(Debug, thiserror::Error)]
pub(super) enum SurveyError {
    #[error("there is no server")]
    NoServer,
    #[error(transparent)]
    Kubeconfig(#[from] TargetError),
    #[error("cannot use {server}, the server in {file}: {problem}")]
    UnusableServer {
        server: Arc<str>,
        file: String,
        problem: String,
    },
    #[error("found no usable apiserver; name them with --apiserver\n  {}", notes.join("\n  "))]
    NoApiserver { notes: Vec<String> },
    #[error("cannot read {0}: {1}")]
    Read(&'static str, sluice_kube::Error),
    #[error("cannot read {0}: {1}; use the kubeconfig of a cluster administrator")]
    Denied(&'static str, sluice_kube::Error),
    #[error(transparent)]
    Request(#[from] sluice_kube::Error),
    #[error(transparent)]
    Cluster(#[from] UpstreamError),
    #[error(transparent)]
    Authority(std::io::Error),
}

/// Where the administrator's credential is.
pub(super) struct Login {
    /// The kubeconfig files, as a list for `KUBECONFIG`.
    pub(super) files: String,
    pub(super) user: String,
}

#[derive(Default)]
pub(super) struct Survey {
    pub(super) endpoints: Vec<String>,
    /// Whether they are those of the `kubernetes` EndpointSlice.
    pub(super) are_published: bool,
    /// Whether the one endpoint is the kubeconfig's server, which may be a load balancer.
    pub(super) has_only_kubeconfig_server: bool,
    pub(super) control_plane_endpoint: Option<ControlPlaneEndpoint>,
    pub(super) swap: Option<Swap>,
    /// `None` if the credential is for another program, such as Rancher.
    pub(super) login: Option<Login>,
    pub(super) server_name: Option<String>,
    /// Verifies the apiservers.
    pub(super) ca: Vec<u8>,
    /// Whether `ca` is the system's bundle, which must never verify clients.
    pub(super) is_ca_public: bool,
    /// Every CA that has been in their `--client-ca-file`.
    pub(super) client_ca: Option<Vec<u8>>,
    /// The lines of `spec.clients` for the client CAs that the site trusts.
    pub(super) client_settings: Vec<&'static str>,
    /// The names and addresses under which clients know the cluster.
    pub(super) names: Vec<String>,
    pub(super) local_address: Option<IpAddr>,
    pub(super) is_anonymous_allowed: bool,
    pub(super) has_constrained_impersonation: bool,
    /// The `--requestheader-*` flags, under their keys in `identity.requestHeaders`.
    pub(super) request_headers: Vec<(&'static str, Vec<String>)>,
    /// Their `--requestheader-allowed-names`; empty for any.
    pub(super) allowed_proxies: Vec<String>,
    pub(super) has_only_node_and_rbac: bool,
    /// The longest `--request-timeout` in seconds, if one is above the default.
    pub(super) request_timeout: Option<u64>,
    pub(super) requires_tls13: bool,
    /// Whether the cluster runs k3s or RKE2, whose `kubernetes` Service must not be moved.
    pub(super) has_agents: bool,
    pub(super) has_service_cidrs: bool,
    pub(super) has_pod_certificates: bool,
    pub(super) has_admission_policies: bool,
    /// Set if the cluster cannot support the watch cache.
    pub(super) no_cache: Option<Unsupported>,
    pub(super) size: ClusterSize,
    /// The apiservers that respond, with the administrator's credential.
    pub(super) reached: Option<ClusterSpec>,
    pub(super) notes: Vec<String>,
}

/// The kubeconfig's server, if it has a DNS name.
fn named_server(url: &str) -> Option<EndpointUrl> {
    let url: EndpointUrl = url.parse().ok()?;
    url.host().parse::<IpAddr>().is_err().then_some(url)
}

async fn probe(spec: ClusterSpec) -> Result<Arc<Cluster>, SurveyError> {
    let cluster = Cluster::spawn(spec)?;
    until_probed(&cluster).await;
    Ok(cluster)
}

/// Why an endpoint cannot be used.
fn problem(endpoint: &EndpointView) -> Option<&str> {
    let is_down = matches!(endpoint.probe, ProbeState::Unready | ProbeState::Unprobed);
    is_down.then(|| endpoint.probe_fault.as_deref().unwrap_or("no response"))
}

/// An object; null if it does not exist.
async fn read(api: &Api, path: &'static str) -> Result<Value, SurveyError> {
    match api.client().get_optional(Path::fixed(path)).await {
        Ok(object) => Ok(object.unwrap_or_default()),
        Err(error) => Err(match error.status() {
            Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => {
                SurveyError::Denied(path, error)
            }
            Some(_) => SurveyError::Read(path, error),
            None => SurveyError::Request(error),
        }),
    }
}

fn unusable(target: &KubeconfigTarget, problem: String) -> SurveyError {
    SurveyError::UnusableServer {
        server: target.server().into(),
        file: target.origin.clone(),
        problem,
    }
}

/// The kubeconfig's server, if the gateway can use it as an endpoint.
async fn as_endpoint(
    args: &InitArgs,
    target: &KubeconfigTarget,
) -> Result<Option<String>, SurveyError> {
    if target.spec.endpoints.is_empty() {
        return Ok(None);
    }
    let cluster = probe(target.spec.clone()).await?;
    let server = cluster.endpoints().pop().ok_or(SurveyError::NoServer)?;
    match problem(&server) {
        None => Ok(Some(server.id.to_string())),
        // It may be a load balancer with a public certificate, which --ca-cert does not verify.
        Some(_) if !target.has_own_ca && args.ca_cert.is_some() => Ok(None),
        Some(problem) => Err(unusable(target, problem.to_owned())),
    }
}

/// How to reach the apiservers behind a server that has its own CA and credentials.
async fn behind(args: &InitArgs, api: &Api, seed: &mut ClusterSpec) -> Result<(), SurveyError> {
    let published = read(api, ROOT_CA).await?;
    let published = Some(text(&published, "/data/ca.crt")).filter(|it| !it.is_empty());
    let published = published.map(|it| FileOrInline::inline(ROOT_CA.into(), it.as_bytes().into()));
    let file = |path: &Option<std::path::PathBuf>| path.clone().map(FileOrInline::from);
    seed.tls.ca_file = file(&args.ca_cert)
        .or(published)
        .or(seed.tls.ca_file.take());
    seed.tls.server_name = None;
    seed.credentials = CredentialsSpec {
        client_cert_file: file(&args.client_cert),
        client_key_file: file(&args.client_key),
        token_file: file(&args.token_file),
    };
    Ok(())
}

impl Survey {
    pub(super) async fn take(
        args: &InitArgs,
        target: KubeconfigTarget,
    ) -> Result<Survey, SurveyError> {
        let server = as_endpoint(args, &target).await?;
        let api = Api::over(target.connect()?);
        let response = api
            .client()
            .send(Request::get(Path::fixed("/version")))
            .await;
        response.map_err(|error| unusable(&target, error.to_string()))?;
        let mut survey = Survey::default();
        let mut seed = target.spec.clone();
        if target.has_path() {
            behind(args, &api, &mut seed).await?;
        } else {
            survey.login = Some(Login {
                files: target.origin.clone(),
                user: target.user.clone(),
            });
        }
        survey.is_ca_public = !target.has_own_ca
            && args.ca_cert.is_none()
            && seed.tls.ca_file == target.spec.tls.ca_file;
        if let Some(ca) = &seed.tls.ca_file {
            survey.ca = ca.read().map_err(SurveyError::Authority)?;
        }
        survey.read_settings(&api).await?;
        Box::pin(survey.read_control_plane_endpoint(&api)).await;
        survey.has_agents = !args.replica.is_empty() && has_agents(&api).await?;
        let mut reached = survey.find(args, &api, &seed, server.as_deref()).await?;
        survey
            .names
            .extend(named_server(target.server()).map(|it| it.host().to_owned()));
        survey.read_names(&reached).await;
        Box::pin(survey.read_cache_support(&reached)).await?;
        Box::pin(survey.read_hardening(&reached)).await?;
        survey.reached = Some(reached.clone());
        reached.credentials = CredentialsSpec::default();
        survey.read_anonymous(reached).await?;
        survey.size = Box::pin(ClusterSize::measure(args, &api)).await;
        Ok(survey)
    }

    /// The administrator's certificate chain, unless a token may have authenticated the requests.
    pub(super) fn proven_chain(&self) -> Option<Vec<CertificateDer<'static>>> {
        let credentials = &self.reached.as_ref()?.credentials;
        let certificate = credentials.client_cert_file.as_ref();
        let certificate = certificate.filter(|_| credentials.token_file.is_none())?;
        Some(certificates::parse(&certificate.read().ok()?))
    }

    pub(super) fn endpoint_urls(&self) -> Vec<EndpointUrl> {
        let all = self.endpoints.iter();
        all.filter_map(|url| url.parse().ok()).collect()
    }

    /// The names that the apiservers have under a key of `identity.requestHeaders`.
    pub(super) fn headers(&self, key: &str) -> &[String] {
        let found = self.request_headers.iter().find(|(it, _)| *it == key);
        found.map_or(&[], |(_, names)| names)
    }

    /// Finds the endpoints, and returns a spec of those that respond.
    async fn find(
        &mut self,
        args: &InitArgs,
        api: &Api,
        seed: &ClusterSpec,
        server: Option<&str>,
    ) -> Result<ClusterSpec, SurveyError> {
        let mut urls: Vec<String> = args.apiserver.iter().map(ToString::to_string).collect();
        let named = server.and_then(named_server);
        // Without the CA or kubeadm, somebody else runs the control plane and replaces its addresses.
        let is_own = args.ca_cert.is_some() || self.control_plane_endpoint.is_some();
        let is_managed = !is_own && named.is_some();
        let reads_slice = urls.is_empty() && !is_managed;
        if reads_slice {
            let listed = listed_apiservers(api).await;
            let listed = listed.map_err(|error| SurveyError::Read("the EndpointSlice", error))?;
            urls = listed.iter().map(|it| format!("https://{it}")).collect();
        }
        if let Some(found) = self.choose(seed, &urls).await? {
            self.are_published = reads_slice;
            self.read_authorizers(&found).await;
            return Ok(found);
        }
        let Some(server) = server else {
            let mut notes = std::mem::take(&mut self.notes);
            notes.push(
                "the kubeconfig's server cannot be an endpoint, because the gateway connects to apiservers directly: without a proxy-url, a path or `as`, and with the cluster's CA".to_owned(),
            );
            return Err(SurveyError::NoApiserver { notes });
        };
        if reads_slice {
            self.notes.push(
                "the cluster publishes no apiserver that this host can reach, so the kubeconfig's server is the only endpoint; list the apiservers with --apiserver".to_owned(),
            );
        }
        // This may be a load balancer, so its flags say nothing about every apiserver.
        let found = if args.apiserver.is_empty() {
            self.has_only_kubeconfig_server = true;
            self.choose(seed, &[server.to_owned()]).await?
        } else {
            None
        };
        found.ok_or_else(|| SurveyError::NoApiserver {
            notes: std::mem::take(&mut self.notes),
        })
    }

    /// A ConfigMap that cannot be read is no reason for `init` to fail.
    async fn read_control_plane_endpoint(&mut self, api: &Api) {
        match ControlPlaneEndpoint::read(api).await {
            Ok(endpoint) => self.control_plane_endpoint = endpoint,
            Err(error) => self.notes.push(format!(
                "cannot find controlPlaneEndpoint in the ConfigMap kubeadm-config: {error}; if the cluster has a load balancer, add its name with --san"
            )),
        }
        let host = self.control_plane_endpoint.as_ref();
        let host = host.map(|endpoint| endpoint.host.to_string());
        self.names.extend(host);
    }

    async fn read_authorizers(&mut self, reached: &ClusterSpec) {
        self.has_only_node_and_rbac =
            reached.endpoints.len() == self.endpoints.len() && are_node_and_rbac(reached).await;
        if !self.has_only_node_and_rbac {
            self.notes.push(
                "not every apiserver's /flagz shows that only Node and RBAC authorize, so the cache sends access reviews; see `authorization` in rules/cache.yaml".to_owned(),
            );
        }
    }

    /// Where the apiservers differ, the gateway allows what any of them does.
    async fn read_hardening(&mut self, reached: &ClusterSpec) -> Result<(), SurveyError> {
        let cluster = Cluster::spawn(reached.clone())?;
        self.requires_tls13 = true;
        for EndpointSpec { url, .. } in &reached.endpoints {
            let refuses = tokio::time::timeout(Limits::SMALL.timeout, refuses_tls12(url));
            self.requires_tls13 &= refuses.await == Ok(Some(true));
            // `check --live` reports a flag that cannot be read.
            if let Ok(api) = Api::connect(&cluster, url).await
                && let Ok(flag) = request_timeout::read(&api).await
            {
                self.request_timeout = self.request_timeout.max(flag);
            }
        }
        Ok(())
    }

    /// Asks each apiserver, since a feed may use any. They differ during an upgrade.
    async fn read_cache_support(&mut self, reached: &ClusterSpec) -> Result<(), SurveyError> {
        let cluster = Cluster::spawn(reached.clone())?;
        for EndpointSpec { url, .. } in &reached.endpoints {
            if let Ok(api) = Api::connect(&cluster, url).await
                && let Some(reason) = cache::unsupported(&api).await
            {
                self.no_cache = Some(reason);
                let note =
                    format!("the cache is off in rules/cache.yaml because of {url}: {reason}");
                self.notes.push(note);
                break;
            }
        }
        Ok(())
    }

    /// Takes `urls` as the endpoints if one of them is an apiserver that responds, and returns a spec
    /// of those that do.
    async fn choose(
        &mut self,
        seed: &ClusterSpec,
        urls: &[String],
    ) -> Result<Option<ClusterSpec>, SurveyError> {
        if urls.is_empty() {
            return Ok(None);
        }
        let mut spec = seed.clone();
        spec.endpoints = urls.iter().cloned().map(EndpointSpec::new).collect();
        let mut cluster = probe(spec.clone()).await?;
        let is_misnamed = |endpoint: &EndpointView| {
            cluster.probe_failure(&endpoint.id) == Some(ProbeFailure::WrongServerName)
        };
        if cluster.endpoints().iter().any(is_misnamed) {
            spec.tls.server_name = Some(SERVICE_NAME.to_owned());
            cluster = probe(spec.clone()).await?;
        }
        let mut endpoints = Vec::new();
        let mut reached = Vec::new();
        for endpoint in cluster.endpoints() {
            let url = endpoint.id.to_string();
            if cluster.is_gateway(&url) {
                self.notes.push(format!("{url} is a gateway, and left out"));
                continue;
            }
            match problem(&endpoint) {
                Some(problem) => self.notes.push(format!("{url}: {problem}")),
                None => reached.push(EndpointSpec::new(url.clone())),
            }
            endpoints.push(url);
        }
        if reached.is_empty() {
            return Ok(None);
        }
        self.endpoints = endpoints;
        spec.endpoints = reached;
        self.server_name.clone_from(&spec.tls.server_name);
        Ok(Some(spec))
    }

    async fn read_settings(&mut self, api: &Api) -> Result<(), SurveyError> {
        let service = read(api, SERVICE).await?;
        let names = ["kubernetes", "kubernetes.default", SERVICE_NAME];
        let names = strings(&service, "/spec/clusterIPs")
            .into_iter()
            .chain(names);
        self.names = names.map(str::to_owned).collect();
        let config = read(api, AUTHENTICATION_CONFIG).await?;
        let client_ca = Some(text(&config, "/data/client-ca-file"));
        self.client_ca = client_ca.filter(|it| !it.is_empty()).map(Vec::from);
        let flags = [
            ("username", "username-headers"),
            ("uid", "uid-headers"),
            ("group", "group-headers"),
            ("extraPrefixes", "extra-headers-prefix"),
        ];
        self.request_headers =
            Vec::from(flags.map(|(key, flag)| (key, flag_values(&config, flag))));
        self.allowed_proxies = flag_values(&config, "allowed-names");
        let networking = read(api, "/apis/networking.k8s.io/v1").await?;
        let mut resources = items(&networking, "/resources").iter();
        self.has_service_cidrs = resources.any(|it| text(it, "/name") == "servicecidrs");
        let certificates = read(api, "/apis/certificates.k8s.io/v1").await?;
        self.has_pod_certificates = items(&certificates, "/resources")
            .iter()
            .any(|resource| text(resource, "/name") == "podcertificaterequests");
        let admission = read(api, "/apis/admissionregistration.k8s.io/v1").await?;
        self.has_admission_policies = items(&admission, "/resources")
            .iter()
            .any(|resource| text(resource, "/name") == "validatingadmissionpolicies");
        let find_gate = |sample: Sample<'_>| {
            self.has_constrained_impersonation |= sample.name == "kubernetes_feature_enabled"
                && sample.label("name") == Some("ConstrainedImpersonation")
                && sample.value() == Some(1);
        };
        let read = api.client_with(METRICS).read_metrics(find_gate).await;
        if read.is_err() {
            self.notes.push(
                "cannot read the feature gates from /metrics; on Kubernetes 1.36 and newer, set clients.constrainedImpersonation".to_owned(),
            );
        }
        Ok(())
    }

    /// The gateway stands in for the apiservers, so its certificate needs their names.
    async fn read_names(&mut self, reached: &ClusterSpec) {
        for EndpointSpec { url, .. } in &reached.endpoints {
            match served_names::of_apiserver(reached, url).await {
                Some(names) => self.names.extend(names),
                None => self.notes.push(format!(
                    "cannot read the names in the certificate of {url}; add them with --san"
                )),
            }
            if self.local_address.is_none() {
                self.local_address = local_address(url).await;
            }
        }
    }

    /// Asks each apiserver, since a load balancer's check must pass if it does at any of them.
    /// `spec` has no credential.
    async fn read_anonymous(&mut self, spec: ClusterSpec) -> Result<(), SurveyError> {
        let cluster = Cluster::spawn(spec.clone())?;
        for EndpointSpec { url, .. } in &spec.endpoints {
            // The apiservers may allow some paths only. They decide each anonymous request themselves.
            for path in ["/api", "/healthz", "/livez", "/readyz"] {
                // An apiserver closes the connection of a client that it could not authenticate.
                let api = Api::connect(&cluster, url).await?;
                let response = api.client().send(Request::get(Path::fixed(path))).await?;
                if response.status != StatusCode::UNAUTHORIZED {
                    self.is_anonymous_allowed = true;
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
