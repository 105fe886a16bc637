//! Applies and reloads the configuration: loads the rule files, builds a routing snapshot from
//! them, and watches the files for changes.
//!
//! A reload is all or nothing. If any file is invalid, the last good configuration stays active,
//! and the error is logged once and reported by [`ConfigState`] until it is fixed. A reload is
//! triggered by a directory watch, by polling, by SIGHUP or by the admin API, and does something
//! only if the files' contents have changed. The configuration file itself is read only at startup;
//! changing it requires a restart.
//!
//! A gateway that has started with the last known good rules may run on them for months, after an
//! upgrade. It therefore loads their renewed certificates and tokens although the directory is
//! invalid, as its next start would.

pub(crate) mod active_rules;
mod assemble;
pub(crate) mod audit_policy;
mod authenticator;
mod cache_lending;
mod cache_memory;
mod certificates;
mod client_cas;
mod control_plane;
mod digest;
mod expiry;
mod guards;
mod issuer;
mod last_good;
pub(crate) mod live;
mod loops;
mod lower;
mod resources;
mod reviewer;
mod source_addresses;
mod state;
mod watch;

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use sluice_config::{Diagnostics, GatewayConfig, LastGoodError, Loaded, RuleSet, Sourced};
use sluice_core::net::FileOrInline;
use sluice_core::runtime::clock;
use sluice_policy::rules::LiveState;
use sluice_proxy::listener::{TlsError, TlsSource};
use sluice_proxy::upstream::Cluster;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::assemble::{Assembler, Origin};
use self::digest::Digest;
use self::watch::DirectoryWatch;
use crate::snapshot::{RoutingSnapshot, Target};

pub use self::assemble::{AssembleError, unusable};
pub use self::authenticator::AuthenticatorError;
pub use self::expiry::expired;
pub use self::issuer::DiscoveryError;
pub use self::state::{ConfigError, ConfigState, ConfigView};
pub(crate) use cache_memory::{replica_bytes, total_of_limits, warning as memory_warning};
pub(crate) use expiry::expired_leaves;
pub(crate) use guards::{check_guards, compile_guards, unguarded_api};
pub(crate) use loops::looping;
pub(crate) use lower::{RateError, lower_bin, lower_rates, lower_replicas};
pub(crate) use source_addresses::hidden_addresses;

/// The capacity of the reload queue. Further callers wait for a slot.
const RELOAD_QUEUE_CAPACITY: usize = 16;

/// The most times that one reload reads rules that keep changing. An editor's save or a ConfigMap
/// update has finished by the second.
const READ_ATTEMPTS_MAX: usize = 4;

/// When to check the files for changes.
#[derive(Clone, Copy, Debug)]
pub struct ControlOptions {
    /// How long to wait after the last file event. It should outlast a `kubectl cp` or a ConfigMap
    /// update.
    pub debounce: Duration,
    /// The longest that continuous file events can delay a reload.
    pub debounce_max: Duration,
    /// How often the files are checked even without an event.
    pub poll: Duration,
}

impl Default for ControlOptions {
    fn default() -> Self {
        ControlOptions {
            debounce: Duration::from_millis(200),
            debounce_max: Duration::from_secs(2),
            poll: Duration::from_secs(30),
        }
    }
}

/// The result of a reload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reloaded {
    /// This new generation is now active.
    Applied(u64),
    /// The files match this active generation.
    Unchanged(u64),
    /// The files are invalid, with this message. The last good generation stays active.
    Refused(String),
}

