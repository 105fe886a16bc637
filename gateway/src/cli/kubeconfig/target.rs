//! From an operator's kubeconfig to a connection to its Kubernetes cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use sluice_config::EndpointUrl;
use sluice_core::net::material::Material;
use sluice_proxy::upstream::{ClusterSpec, CredentialsSpec};

use super::exec::PluginError;
use super::{Context, Files};
use crate::cli::admin_client::{AdminClientError, Source};

#[derive(Debug, thiserror::Error)]
pub(in crate::cli) enum TargetError {
    #[error("found no kubeconfig; name one, or set KUBECONFIG")]
    NoFile,
    #[error("{path}: {problem}")]
    File { path: String, problem: String },
    #[error("{0} has no current-context; choose one with --context")]
    NoContext(String),
    #[error("{0}: invalid server: {1}")]
    InvalidServer(String, String),
    #[error("{0}: the server must be an https URL")]
    NotHttps(String),
    #[error("{0} has no certificate-authority; add one")]
    NoAuthority(String),
    #[error("{0}: a user with `{1}` is not supported; choose another context with --context")]
    Unsupported(String, &'static str),
    #[error("{file}: the exec plugin {command:?} {error}")]
    Plugin {
        file: String,
        command: String,
        error: PluginError,
    },
}

impl From<AdminClientError> for TargetError {
    /// Drops the advice about the admin API's connection options.
    fn from(error: AdminClientError) -> Self {
        let (path, problem) = match error {
            AdminClientError::File { path, fault, .. } => (path, fault),
            other => ("kubeconfig".to_owned(), other.to_string()),
        };
        TargetError::File { path, problem }
    }
}

/// The cluster of one context, with its user's credential.
pub(in crate::cli) struct Target {
    /// The cluster's name in the kubeconfig.
    pub(in crate::cli) cluster: String,
    /// The files that were read, for messages.
    pub(in crate::cli) origin: String,
    /// Has one endpoint, the kubeconfig's server.
    pub(in crate::cli) spec: ClusterSpec,
}

impl Target {
    /// Reads `files`, which is a file or a list like `KUBECONFIG`; by default, kubectl's files.
    /// `default_ca` applies if the cluster has no CA. Blocks while an exec plugin runs.
    pub(in crate::cli) fn load(
        files: Option<&Path>,
        context: Option<&str>,
        default_ca: Option<&Path>,
    ) -> Result<Self, TargetError> {
        let paths = paths(files);
        if paths.is_empty() {
            return Err(TargetError::NoFile);
        }
        let origin: Vec<_> = paths.iter().map(|it| it.display().to_string()).collect();
        let origin = origin.join(":");
        let files = Files::read(&paths)?;
        let name = context.unwrap_or(files.current_context());
        if name.is_empty() {
            return Err(TargetError::NoContext(origin));
        }
        let mut context = files.context(name)?;
        if let Some(key) = context.unsupported_key {
            return Err(TargetError::Unsupported(origin, key));
        }
        let server = context.server.as_deref().unwrap_or_default();
        let server = match server.parse::<EndpointUrl>() {
            Ok(server) => server.to_string(),
            Err(error) => return Err(TargetError::InvalidServer(origin, error.to_string())),
        };
        if !server.starts_with("https:") {
            return Err(TargetError::NotHttps(origin));
        }
        let ca = context.authority.take().map(material);
        let Some(ca) = ca.or_else(|| default_ca.map(|it| Material::from(it.to_owned()))) else {
            return Err(TargetError::NoAuthority(origin));
        };
        let mut spec = ClusterSpec::new("kubeconfig", [server]);
        spec.credentials = credentials(&mut context, &ca)?;
        spec.tls.ca_file = Some(ca);
        spec.tls.server_name = context.server_name.filter(|it| !it.is_empty());
        spec.health.timeout = Duration::from_secs(5);
        Ok(Target {
            cluster: context.cluster,
            origin,
            spec,
        })
    }
}

/// As in kubectl, missing files in a list are skipped.
fn paths(given: Option<&Path>) -> Vec<PathBuf> {
    let listed = match given {
        Some(file) if file.exists() => return vec![file.to_owned()],
        Some(list) => Some(list.as_os_str().to_owned()),
        None => std::env::var_os("KUBECONFIG"),
    };
    let mut all: Vec<PathBuf> = match listed.filter(|it| !it.is_empty()) {
        Some(list) => std::env::split_paths(&list).collect(),
        None if given.is_some() => Vec::new(),
        None => Vec::from_iter(std::env::home_dir().map(|home| home.join(".kube/config"))),
    };
    // A single named file is kept, so that the error names it.
    if given.is_none() || all.len() > 1 {
        all.retain(|it| it.exists());
    }
    all
}

fn material(source: Source) -> Material {
    match source {
        Source::File(_, path) => Material::from(path),
        Source::Inline(_, path, bytes) => Material::inline(path, bytes.into()),
    }
}

/// As in client-go, a token or certificate in the file takes precedence over a plugin.
fn credentials(context: &mut Context, ca: &Material) -> Result<CredentialsSpec, TargetError> {
    let has_own = context.token.is_some() || context.certificate.is_some();
    let Some((file, plugin)) = context.plugin.take().filter(|_| !has_own) else {
        return Ok(CredentialsSpec {
            client_cert_file: context.certificate.take().map(material),
            client_key_file: context.key.take().map(material),
            token_file: context.token.take().map(material),
        });
    };
    let cluster = json!({
        "server": context.server,
        "tls-server-name": context.server_name,
        "certificate-authority-data": STANDARD.encode(ca.read().unwrap_or_default()),
        "config": context.plugin_config,
    });
    let credential = plugin.run(&file, &cluster);
    let credential = credential.map_err(|error| TargetError::Plugin {
        file: file.display().to_string(),
        command: plugin.command().to_owned(),
        error,
    })?;
    let inline = |text: String| {
        (!text.is_empty()).then(|| Material::inline(file.clone(), text.into_bytes().into()))
    };
    Ok(CredentialsSpec {
        client_cert_file: inline(credential.client_certificate_data),
        client_key_file: inline(credential.client_key_data),
        token_file: inline(credential.token),
    })
}
