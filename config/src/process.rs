//! The configuration file, `kind: GatewayConfig`: the settings of one process, apart from its
//! rules.
//!
//! Changes take effect on restart, except for the contents of certificate files.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::address::{HostPattern, ListenAddress, Network};
use crate::global::GlobalLimits;
use crate::guard_webhook::GuardWebhook;
use crate::located::{Located, Position};
use crate::moment::Moment;
use crate::path::FilePath;
use crate::profiles::Profiles;
use crate::replica::{Engine, Replica};
use crate::shared_guard_state::SharedGuardState;
use crate::units::{ByteSize, Count, TimeSpan};

/// The configuration file.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct GatewayConfig {
    /// Always `sluice.io/v1alpha1`.
    pub api_version: String,
    /// Always `GatewayConfig`.
    pub kind: String,
    /// The listener for Kubernetes clients.
    pub listen: Listen,
    /// The admin listener. Disabled by default.
    pub admin: Option<Admin>,
    /// The oldest TLS version that any listener accepts.
    #[serde(default)]
    pub tls_min_version: TlsVersion,
    /// The metastore. Without it, the gateway only proxies.
    pub metastore: Option<Located<Metastore>>,
    /// The embedded API server.
    pub api: Option<Located<Api>>,
    /// The directory of rule files.
    pub rules_dir: Option<FilePath>,
    /// Where the gateway saves its last known good rules, to start from if the rules directory is
    /// invalid. Defaults to `last-good.json` in `stateDir`.
    pub last_good_file: Option<FilePath>,
    /// This process's zone, which is compared with the endpoints' `zone`.
    pub zone: Option<Located<String>>,
    /// The audit log. It is on by default in a file with `rulesDir`.
    pub audit: Option<Audit>,
    /// Client profiles.
    #[serde(default)]
    pub profiles: Profiles,
    /// The memory limit near which requests are shed. Defaults to the cgroup's limit, if there is
    /// one.
    pub memory_limit: Option<Located<ByteSize>>,
    /// The Unix socket through which a new process takes over from this one. Disabled by default.
    pub upgrade_socket: Option<FilePath>,
    /// How long the process keeps serving after it turns unready on shutdown, so that load
    /// balancers can notice.
    #[serde(default = "default_shutdown_delay")]
    pub shutdown_delay: TimeSpan,
    /// How long requests in flight get to finish on shutdown.
    #[serde(default = "default_drain_timeout")]
    pub drain_timeout: TimeSpan,
    /// No other replica can take this one's clients, so a shutdown closes their watches at once
    /// instead of spreading that over `drainTimeout`, and they stay when no apiserver responds.
    #[serde(default)]
    pub single_gateway: bool,
    /// The process's own log, on standard error.
    #[serde(default)]
    pub log: Log,
    /// Request tracing. Disabled by default.
    pub tracing: Option<Tracing>,
    /// The store for limits that replicas share. Required for `global` rates.
    pub global_limits: Option<GlobalLimits>,
    /// The directory for state that must survive a restart, created when absent. In a file with
    /// `rulesDir`, it defaults to `state` beside that file.
    pub state_dir: Option<FilePath>,
    /// The listener that serves guards as an admission webhook.
    pub guard_webhook: Option<GuardWebhook>,
    /// Shares the guards' deletion counts, latches and overrides with other replicas.
    #[serde(default)]
    pub shared_guard_state: SharedGuardState,
}

/// The listener for Kubernetes clients.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Listen {
    /// Address and port.
    pub address: ListenAddress,
    /// Its certificate.
    pub tls: ServerTls,
    /// The networks or addresses of load balancers that start each connection with a PROXY protocol
    /// header. No other peer may send one.
    #[serde(default)]
    pub proxy_protocol_from: Vec<Located<Network>>,
    /// The networks or addresses of proxies whose `X-Forwarded-For` and `X-Real-IP` are trusted.
    #[serde(default)]
    pub forwarded_for_from: Vec<Located<Network>>,
    /// The size of a request's headers; larger requests get 431.
    #[serde(default = "default_max_header_size")]
    pub max_header_size: Located<ByteSize>,
    /// HTTP/2 settings of client connections.
    #[serde(default)]
    pub http2: Http2,
}

fn default_max_header_size() -> Located<ByteSize> {
    Located::without_position(ByteSize::from_mib(1))
}

/// HTTP/2 settings of client connections.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Http2 {
    /// Concurrent streams per connection.
    pub max_streams: Count,
    /// How long a connection may be silent before it is pinged. Clients are pinged only if this or
    /// `pingTimeout` is set.
    pub ping_interval: Located<TimeSpan>,
    /// How long the ping may go unanswered before the connection is closed.
    pub ping_timeout: Located<TimeSpan>,
}