/// Why a reload failed.
#[derive(Debug, thiserror::Error)]
enum ReloadError {
    #[error(transparent)]
    Assemble(#[from] AssembleError),
    #[error("admin {0}")]
    AdminTls(TlsError),
    #[error("guardWebhook {0}")]
    WebhookTls(TlsError),
}

/// The active rules from `lastGoodFile`.
struct Fallback {
    rules: RuleSet,
    /// The digest of their certificates and tokens, as last applied.
    credentials: Digest,
}

/// The active configuration, and the state needed to reload it.
pub struct Control {
    config: Sourced<GatewayConfig>,
    config_digest: Digest,
    /// The text of the audit policy, which is read only at startup too.
    audit_policy: Option<String>,
    /// The rule files, and every file that the active configuration refers to.
    files: Vec<PathBuf>,
    /// The digest of the files that the active generation was built from.
    active_digest: Digest,
    /// Set from a start with the last known good rules until the rules directory is applied.
    fallback: Option<Fallback>,
    generation: u64,
    assembler: Assembler,
    tls: Arc<TlsSource>,
    admin_tls: Option<Arc<TlsSource>>,
    webhook_tls: Option<Arc<TlsSource>>,
    published: Arc<ArcSwap<RoutingSnapshot>>,
    state: ConfigState,
    options: ControlOptions,
    resource_checks: Vec<AbortOnDropHandle<()>>,
    live_checks: live::Checks,
}

impl Control {
    /// Applies a loaded configuration as generation 1. If the rules cannot be used, falls back to
    /// the last known good rules, if any were saved. `local` is the embedded API server, if there
    /// is one. Blocking, and must be called within a tokio runtime.
    ///
    /// # Errors
    /// If the rules cannot be applied and there is no usable fallback.
    pub fn open(
        loaded: Loaded,
        live: &Arc<LiveState>,
        local: Option<&Target>,
        options: ControlOptions,
    ) -> Result<Self, AssembleError> {
        let Loaded {
            process: config,
            rules,
        } = loaded;
        // The rules are read again so that their digest matches what is applied.
        let known = referenced_files(&config, &rules);
        let result = read_rules(&config, &known)
            .map_err(AssembleError::from)
            .and_then(|(rules, digest)| {
                let origin = Origin::RulesDirectory;
                Control::build(config.clone(), &rules, origin, digest, live, local, options)
            });
        let error = match result {
            Ok(control) => return Ok(control),
            Err(error) => error,
        };
        let last_good_rules = match last_good::load(&config) {
            Ok(last_good_rules) => last_good_rules,
            Err(LastGoodError::NotKept) => return Err(error),
            Err(fallback_error) => {
                tracing::error!("{fallback_error}");
                return Err(error);
            }
        };
        // The active rules are not those on disk. An empty digest matches no files, so that every
        // reload tries the files again.
        let empty_digest = Digest::of([]);
        let credentials = digest_credentials(&config, &last_good_rules);
        let origin = Origin::LastGoodFile;
        let built = Control::build(
            config,
            &last_good_rules,
            origin,
            empty_digest,
            live,
            local,
            options,
        );
        match built {
            Ok(mut control) => {
                control.fallback = Some(Fallback {
                    rules: last_good_rules,
                    credentials,
                });
                let message = error.to_string();
                tracing::error!(
                    "started with the last known good rules, because the rules directory is invalid: {message}"
                );
                control.state.record_rejected(&message, clock::wall());
                Ok(control)
            }
            Err(fallback_error) => {
                tracing::error!(
                    "the last known good rules cannot be used either: {fallback_error}"
                );
                Err(error)
            }
        }
    }

    /// Builds generation 1 from `rules`.
    fn build(
        config: Sourced<GatewayConfig>,
        rules: &RuleSet,
        origin: Origin,
        active_digest: Digest,
        live: &Arc<LiveState>,
        local: Option<&Target>,
        options: ControlOptions,
    ) -> Result<Self, AssembleError> {
        let source = |spec| TlsSource::new(&spec);
        let tls = source(assemble::listen_spec(&config, rules)?)?;
        let admin = assemble::mutual_tls_spec(lower::lower_admin(&config))?;
        let admin_tls = admin.map(source).transpose()?;
        let webhook = assemble::mutual_tls_spec(lower::lower_guard_webhook(&config))?;
        let webhook_tls = webhook.map(source).transpose()?;
        let files = referenced_files(&config, rules);
        let mut assembler = Assembler::new(Arc::clone(live), local.cloned());
        let mut snapshot = assembler.assemble(1, &config, rules, origin, &tls)?;
        snapshot.rules = active_rules::of(rules);
        last_good::save(&config, rules);
        let audit_policy = audit_policy::text_for_start(&config);
        audit_policy::save(&config, audit_policy.as_deref());
        log_warnings(&config, rules);
        let state = ConfigState::default();
        state.record_applied(1, active_digest.short(), clock::wall());
        let mut live_checks = live::Checks::default();
        live_checks.restart(&config, rules, &assembler);
        Ok(Control {
            fallback: None,
            live_checks,
            audit_policy,
            resource_checks: resources::spawn_checks(rules, |name| assembler.cluster(name)),
            config_digest: Digest::of([config.file()]),
            config,
            files,
            active_digest,
            generation: 1,
            assembler,
            tls,
            admin_tls,
            webhook_tls,
            published: Arc::new(ArcSwap::from_pointee(snapshot)),
            state,
            options,
        })
    }

    /// The configuration file as it was at startup.
    #[must_use]
    pub fn process(&self) -> &GatewayConfig {
        &self.config
    }

