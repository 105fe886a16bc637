//! The connection options of admin commands.
//!
//! Each setting comes from its flag, else its environment variable, else a kubeconfig context, else
//! the development directory.

use std::path::{Path, PathBuf};

use super::admin_client::{AdminClient, AdminClientError, ClientIdentity, Credentials, Source};
use super::fleet::{Fleet, REPLICAS_MAX, Service, ServiceName};
use super::kubeconfig::{self, ADMIN_CONTEXT};

const DEV_SERVER: &str = "https://127.0.0.1:9443";
const DEV_PKI: &str = ".sluice/pki";
const DEV_LOCK: &str = ".sluice/dev.lock";
const DEV_KUBECONFIG: &str = ".sluice/kubeconfig";
const SITE_KUBECONFIG: &str = "site/admin.kubeconfig";

/// Where the admin API is, and who calls it.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(about = None, long_about = None)]
pub struct ConnectionArgs {
    /// Address of the admin API. Repeat it, or use commas, for several replicas. Default: from the
    /// kubeconfig, or port 9443 on this machine.
    #[arg(long, global = true, help_heading = HEADING, env = "SLUICE_ADMIN", value_name = "URL")]
    #[arg(value_delimiter = ',')]
    server: Vec<String>,
    /// Use all pods of this admin Service, through `kubectl port-forward`.
    #[arg(long, global = true, help_heading = HEADING, value_name = "NAMESPACE/NAME")]
    #[arg(env = "SLUICE_SERVICE")]
    service: Option<ServiceName>,
    /// With --service: use only this pod.
    #[arg(long, global = true, help_heading = HEADING, value_name = "NAME")]
    pod: Option<String>,
    /// With --service: kubectl's context. Default: its current context.
    #[arg(long, global = true, help_heading = HEADING, value_name = "NAME")]
    #[arg(env = "SLUICE_KUBE_CONTEXT")]
    kube_context: Option<String>,
    /// CA certificates for verifying the admin API, as PEM.
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    #[arg(env = "SLUICE_CERTIFICATE_AUTHORITY")]
    certificate_authority: Option<PathBuf>,
    /// Client certificate, as PEM.
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    #[arg(env = "SLUICE_CLIENT_CERTIFICATE")]
    client_certificate: Option<PathBuf>,
    /// Key of the client certificate, as PEM.
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    #[arg(env = "SLUICE_CLIENT_KEY")]
    client_key: Option<PathBuf>,
    /// File with a bearer token, to use instead of a client certificate. A token has at most the read-only role.
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    #[arg(env = "SLUICE_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// Name to verify the server's certificate against. Default: the host of the address.
    #[arg(long, global = true, help_heading = HEADING, value_name = "NAME")]
    #[arg(env = "SLUICE_TLS_SERVER_NAME")]
    tls_server_name: Option<String>,
    /// Kubeconfig with a context for the admin API. Default: that of `make run`, else kubectl's, else
    /// site/admin.kubeconfig.
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    #[arg(env = "SLUICE_KUBECONFIG")]
    kubeconfig: Option<PathBuf>,
    /// Context in the kubeconfig. Default: sluice-admin.
    #[arg(long, global = true, help_heading = HEADING, value_name = "NAME")]
    #[arg(env = "SLUICE_CONTEXT")]
    context: Option<String>,
}

const HEADING: &str = "Connection options";

/// The operator's copy of a directory that `sluice init` wrote.
pub struct Site {
    /// The directory.
    pub dir: PathBuf,
    /// Whether the kubeconfig is that of `init --replica`.
    pub lists_replicas: bool,
}

impl ConnectionArgs {
    /// The settings of one kubeconfig, without the environment.
    pub fn of_kubeconfig(file: &Path) -> Self {
        ConnectionArgs {
            kubeconfig: Some(file.to_owned()),
            ..ConnectionArgs::default()
        }
    }