impl Http2 {
    /// The ping interval, if the file turns pings on by setting either of their keys.
    #[must_use]
    pub fn effective_ping_interval(&self) -> Option<std::time::Duration> {
        let keys = [&self.ping_interval, &self.ping_timeout];
        let is_set = keys.iter().any(|key| key.at != Position::default());
        is_set.then(|| self.ping_interval.get())
    }
}

impl Default for Http2 {
    fn default() -> Self {
        Http2 {
            max_streams: Count::of(250),
            ping_interval: Located::without_position(TimeSpan::from_secs(15)),
            ping_timeout: Located::without_position(TimeSpan::from_secs(10)),
        }
    }
}

/// A TLS version, named as in kube-apiserver's `--tls-min-version`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
pub enum TlsVersion {
    /// TLS 1.2.
    #[default]
    VersionTLS12,
    /// TLS 1.3.
    VersionTLS13,
}

/// A server's certificate.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ServerTls {
    /// Certificate chain, PEM, leaf first.
    pub cert_file: FilePath,
    /// Private key, PEM.
    pub key_file: FilePath,
    /// CAs of client certificates, PEM, in addition to those of the clusters.
    #[serde(rename = "clientCAFile")]
    pub client_ca_file: Option<FilePath>,
}

/// TLS settings for a listener that requires client certificates.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct MutualTls {
    /// Certificate chain, PEM, leaf first.
    pub cert_file: FilePath,
    /// Private key, PEM.
    pub key_file: FilePath,
    /// CAs of client certificates, PEM.
    #[serde(rename = "clientCAFile")]
    pub client_ca_file: FilePath,
}

/// The listener of the admin API.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Admin {
    /// Address and port.
    pub address: ListenAddress,
    /// Its certificate and the CA of its users.
    pub tls: MutualTls,
    /// The allowed groups, which are a certificate's organizations. Exact names, without wildcards
    /// or negation.
    #[serde(default = "default_admin_groups")]
    pub allowed_groups: Vec<String>,
    /// The allowed users, by a certificate's common name. Exact names, without wildcards or
    /// negation.
    #[serde(default)]
    pub allowed_users: Vec<String>,
    /// Groups whose members may only read metrics and status.
    #[serde(default)]
    pub read_only_groups: Vec<String>,
    /// Users who may only read metrics and status.
    #[serde(default)]
    pub read_only_users: Vec<String>,
    /// Accepts bearer tokens besides certificates.
    pub token_review: Option<AdminTokenReview>,
}

/// Bearer tokens on the admin listener.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct AdminTokenReview {
    /// The `UpstreamCluster` whose `spec.clients` verifies them.
    pub cluster: Located<String>,
}

/// The metastore's settings.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Metastore {
    /// The data directory, which is created if missing.
    pub data_dir: FilePath,
    /// The size at which it refuses writes.
    #[serde(default = "default_quota")]
    pub quota_bytes: ByteSize,
    /// The memory limit for values, beyond which they are read from disk on demand. Keys and
    /// requests are not counted. By default, all values stay in memory.
    pub memory_limit: Option<ByteSize>,
    /// The etcd v3 listener.
    pub etcd: Option<Located<Etcd>>,
    /// Scheduled snapshots. Disabled by default.
    pub snapshots: Option<Snapshots>,
    /// An external engine, which makes this process one of several replicas.
    pub engine: Option<Located<Engine>>,
    /// Settings of this replica.
    pub replica: Option<Located<Replica>>,
}

/// Snapshots of the store on a schedule.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Snapshots {
    /// The directory, which is created if missing. It should be on another disk than the store.
    pub dir: FilePath,
    /// The time between snapshots.
    #[serde(default = "default_snapshot_interval")]
    pub interval: Located<TimeSpan>,
    /// How many snapshots are kept.
    #[serde(default = "default_snapshots_kept")]
    pub keep: Count,
}

/// The etcd v3 listener.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Etcd {
    /// Address and port.
    pub address: Located<ListenAddress>,
    /// Its certificate and the CA of its clients.
    pub tls: Option<MutualTls>,
    /// Serve without TLS, on a loopback address only.
    #[serde(default)]
    pub insecure_loopback: bool,
    /// How often idle watches get a progress notification, if they requested them.
    #[serde(default = "default_progress")]
    pub watch_progress_notify_interval: Located<TimeSpan>,
    /// Access control. By default, every certificate from the CA can read and write.
    pub access: Option<Located<EtcdAccess>>,
}