    pub(crate) fn has_audit_policy(&self) -> bool {
        self.audit_policy.is_some()
    }

    /// The active snapshot. Each request loads it once.
    #[must_use]
    pub fn snapshot(&self) -> Arc<ArcSwap<RoutingSnapshot>> {
        Arc::clone(&self.published)
    }

    /// The TLS settings of the Kubernetes API listener. Reloads update them.
    #[must_use]
    pub fn tls(&self) -> Arc<TlsSource> {
        Arc::clone(&self.tls)
    }

    /// The TLS settings of the admin listener. Reloads update them.
    #[must_use]
    pub(crate) fn admin_tls(&self) -> Option<Arc<TlsSource>> {
        self.admin_tls.clone()
    }

    /// The TLS settings of the webhook listener. Reloads update them.
    pub(crate) fn webhook_tls(&self) -> Option<Arc<TlsSource>> {
        self.webhook_tls.clone()
    }

    /// The reload status.
    #[must_use]
    pub fn state(&self) -> ConfigState {
        self.state.clone()
    }

    /// Lets the caches verify consistent reads at the store of this process.
    pub(crate) fn use_metastore(&self, store: Arc<dyn sluice_cache::Metastore>) {
        self.assembler.metastore.get_or_init(|| store);
    }

    /// Lets the caches see whether the process is short of memory.
    pub(crate) fn use_memory(&self, memory: Arc<sluice_core::runtime::memory::Memory>) {
        self.assembler.use_memory(memory);
    }

    pub(crate) fn check_statuses(&self) -> Arc<crate::live::status::Statuses> {
        Arc::clone(&self.live_checks.statuses)
    }

    /// Whether `pods.yaml` is applied, and pods could use this gateway.
    pub(crate) fn pod_setup(&self) -> tokio::sync::watch::Receiver<crate::publish::Setup> {
        self.live_checks.pod_setup.subscribe()
    }

    /// The active upstream clusters.
    #[must_use]
    pub fn clusters(&self) -> Vec<Arc<Cluster>> {
        self.assembler.clusters()
    }

    /// Starts the task that reloads on changes, until `stop` is cancelled.
    #[must_use]
    pub fn spawn(self, stop: CancellationToken) -> ControlHandle {
        let (requests, receiver) = mpsc::channel(RELOAD_QUEUE_CAPACITY);
        let handle = ControlHandle {
            requests,
            config: Arc::new(self.config.clone()),
            state: self.state.clone(),
        };
        tokio::spawn(run_reloads(self, receiver, stop));
        handle
    }

    /// Reads the files, and applies them if they have changed and are valid. Blocking.
    fn reload(&mut self) -> Reloaded {
        let wall = clock::wall();
        let has_changed = Digest::of([self.config.file()]) != self.config_digest
            || audit_policy::text_for_start(&self.config) != self.audit_policy;
        if self.state.set_restart_needed(has_changed) {
            tracing::warn!(
                file = %self.config.file().display(),
                "the configuration file or its audit policy has changed; restart to apply it"
            );
        }
        let now = digest_files(&self.config, &self.files);
        if now == self.active_digest {
            self.state.clear_error();
            return Reloaded::Unchanged(self.generation);
        }
        match self.replace() {
            Ok(()) => {
                let content = self.active_digest.short();
                tracing::info!(
                    generation = self.generation,
                    rules = self.published.load().rules.digest,
                    "configuration applied"
                );
                self.state.record_applied(self.generation, content, wall);
                Reloaded::Applied(self.generation)
            }
            Err(error) => {
                let message = match self.renew_fallback() {
                    Ok(()) => error.to_string(),
                    Err(renewal) => format!(
                        "{error}; the last good rules cannot load their renewed files: {renewal}"
                    ),
                };
                // Polling retries invalid files, so log each distinct error only once.
                if self.state.record_rejected(&message, wall) {
                    tracing::error!(
                        generation = self.generation,
                        "configuration refused, the last good one stays active: {message}"
                    );
                }
                Reloaded::Refused(message)
            }
        }
    }

    /// Applies the last known good rules again, if they are active and their credentials have changed.
    fn renew_fallback(&mut self) -> Result<(), ReloadError> {
        let Some(fallback) = &self.fallback else {
            return Ok(());
        };
        let credentials = digest_credentials(&self.config, &fallback.rules);
        if credentials == fallback.credentials {
            return Ok(());
        }
        let rules = fallback.rules.clone();
        self.apply(&rules, Origin::LastGoodFile)?;
        self.fallback = Some(Fallback { rules, credentials });
        self.state.record_renewed(self.generation, clock::wall());
        tracing::info!(
            generation = self.generation,
            "loaded the renewed files of the last known good rules"
        );
        Ok(())
    }