    /// The site whose admin CA these options use, so never that of another gateway. The pods of a
    /// Service have none, because their files come from the chart.
    ///
    /// # Errors
    /// If the kubeconfig cannot be read.
    pub fn site(&self) -> Result<Option<Site>, AdminClientError> {
        let context = self.kubeconfig_context()?.unwrap_or_default();
        let dir = match (&self.certificate_authority, &context.authority) {
            _ if self.service.is_some() => None,
            (Some(ca), _) | (None, Some(Source::File(_, ca))) => ca
                .ancestors()
                .nth(2)
                .filter(|_| ca.ends_with("tls/admin-ca.crt")),
            (None, Some(Source::Inline(_, file, _))) => {
                file.parent().filter(|_| file.ends_with("admin.kubeconfig"))
            }
            (None, None) => None,
        };
        let dir = dir.filter(|dir| dir.join("sluice.yaml").exists() && dir.join("rules").exists());
        Ok(dir.map(|dir| Site {
            dir: dir.to_owned(),
            lists_replicas: !context.replicas.is_empty(),
        }))
    }

    /// The options for a push, in which a site comes before a context that nobody named. Such a
    /// context may belong to another copy of the site, and has only one of its replicas.
    ///
    /// # Errors
    /// If the kubeconfig cannot be read.
    pub fn preferring_site(&self) -> Result<Self, AdminClientError> {
        let is_named = self.kubeconfig.is_some() || self.context.is_some();
        let is_beside_dev_server = Path::new(DEV_PKI).is_dir() && !has_dev_server_stopped();
        let mut options = self.clone();
        if is_named || self.has_credential_flags() || is_beside_dev_server {
            return Ok(options);
        }
        if Path::new("site/sluice.yaml").exists() {
            options.kubeconfig = Some(SITE_KUBECONFIG.into());
        } else if let Some(site) = self.site()?.filter(|site| !site.lists_replicas) {
            let own = site.dir.join("admin.kubeconfig");
            if self.server.is_empty() && own.is_file() {
                let context = Self::of_kubeconfig(&own).kubeconfig_context()?;
                options.server = context.unwrap_or_default().replicas;
            }
        }
        Ok(options)
    }

    fn has_credential_flags(&self) -> bool {
        let files = [
            &self.certificate_authority,
            &self.client_certificate,
            &self.client_key,
            &self.token_file,
        ];
        files.iter().any(|file| file.is_some())
    }

    /// All replicas that the options name. Nothing is contacted yet.
    ///
    /// # Errors
    /// If an address is invalid, or a kubeconfig or credential cannot be read.
    pub fn open_all(&self) -> Result<Fleet, AdminClientError> {
        let invalid = |message: &str| AdminClientError::Refused {
            code: http::StatusCode::BAD_REQUEST,
            reason: "invalid connection options".to_owned(),
            message: message.to_owned(),
        };
        if let Some(name) = self.service.clone() {
            if !self.server.is_empty() {
                return Err(invalid(
                    "set --server (SLUICE_ADMIN) or --service (SLUICE_SERVICE), not both",
                ));
            }
            let context = self.kube_context.clone();
            let pod = self.pod.clone();
            let client = self.open_first(self.kubeconfig_context()?)?;
            let service = Service::new(name, context, pod, client);
            return Ok(Fleet::of_service(service));
        }
        if self.pod.is_some() {
            return Err(invalid("--pod needs --service"));
        }
        let context = self.kubeconfig_context()?;
        let servers = match &context {
            Some(context) if self.server.is_empty() => context.replicas.clone(),
            _ => self.server.clone(),
        };
        if servers.len() > REPLICAS_MAX {
            return Err(invalid(&format!("more than {REPLICAS_MAX} addresses")));
        }
        let first = self.open_first(context)?;
        // The fleet drops the repetition of the first address.
        let others = servers.iter().map(|it| first.at(it.trim()));
        let others = others.collect::<Result<Vec<_>, _>>()?;
        Ok(Fleet::of_clients(std::iter::once(first).chain(others)))
    }

    /// The kubeconfig's load balancers, unless options replace its replicas.
    pub(crate) fn balancers(&self) -> Result<kubeconfig::Balancers, AdminClientError> {
        let context = self.kubeconfig_context()?;
        let context = context.filter(|_| !self.names_replicas());
        Ok(context.unwrap_or_default().balancers)
    }

