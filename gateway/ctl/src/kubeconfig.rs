//! Reads the address and credentials of one context from kubeconfig files.
//!
//! As in kubectl, the first file that defines a name wins, and paths are relative to their file.

mod balancers;
mod connection;
mod direct;
mod exec;
mod replicas;
mod target;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use sluice_core::text_file;

use self::exec::Plugin;
use super::admin_client::{AdminClientError, Source};

pub use self::balancers::Balancers;
pub use self::connection::Connection;
pub use self::direct::RecordedApiservers;
pub use self::replicas::{Removal, ReplicaList};
pub use self::target::{KubeconfigTarget, TargetError};

/// The context that admin commands use unless another is named.
pub(super) const ADMIN_CONTEXT: &str = "sluice-admin";

const FLAG: &str = "--kubeconfig";

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Kubeconfig {
    current_context: Option<String>,
    contexts: Option<Vec<Named<Names>>>,
    clusters: Option<Vec<Named<Cluster>>>,
    users: Option<Vec<Named<User>>>,
}

#[derive(Deserialize)]
struct Named<T> {
    name: String,
    #[serde(alias = "context", alias = "cluster", alias = "user")]
    value: Option<T>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Names {
    cluster: String,
    user: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Cluster {
    server: Option<String>,
    tls_server_name: Option<String>,
    proxy_url: Option<String>,
    certificate_authority: Option<String>,
    certificate_authority_data: Option<String>,
    insecure_skip_tls_verify: bool,
    extensions: Option<Vec<Extension>>,
}

impl Cluster {
    fn extension(&self, name: &str) -> Option<&serde_json::Value> {
        let mut all = self.extensions.iter().flatten();
        all.find(|entry| entry.name == name)?.extension.as_ref()
    }
}

#[derive(Deserialize)]
struct Extension {
    name: String,
    extension: Option<serde_json::Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct User {
    client_certificate: Option<String>,
    client_certificate_data: Option<String>,
    client_key: Option<String>,
    client_key_data: Option<String>,
    token: Option<String>,
    #[serde(rename = "tokenFile")]
    token_file: Option<String>,
    exec: Option<Plugin>,
    #[serde(rename = "as")]
    as_user: Option<String>,
    as_uid: Option<String>,
    as_groups: Option<Vec<String>>,
    as_user_extra: Option<BTreeMap<String, Vec<String>>>,
    username: Option<String>,
    auth_provider: Option<serde::de::IgnoredAny>,
}

impl User {
    /// The names and values of its `Impersonate-*` headers.
    fn impersonation(&self) -> Vec<(String, String)> {
        let header = |name: &str, value: &String| (format!("impersonate-{name}"), value.clone());
        let mut all = Vec::from_iter(self.as_user.iter().map(|it| header("user", it)));
        all.extend(self.as_uid.iter().map(|it| header("uid", it)));
        all.extend(
            self.as_groups
                .iter()
                .flatten()
                .map(|it| header("group", it)),
        );
        for (key, values) in self.as_user_extra.iter().flatten() {
            let name = format!("extra-{}", utf8_percent_encode(key, NON_ALPHANUMERIC));
            all.extend(values.iter().map(|it| header(&name, it)));
        }
        all.retain(|(_, value)| !value.is_empty());
        all
    }
}

/// A user's exec plugin, and the kubeconfig that names it.
struct ExecLogin {
    file: PathBuf,
    plugin: Plugin,
}

/// The settings of one context.
#[derive(Default)]
pub(super) struct Context {
    /// The name of its cluster.
    pub(super) cluster: String,
    /// The name of its user.
    user: String,
    pub(super) server: Option<String>,
    /// The admin addresses of all replicas, if the cluster lists them.
    pub(super) replicas: Vec<String>,
    pub(super) balancers: Balancers,
    pub(super) server_name: Option<String>,
    pub(super) authority: Option<Source>,
    pub(super) certificate: Option<Source>,
    pub(super) key: Option<Source>,
    pub(super) token: Option<Source>,
    /// The error to report unless flags give other credentials.
    pub(super) unsupported_login: Option<AdminClientError>,
    /// Only [`KubeconfigTarget`] runs it.
    plugin: Option<ExecLogin>,
    plugin_config: Option<serde_json::Value>,
    /// Only [`KubeconfigTarget`] follows these two.
    proxy: Option<String>,
    impersonation: Vec<(String, String)>,
    /// A setting of the user that [`KubeconfigTarget`] cannot follow.
    unsupported_key: Option<&'static str>,
}

pub(super) struct Files(Vec<(PathBuf, Kubeconfig)>);

impl Files {
    pub(super) fn read(paths: &[PathBuf]) -> Result<Self, AdminClientError> {
        let read = |path: &PathBuf| {
            let text = text_file::read(path).map_err(|it| error(path, it.to_string()))?;
            let parsed =
                serde_saphyr::from_str::<Option<Kubeconfig>>(&text).map_err(|invalid| {
                    // The parser's message quotes the file, which holds keys and tokens.
                    let line = invalid
                        .location()
                        .map(|at| format!(" at line {}", at.line()));
                    error(
                        path,
                        format!("not a valid kubeconfig{}", line.unwrap_or_default()),
                    )
                })?;
            Ok((path.clone(), parsed.unwrap_or_default()))
        };
        paths.iter().map(read).collect::<Result<_, _>>().map(Files)
    }

    /// [`ADMIN_CONTEXT`] if there is one, else the current context.
    pub(super) fn default_context(&self) -> &str {
        if self.find(|it| &it.contexts, ADMIN_CONTEXT).is_some() {
            return ADMIN_CONTEXT;
        }
        self.current_context()
    }

    /// Empty if no file has one.
    pub(super) fn current_context(&self) -> &str {
        let all = self.0.iter().map(|(_, it)| it.current_context.as_deref());
        all.flatten().find(|it| !it.is_empty()).unwrap_or_default()
    }

    fn find<T>(&self, list: List<T>, name: &str) -> Option<(&Path, &T)> {
        self.0.iter().find_map(|(path, file)| {
            let found = list(file).iter().flatten().find(|it| it.name == name)?;
            Some((path.as_path(), found.value.as_ref()?))
        })
    }

    fn require<T>(
        &self,
        kind: &str,
        list: List<T>,
        name: &str,
    ) -> Result<(&Path, &T), AdminClientError> {
        self.find(list, name).ok_or_else(|| {
            let all = self.0.iter().flat_map(|(_, it)| list(it).iter().flatten());
            let known: Vec<&str> = all.map(|it| it.name.as_str()).collect();
            let first = self.0.first().map(|(path, _)| path.as_path());
            error(
                first.unwrap_or(Path::new("~/.kube/config")),
                format!(
                    "there is no {kind} named {name:?}; known: [{}]",
                    known.join(", ")
                ),
            )
        })
    }

    pub(super) fn context(&self, name: &str) -> Result<Context, AdminClientError> {
        let (_, names) = self.require("context", |it| &it.contexts, name)?;
        let (file, cluster) = self.require("cluster", |it| &it.clusters, &names.cluster)?;
        if cluster.insecure_skip_tls_verify {
            let problem = "insecure-skip-tls-verify is not supported; set certificate-authority";
            return Err(error(file, problem.to_owned()));
        }
        let mut context = Context {
            cluster: names.cluster.clone(),
            user: names.user.clone(),
            server: cluster.server.clone(),
            server_name: cluster.tls_server_name.clone(),
            proxy: cluster.proxy_url.clone().filter(|it| !it.is_empty()),
            authority: source(
                file,
                "certificate-authority",
                &cluster.certificate_authority,
                &cluster.certificate_authority_data,
            )?,
            ..Context::default()
        };
        if let Some(extension) = cluster.extension(replicas::EXTENSION) {
            let problem = || format!("{} needs `servers`, a list of URLs", replicas::EXTENSION);
            context.replicas =
                replicas::servers(extension).ok_or_else(|| error(file, problem()))?;
        }
        if let Some(extension) = cluster.extension(balancers::EXTENSION) {
            let invalid = |why| error(file, format!("{}: {why}", balancers::EXTENSION));
            context.balancers = Balancers::read(extension, file).map_err(invalid)?;
        }
        if names.user.is_empty() {
            return Ok(context);
        }
        let (file, user) = self.require("user", |it| &it.users, &names.user)?;
        let path = &user.client_certificate;
        let data = &user.client_certificate_data;
        context.certificate = source(file, "client-certificate", path, data)?;
        context.key = source(file, "client-key", &user.client_key, &user.client_key_data)?;
        let inline = |token: &String| Source::Inline(FLAG, file.to_owned(), token.clone().into());
        context.token = source(file, "tokenFile", &user.token_file, &None)?
            .or_else(|| user.token.as_ref().filter(|it| !it.is_empty()).map(inline));
        context.plugin = user.exec.clone().map(|plugin| ExecLogin {
            file: file.to_owned(),
            plugin,
        });
        context.plugin_config = cluster
            .extension("client.authentication.k8s.io/exec")
            .cloned();
        context.impersonation = user.impersonation();
        let has_password = user.username.as_ref().is_some_and(|it| !it.is_empty());
        let provider = user.auth_provider.map(|_| "auth-provider");
        context.unsupported_key = provider.or(has_password.then_some("username"));
        if user.exec.is_some() || user.auth_provider.is_some() {
            let problem = format!(
                "user {:?} logs in with a plugin, which is not supported; use a client certificate \
                 or a token",
                names.user
            );
            context.unsupported_login = Some(error(file, problem));
        }
        Ok(context)
    }
}

type List<T> = fn(&Kubeconfig) -> &Option<Vec<Named<T>>>;

fn source(
    file: &Path,
    key: &'static str,
    path: &Option<String>,
    data: &Option<String>,
) -> Result<Option<Source>, AdminClientError> {
    if let Some(data) = data.as_deref().filter(|it| !it.is_empty()) {
        let decoded = STANDARD.decode(data.split_whitespace().collect::<String>());
        let decoded = decoded.map_err(|_| error(file, format!("{key}-data is not base64")))?;
        return Ok(Some(Source::Inline(FLAG, file.to_owned(), decoded)));
    }
    let path = path.as_deref().filter(|it| !it.is_empty());
    Ok(path.map(|path| Source::File(key, file.with_file_name("").join(path))))
}

fn error(file: &Path, fault: String) -> AdminClientError {
    AdminClientError::File {
        flag: FLAG,
        path: file.display().to_string(),
        fault,
    }
}