    /// Loads the rules directory, and applies it.
    fn replace(&mut self) -> Result<(), ReloadError> {
        let (rules, digest) = read_rules(&self.config, &self.files).map_err(AssembleError::from)?;
        self.apply(&rules, Origin::RulesDirectory)?;
        // This comes last, so that the next reload tries again if a step above has failed.
        self.active_digest = digest;
        self.fallback = None;
        Ok(())
    }

    /// Builds and publishes the next snapshot.
    fn apply(&mut self, rules: &RuleSet, origin: Origin) -> Result<(), ReloadError> {
        // Check these listeners' certificates first, so that a bad one changes nothing.
        let admin = assemble::mutual_tls_spec(lower::lower_admin(&self.config))?;
        let webhook = assemble::mutual_tls_spec(lower::lower_guard_webhook(&self.config))?;
        let generation = self.generation + 1;
        let mut snapshot =
            self.assembler
                .assemble(generation, &self.config, rules, origin, &self.tls)?;
        snapshot.rules = active_rules::of(rules);
        self.published.store(Arc::new(snapshot));
        last_good::save(&self.config, rules);
        log_warnings(&self.config, rules);
        self.resource_checks = resources::spawn_checks(rules, |name| self.assembler.cluster(name));
        self.live_checks
            .restart(&self.config, rules, &self.assembler);
        self.generation = generation;
        if let (Some(source), Some(spec)) = (&self.admin_tls, admin) {
            source.replace(&spec).map_err(ReloadError::AdminTls)?;
        }
        if let (Some(source), Some(spec)) = (&self.webhook_tls, webhook) {
            source.replace(&spec).map_err(ReloadError::WebhookTls)?;
        }
        self.files = referenced_files(&self.config, rules);
        Ok(())
    }
}

/// Reads the rules, and returns them with the digest of the files that they came from.
///
/// It retries until the digest is the same before and after the read. If the files keep changing,
/// it returns the last attempt with an outdated digest, so the next reload reads them again.
fn read_rules(
    config: &Sourced<GatewayConfig>,
    known: &[PathBuf],
) -> Result<(RuleSet, Digest), Diagnostics> {
    let mut before = digest_files(config, known);
    let mut rules = sluice_config::load_rules_of(config)?;
    for _ in 1..READ_ATTEMPTS_MAX {
        let after = digest_files(config, &referenced_files(config, &rules));
        if after == before {
            break;
        }
        before = after;
        rules = sluice_config::load_rules_of(config)?;
    }
    Ok((rules, before))
}

/// The digest of the files now in the rules directory, and of the `known` files.
fn digest_files(config: &GatewayConfig, known: &[PathBuf]) -> Digest {
    let rules_dir = config.rules_dir.as_ref().map(|dir| dir.as_path());
    let dirs = rules_dir.into_iter().chain(config.upstream_dir());
    let listed = Vec::from_iter(dirs.flat_map(sluice_config::rule_files).flatten());
    let mut files: Vec<&PathBuf> = listed.iter().chain(known).collect();
    files.sort();
    files.dedup();
    Digest::of(files.into_iter().map(PathBuf::as_path))
}

/// The digest of the files that the rules name, and of the listeners' certificates.
fn digest_credentials(config: &GatewayConfig, rules: &RuleSet) -> Digest {
    let listeners = listener_files(config);
    let files = rules.named_files().iter().chain(&listeners);
    Digest::of(files.map(PathBuf::as_path))
}

/// The rule files, the files that they refer to, and the listeners' certificates.
fn referenced_files(config: &GatewayConfig, rules: &RuleSet) -> Vec<PathBuf> {
    [rules.files.clone(), listener_files(config)].concat()
}

fn listener_files(config: &GatewayConfig) -> Vec<PathBuf> {
    let listeners = [
        Some(lower::lower_listen(config)),
        lower::lower_admin(config),
        lower::lower_guard_webhook(config),
    ];
    let mut named: Vec<FileOrInline> = Vec::new();
    for tls in listeners.into_iter().flatten() {
        named.extend([tls.cert_file, tls.key_file]);
        named.extend(tls.client_ca_file);
    }
    named.extend(lower::lower_api(config).and_then(|api| api.authn.client_ca_file));
    let paths = named
        .iter()
        .filter_map(FileOrInline::file)
        .map(Path::to_owned);
    paths.collect()
}

/// Logs warnings about settings that are valid but probably unintended.
fn log_warnings(config: &GatewayConfig, rules: &RuleSet) {
    let messages = looping(config, rules).into_iter();
    let messages = messages.chain(cache_memory::warning(config, rules));
    for message in messages.chain(unguarded_api(config, rules)) {
        tracing::warn!("{message}");
    }
    for (cluster, reason) in &rules.unavailable {
        let cluster = cluster.metadata.name.as_str();
        tracing::error!(cluster, "the cluster is not served: {reason}");
    }
    for warning in &rules.warnings {
        tracing::warn!("{warning}; {}", warning.help.as_deref().unwrap_or_default());
    }
    let differences = rules.differences.len();
    if differences > 0 {
        tracing::info!(
            differences,
            "objects in KubeGateway's format are active; `sluice check` lists the differences"
        );
    }
}

/// Requests reloads from the task started by [`Control::spawn`].
#[derive(Clone, Debug)]
pub struct ControlHandle {
    requests: mpsc::Sender<oneshot::Sender<Reloaded>>,
    pub(crate) config: Arc<Sourced<GatewayConfig>>,
    state: ConfigState,
}

impl ControlHandle {
    /// Reloads now. Returns `None` if the process is shutting down.
    ///
    /// # Cancellation
    /// Dropping the future does not cancel the reload.
    pub async fn reload(&self) -> Option<Reloaded> {
        let (reply, response) = oneshot::channel();
        self.requests.send(reply).await.ok()?;
        response.await.ok()
    }

