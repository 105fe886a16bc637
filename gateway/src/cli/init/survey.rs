//! Reads from a cluster what the gateway's configuration must match.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use rustls_pki_types::ServerName;
use serde_json::Value;
use sluice_config::EndpointUrl;
use sluice_core::net::material::Material;
use sluice_core::net::tls::{Pem, client_config};
use sluice_kube::{Limits, Path, Request};
use sluice_proxy::upstream::{
    Cluster, ClusterSpec, CredentialsSpec, EndpointSpec, EndpointView, ProbeFailure, ProbeState,
    UpstreamError,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use x509_parser::extensions::GeneralName;

use super::InitArgs;
use crate::cli::admin_client::Source;
use crate::cli::kubeconfig::Context;
use crate::direct_api::{Api, strings, text};
use crate::live::identity::{AUTHENTICATION_CONFIG, flag_values};
use crate::live::service::{SERVICE, SERVICE_NAME};
use crate::live::until_probed;
use crate::publish::{Slice, local_address};

/// The metrics of an apiserver with hundreds of CRDs take tens of megabytes.
const METRICS: Limits = Limits {
    timeout: Duration::from_secs(30),
    bytes: 128 << 20,
};

#[derive(Debug, thiserror::Error)]
pub(super) enum SurveyError {
    #[error("{}: invalid server: {reason}", file.display())]
    InvalidServer { file: PathBuf, reason: String },
    #[error("{}: the server must be an https URL", .0.display())]
    NotHttps(PathBuf),
    #[error("{} has no certificate-authority; add one", .0.display())]
    NoAuthority(PathBuf),
    #[error("there is no server")]
    NoServer,
    #[error("cannot use {server}, the server in {}: {problem}", file.display())]
    UnusableServer {
        server: Arc<str>,
        file: PathBuf,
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

#[derive(Default)]
pub(super) struct Survey {
    pub(super) endpoints: Vec<String>,
    /// Whether they are those of the `kubernetes` EndpointSlice.
    pub(super) are_published: bool,
    pub(super) server_name: Option<String>,
    /// Verifies the apiservers.
    pub(super) ca: Vec<u8>,
    /// Their `--client-ca-file`.
    pub(super) client_ca: Option<Vec<u8>>,
    /// The names and addresses under which clients know the cluster.
    pub(super) names: Vec<String>,
    pub(super) local_address: Option<IpAddr>,
    pub(super) is_anonymous_allowed: bool,
    pub(super) has_constrained_impersonation: bool,
    /// The `--requestheader-*` flags, under their keys in `identity.requestHeaders`.
    pub(super) request_headers: Vec<(&'static str, Vec<String>)>,
    pub(super) notes: Vec<String>,
}

/// The kubeconfig's way to the cluster.
fn seed(args: &InitArgs, context: Context) -> Result<ClusterSpec, SurveyError> {
    let file = || args.kubeconfig.clone();
    let material = |source: Source| match source {
        Source::File(_, path) => Material::from(path),
        Source::Inline(_, path, bytes) => Material::inline(path, bytes.into()),
    };
    let server = context.server.unwrap_or_default().parse::<EndpointUrl>();
    let server = server.map_err(|error| SurveyError::InvalidServer {
        file: file(),
        reason: error.to_string(),
    })?;
    let server = server.to_string();
    if !server.starts_with("https:") {
        return Err(SurveyError::NotHttps(file()));
    }
    let ca = context.authority.map(material);
    let ca = ca.or_else(|| args.ca_cert.clone().map(Material::from));
    let ca = ca.ok_or_else(|| SurveyError::NoAuthority(file()))?;
    let mut spec = ClusterSpec::new("kubeconfig", [server]);
    spec.tls.ca_file = Some(ca);
    spec.tls.server_name = context.server_name.filter(|it| !it.is_empty());
    spec.credentials = CredentialsSpec {
        client_cert_file: context.certificate.map(material),
        client_key_file: context.key.map(material),
        token_file: context.token.map(material),
    };
    spec.health.timeout = Duration::from_secs(5);
    Ok(spec)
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

impl Survey {
    pub(super) async fn take(args: &InitArgs, context: Context) -> Result<Survey, SurveyError> {
        let seed = seed(args, context)?;
        let cluster = probe(seed.clone()).await?;
        let server = cluster.endpoints().pop().ok_or(SurveyError::NoServer)?;
        if let Some(problem) = problem(&server) {
            return Err(SurveyError::UnusableServer {
                server: Arc::clone(&server.id),
                file: args.kubeconfig.clone(),
                problem: problem.to_owned(),
            });
        }
        let api = Api::connect(&cluster, &server.id).await?;
        let mut survey = Survey::default();
        if let Some(ca) = &seed.tls.ca_file {
            survey.ca = ca.read().map_err(SurveyError::Authority)?;
        }
        survey.read_settings(&api).await?;
        let given = args.apiserver.iter().map(ToString::to_string);
        let mut urls: Vec<String> = given.collect();
        let mut found = None;
        if urls.is_empty() {
            let slice = Slice::read(&api).await;
            let slice = slice.map_err(|error| SurveyError::Read("the EndpointSlice", error))?;
            let listed = slice.listed.iter().filter(|_| !slice.is_of_gateways);
            urls = listed.map(|it| format!("https://{it}")).collect();
            found = survey.choose(&seed, &urls).await?;
            survey.are_published = found.is_some();
            if found.is_none() {
                urls = vec![server.id.to_string()];
                survey.notes.push(
                    "the cluster publishes no apiserver that this host can reach, so the kubeconfig's server is the only endpoint; list the apiservers with --apiserver".to_owned(),
                );
            }
        }
        if found.is_none() {
            found = survey.choose(&seed, &urls).await?;
        }
        let Some(mut reached) = found else {
            return Err(SurveyError::NoApiserver {
                notes: survey.notes,
            });
        };
        survey.read_names(&reached).await;
        reached.credentials = CredentialsSpec::default();
        survey.read_anonymous(reached).await?;
        Ok(survey)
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
        let is_misnamed = |it: &EndpointView| {
            cluster.probe_failure(&it.id) == Some(ProbeFailure::WrongServerName)
        };
        if cluster.endpoints().iter().any(is_misnamed) {
            spec.tls.server_name = Some(SERVICE_NAME.to_owned());
            cluster = probe(spec.clone()).await?;
        }
        let (mut endpoints, mut reached) = (Vec::new(), Vec::new());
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
        (self.endpoints, spec.endpoints) = (endpoints, reached);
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
        if self.client_ca.is_none() {
            self.notes.push(
                "the cluster does not publish its client CA, so tls/client-ca.crt is the kubeconfig's CA".to_owned(),
            );
        }
        let flags = [
            ("username", "username-headers"),
            ("uid", "uid-headers"),
            ("group", "group-headers"),
            ("extraPrefixes", "extra-headers-prefix"),
        ];
        self.request_headers =
            Vec::from(flags.map(|(key, flag)| (key, flag_values(&config, flag))));
        let request = Request::get(Path::fixed("/metrics")).accept("text/plain");
        match api.client_with(METRICS).send(request).await {
            Ok(metrics) if metrics.status.is_success() => {
                let gate = r#"kubernetes_feature_enabled{name="ConstrainedImpersonation""#;
                let is_on = |line: &str| line.starts_with(gate) && line.ends_with(" 1");
                let metrics = String::from_utf8_lossy(&metrics.body);
                self.has_constrained_impersonation = metrics.lines().any(is_on);
            }
            _ => self.notes.push(
                "cannot read the feature gates from /metrics; on Kubernetes 1.36 and newer, set clients.constrainedImpersonation".to_owned(),
            ),
        }
        Ok(())
    }

    /// The gateway stands in for the apiservers, so its certificate needs their names.
    async fn read_names(&mut self, reached: &ClusterSpec) {
        for EndpointSpec { url, .. } in &reached.endpoints {
            let reading = tokio::time::timeout(reached.health.timeout, self.names_of(url));
            match reading.await {
                Ok(Some(names)) => self.names.extend(names),
                _ => self.notes.push(format!(
                    "cannot read the names in the certificate of {url}; add them with --san"
                )),
            }
            if self.local_address.is_none() {
                self.local_address = local_address(url).await;
            }
        }
    }

    async fn names_of(&self, url: &str) -> Option<Vec<String>> {
        let url: EndpointUrl = url.parse().ok()?;
        let ca = Pem {
            file: "ca.crt".as_ref(),
            text: &self.ca,
        };
        let connector = TlsConnector::from(Arc::new(client_config(ca, None).ok()?));
        let name = self.server_name.as_deref().unwrap_or(url.host());
        let name = ServerName::try_from(name.to_owned()).ok()?;
        let tcp = TcpStream::connect((url.host(), url.port())).await.ok()?;
        let stream = connector.connect(name, tcp).await.ok()?;
        let leaf = stream.get_ref().1.peer_certificates()?.first()?;
        let (_, leaf) = x509_parser::parse_x509_certificate(leaf).ok()?;
        let names = &leaf.subject_alternative_name().ok()??.value.general_names;
        let names = names.iter().filter_map(|name| match *name {
            GeneralName::DNSName(name) => Some(name.to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                let ip = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                ip.ok().map(|it| it.to_string())
            }
            _ => None,
        });
        Some(names.collect())
    }

    /// `spec` has no credential.
    async fn read_anonymous(&mut self, spec: ClusterSpec) -> Result<(), SurveyError> {
        let url = spec.endpoints.first().map(|it| it.url.clone());
        let cluster = Cluster::spawn(spec)?;
        let api = Api::connect(&cluster, &url.unwrap_or_default()).await?;
        let get = |path| api.client().send(Request::get(Path::fixed(path)));
        self.is_anonymous_allowed = get("/api").await?.status != StatusCode::UNAUTHORIZED;
        // Impersonating the anonymous user would get around the apiserver's list of paths.
        if !self.is_anonymous_allowed && get("/healthz").await?.status.is_success() {
            self.notes.push(
                "the cluster allows anonymous requests on some paths only; the gateway allows none, so use /readyz on its admin listener for health checks".to_owned(),
            );
        }
        Ok(())
    }
}