/// Access control for the etcd API, by a certificate's common name. Other names have no access.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct EtcdAccess {
    /// Names that can read and write. Exact names, without wildcards or negation.
    #[serde(default)]
    pub writers: Vec<Located<String>>,
    /// Names that can only read, which includes snapshots. Exact names, without wildcards or
    /// negation.
    #[serde(default)]
    pub readers: Vec<Located<String>>,
    /// Lets every certificate from the CA write, and records who does in the audit log.
    pub break_glass: Option<BreakGlass>,
}

/// Emergency write access for every certificate from the CA.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct BreakGlass {
    /// The reason, for the audit log.
    pub reason: Located<String>,
    /// When it expires. By default, it lasts until the process exits.
    pub until: Option<Moment>,
}

/// The embedded API server. Rules refer to it as the cluster `local`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Api {
    /// The host names that select it. A leading `*.` matches one label.
    #[serde(default)]
    pub hosts: Vec<Located<HostPattern>>,
    /// Whether it serves requests for all other hosts.
    #[serde(default)]
    pub default: Located<bool>,
    /// CAs of its clients' certificates, PEM. Defaults to the listener's.
    #[serde(rename = "clientCAFile")]
    pub client_ca_file: Option<FilePath>,
    /// A second rules directory, with an `UpstreamCluster` named `local` and its policies. The
    /// embedded API server listens on that cluster's endpoints, and clients reach it through them.
    pub upstream_dir: Option<FilePath>,
}

/// Audit events in files of `audit.k8s.io/v1` JSON lines.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Audit {
    /// The file being written, or `-` for standard output. Defaults to `audit.log` in `stateDir`.
    #[serde(default = "crate::state::default_audit_path")]
    pub path: FilePath,
    /// An `audit.k8s.io/v1` `Policy` that chooses the events.
    pub policy_file: Option<FilePath>,
    /// The size at which the file is rotated.
    #[serde(default = "default_audit_size")]
    pub max_size: Located<ByteSize>,
    /// How many rotated files are kept.
    #[serde(default = "default_audit_backups")]
    pub max_backups: u16,
    /// What happens to requests while the audit log cannot be written.
    #[serde(default)]
    pub on_failure: AuditFailure,
    /// Whether the configuration file has no `audit` at all.
    #[serde(skip)]
    pub is_implicit: bool,
}

impl Audit {
    /// The audit log of a file that has no `audit`.
    pub(crate) fn implicit() -> Self {
        Audit {
            path: crate::state::default_audit_path(),
            policy_file: None,
            max_size: default_audit_size(),
            max_backups: default_audit_backups(),
            on_failure: AuditFailure::default(),
            is_implicit: true,
        }
    }

    /// Whether events go to standard output.
    #[must_use]
    pub fn is_stdout(&self) -> bool {
        self.path.as_path().as_os_str() == "-"
    }
}

/// What happens to requests while the audit log cannot be written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum AuditFailure {
    /// They are served, and their events are lost.
    #[default]
    Drop,
    /// They are refused, unless a rule exempts them.
    Block,
}

/// Traces of requests, sent to a collector by OTLP over HTTP.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Tracing {
    /// The collector's URL, including the path for traces.
    pub endpoint: Located<String>,
    /// CAs of the collector's certificate, PEM; needed for `https`.
    pub ca_file: Option<FilePath>,
    /// The sampling rate for requests that carry no trusted sampling decision, per million.
    pub samples_per_million: Located<u32>,
    /// Groups whose sampled flag is obeyed, besides `system:masters` and `system:monitoring`.
    #[serde(default)]
    pub trusted_groups: Vec<String>,
}

/// The process's own log.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Log {
    /// The minimum level.
    #[serde(default)]
    pub level: LogLevel,
    /// The output format.
    #[serde(default)]
    pub format: LogFormat,
}

/// A log level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum LogLevel {
    /// Failures.
    Error,
    /// What an operator should look at.
    Warn,
    /// State changes.
    #[default]
    Info,
    /// Details for debugging.
    Debug,
    /// Everything.
    Trace,
}

impl LogLevel {
    /// The level's name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            LogLevel::Error => "error",
            LogLevel::Warn => "warn",
            LogLevel::Info => "info",
            LogLevel::Debug => "debug",
            LogLevel::Trace => "trace",
        }
    }
}

/// A log format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum LogFormat {
    /// One JSON object per line.
    #[default]
    Json,
    /// Human-readable text.
    Text,
}

/// As in kube-apiserver. Without a load balancer, there is no reason to wait.
fn default_shutdown_delay() -> TimeSpan {
    TimeSpan::from_secs(0)
}