    /// The reload status.
    #[must_use]
    pub fn state(&self) -> &ConfigState {
        &self.state
    }
}

/// Reloads whenever a file event, the poll timer, SIGHUP or a handle triggers it.
async fn run_reloads(
    mut control: Control,
    mut receiver: mpsc::Receiver<oneshot::Sender<Reloaded>>,
    stop: CancellationToken,
) {
    let options = control.options;
    let changed = Arc::new(Notify::new());
    let mut watch = DirectoryWatch::new(Arc::clone(&changed));
    let mut sighup = signal(SignalKind::hangup());
    if let Err(error) = &sighup {
        tracing::warn!(%error, "cannot handle SIGHUP; reload through the admin API");
    }
    // The loop starts with a reload, which finds changes made before the watch was set up.
    let mut reply = None;
    loop {
        // A reload reads files, so the state moves to a blocking thread and comes back with the result.
        let reloading = tokio::task::spawn_blocking(move || {
            let dir = control.config.rules_dir.as_ref().map(|dir| dir.as_path());
            let files = control.files.iter().map(PathBuf::as_path);
            let files = files.chain([control.config.file()]);
            // Watch before reading, so that a change during the reload triggers another.
            watch.watch_directories(dir, files);
            let watched = control.files.clone();
            let outcome = control.reload();
            // Files that the new rules name were read unwatched. Another round watches and rereads them.
            if control.files != watched {
                watch.report_change();
            }
            (control, watch, outcome)
        });
        let Ok((returned, returned_watch, outcome)) = reloading.await else {
            tracing::error!(
                "reloading has stopped permanently; restart to apply configuration changes"
            );
            return;
        };
        control = returned;
        watch = returned_watch;
        if let Some(reply) = reply.take() {
            // The caller may have stopped waiting.
            let _: Result<(), Reloaded> = oneshot::Sender::send(reply, outcome);
        }
        let hangup = async { sighup.as_mut().ok()?.recv().await };
        tokio::select! {
            // Shutdown and requests for a reload come first, and cut a debounce short.
            biased;
            () = stop.cancelled() => return,
            Some(next) = receiver.recv() => reply = Some(next),
            Some(()) = hangup => tracing::info!("reloading on SIGHUP"),
            () = wait_for_change_or_poll(&changed, options) => {}
        }
    }
}

/// Waits until changed files have settled, or until the next poll if no file changes.
async fn wait_for_change_or_poll(changed: &Notify, options: ControlOptions) {
    let event = tokio::time::timeout(options.poll, changed.notified()).await;
    if event.is_ok() {
        debounce(changed, options).await;
    }
}

/// Waits until there has been no file event for `debounce`, but at most `debounce_max`.
async fn debounce(changed: &Notify, options: ControlOptions) {
    let deadline = Instant::now() + options.debounce_max;
    loop {
        let until = (Instant::now() + options.debounce).min(deadline);
        tokio::select! {
            biased;
            () = sleep_until(until) => return,
            () = changed.notified() => {}
        }
    }
}