    /// Whether options replace the kubeconfig's replicas.
    pub(crate) fn names_replicas(&self) -> bool {
        !self.server.is_empty() || self.service.is_some()
    }

    fn open_first(
        &self,
        context: Option<kubeconfig::Context>,
    ) -> Result<AdminClient, AdminClientError> {
        let flag = |flag, file: &Option<PathBuf>| Some(Source::File(flag, file.clone()?));
        let dev = |flag, name| Source::File(flag, Path::new(DEV_PKI).join(name));
        let has_context = context.is_some();
        let mut context = context.unwrap_or_default();
        if self.token_file.is_some() {
            context.certificate = None;
            context.key = None;
        }
        if self.client_certificate.is_some() || self.token_file.is_some() {
            context.token = None;
            context.unsupported_login = None;
        }
        if let Some(error) = context.unsupported_login {
            return Err(error);
        }
        let token = flag("--token-file", &self.token_file).or(context.token);
        let certificate = flag("--client-certificate", &self.client_certificate);
        let certificate = certificate.or(context.certificate);
        let key = flag("--client-key", &self.client_key).or(context.key);
        let needs_certificate = certificate.is_some() || (token.is_none() && !has_context);
        let authority = flag("--certificate-authority", &self.certificate_authority);
        let server = self.server.first().cloned().or(context.server);
        AdminClient::connect(
            server.as_deref().unwrap_or(DEV_SERVER),
            &Credentials {
                authority: authority
                    .or(context.authority)
                    .unwrap_or_else(|| dev("--certificate-authority", "ca.crt")),
                server_name: self.tls_server_name.clone().or(context.server_name),
                identity: needs_certificate.then(|| ClientIdentity {
                    chain: certificate.unwrap_or_else(|| dev("--client-certificate", "admin.crt")),
                    key: key.unwrap_or_else(|| dev("--client-key", "admin.key")),
                }),
                token,
            },
        )
    }

    /// kubectl's current context is used only from a file that was named: it usually points at a
    /// Kubernetes API, and changes without anyone thinking of Sluice.
    fn kubeconfig_context(&self) -> Result<Option<kubeconfig::Context>, AdminClientError> {
        if let Some(file) = &self.kubeconfig {
            let files = kubeconfig::Files::read(std::slice::from_ref(file))?;
            let name = self.context.as_deref();
            return files
                .context(name.unwrap_or(files.default_context()))
                .map(Some);
        }
        if let Some(name) = &self.context {
            let files = kubeconfig::Files::read(&kubectl_files())?;
            return files.context(name).map(Some);
        }
        if self.has_credential_flags() {
            return Ok(None);
        }
        // Beside a development server, no command may reach a production gateway by accident.
        let places = if Path::new(SITE_KUBECONFIG).is_file() && has_dev_server_stopped() {
            vec![vec![PathBuf::from(SITE_KUBECONFIG)]]
        } else if Path::new(DEV_PKI).is_dir() {
            vec![existing([PathBuf::from(DEV_KUBECONFIG)])]
        } else {
            vec![kubectl_files(), existing([PathBuf::from(SITE_KUBECONFIG)])]
        };
        for paths in places {
            let files = kubeconfig::Files::read(&paths)?;
            if files.default_context() == ADMIN_CONTEXT {
                return files.context(ADMIN_CONTEXT).map(Some);
            }
        }
        Ok(None)
    }
}

/// `run --dev` locks this file while it runs.
fn has_dev_server_stopped() -> bool {
    std::fs::File::open(DEV_LOCK).is_ok_and(|file| file.try_lock_shared().is_ok())
}

fn kubectl_files() -> Vec<PathBuf> {
    match std::env::var_os("KUBECONFIG").filter(|it| !it.is_empty()) {
        Some(list) => existing(std::env::split_paths(&list)),
        None => existing(std::env::home_dir().map(|home| home.join(".kube/config"))),
    }
}

fn existing(files: impl IntoIterator<Item = PathBuf>) -> Vec<PathBuf> {
    files.into_iter().filter(|it| it.is_file()).collect()
}