fn default_drain_timeout() -> TimeSpan {
    TimeSpan::from_secs(50)
}

fn default_admin_groups() -> Vec<String> {
    vec!["system:masters".to_owned()]
}

/// The maximum that etcd's documentation recommends.
fn default_quota() -> ByteSize {
    ByteSize::from_mib(8 * 1024)
}

fn default_progress() -> Located<TimeSpan> {
    Located::without_position(TimeSpan::from_secs(5))
}

fn default_audit_size() -> Located<ByteSize> {
    Located::without_position(ByteSize::from_mib(100))
}

fn default_snapshot_interval() -> Located<TimeSpan> {
    Located::without_position(TimeSpan::from_secs(6 * 3600))
}

fn default_snapshots_kept() -> Count {
    // A week of them.
    Count::of(28)
}

fn default_audit_backups() -> u16 {
    5
}

impl GatewayConfig {
    /// `api.upstreamDir`.
    #[must_use]
    pub fn upstream_dir(&self) -> Option<&std::path::Path> {
        Some(self.api.as_ref()?.upstream_dir.as_ref()?.as_path())
    }

    /// Visits each path, with its key and whether the file must exist.
    pub(crate) fn each_path(&mut self, visit: &mut dyn FnMut(&str, &mut FilePath, bool)) {
        let server = &mut self.listen.tls;
        visit("listen.tls.certFile", &mut server.cert_file, true);
        visit("listen.tls.keyFile", &mut server.key_file, true);
        if let Some(path) = &mut server.client_ca_file {
            visit("listen.tls.clientCAFile", path, true);
        }
        if let Some(admin) = &mut self.admin {
            admin.tls.each_path("admin.tls", visit);
        }
        if let Some(metastore) = &mut self.metastore {
            visit("metastore.dataDir", &mut metastore.value.data_dir, false);
            if let Some(engine) = &mut metastore.value.engine {
                engine.value.each_path(visit);
            }
            if let Some(replica) = &mut metastore.value.replica {
                replica.value.each_path(visit);
            }
            if let Some(snapshots) = &mut metastore.value.snapshots {
                visit("metastore.snapshots.dir", &mut snapshots.dir, false);
            }
            if let Some(tls) = metastore
                .value
                .etcd
                .as_mut()
                .and_then(|e| e.value.tls.as_mut())
            {
                tls.each_path("metastore.etcd.tls", visit);
            }
        }
        if let Some(api) = &mut self.api {
            if let Some(path) = &mut api.value.client_ca_file {
                visit("api.clientCAFile", path, true);
            }
            if let Some(path) = &mut api.value.upstream_dir {
                visit("api.upstreamDir", path, true);
            }
        }
        if let Some(path) = &mut self.rules_dir {
            // A missing directory is an error in the rules, so that the saved ones are used.
            visit("rulesDir", path, false);
        }
        if let Some(path) = &mut self.last_good_file {
            visit("lastGoodFile", path, false);
        }
        if let Some(path) = &mut self.state_dir {
            visit("stateDir", path, false);
        }
        if let Some(webhook) = &mut self.guard_webhook {
            webhook.tls.each_path("guardWebhook.tls", visit);
        }
        if let Some(path) = &mut self.upgrade_socket {
            visit("upgradeSocket", path, false);
        }
        if let Some(audit) = &mut self.audit {
            if !audit.is_stdout() {
                visit("audit.path", &mut audit.path, false);
            }
            if let Some(path) = &mut audit.policy_file {
                // With `lastGoodFile`, a start falls back on the saved policy.
                visit("audit.policyFile", path, self.last_good_file.is_none());
            }
        }
        if let Some(path) = self.tracing.as_mut().and_then(|it| it.ca_file.as_mut()) {
            visit("tracing.caFile", path, true);
        }
        if let Some(tls) = self.global_limits.as_mut().and_then(|it| it.tls.as_mut()) {
            visit("globalLimits.tls.caFile", &mut tls.ca_file, true);
            visit("globalLimits.tls.certFile", &mut tls.cert_file, true);
            visit("globalLimits.tls.keyFile", &mut tls.key_file, true);
        }
    }
}

impl MutualTls {
    fn each_path(&mut self, key: &str, visit: &mut dyn FnMut(&str, &mut FilePath, bool)) {
        visit(&format!("{key}.certFile"), &mut self.cert_file, true);
        visit(&format!("{key}.keyFile"), &mut self.key_file, true);
        visit(
            &format!("{key}.clientCAFile"),
            &mut self.client_ca_file,
            true,
        );
    }
}
