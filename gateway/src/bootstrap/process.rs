//! Builds and starts the components of a gateway process.
//!
//! Components that do not need the store start first. In an upgrade, requests wait while the data
//! directory is handed over, so the new process preloads the store and asks for it as late as
//! possible.

use std::sync::Arc;
use std::time::Duration;

use sluice_apiserver::{ApiOptions, ApiServer};
use sluice_config::{GatewayConfig, Loaded};
use sluice_core::runtime::memory::{self, Memory};
use sluice_core::runtime::{Drain, clock};
use sluice_metastore::{PreloadedStore, Store};
use sluice_observe::audit::Recorder;
use sluice_observe::report::Collector;
use sluice_observe::telemetry::{Telemetry, Traces};
use sluice_policy::breakers::Manual;
use sluice_policy::rules::LiveState;
use sluice_proxy::listener::Listener;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::apiservers;
use super::breakers::{self, Breakers};
use super::components::Components;
use super::dev::DevServer;
use super::handover::{HandoverClient, HandoverError, HandoverServer};
use super::profiles::SavedProfiles;
use super::report::{self, SavedReport};
use super::shutdown::ShutdownTimeouts;
use super::sockets::Sockets;
use super::store_service::{StoreService, StoreUsers};
use super::store_slot::StoreSlot;
use super::warm_up::WarmUp;
use super::{BootstrapError, admin_handles, bin, cache, guards, overload};
use crate::admin::{self, StartingListener};
use crate::control::{self, AssembleError, Control, ControlOptions};
use crate::global_limits::Replicas;
use crate::pipeline::{Gateway, GatewayOptions};
use crate::serving::Serving;
use crate::snapshot::Target;

/// How often unused keys are removed from limits and breakers.
const SWEEP_EVERY: Duration = Duration::from_secs(10);

/// How long a new process waits for its clusters to become usable during an upgrade. A probe times
/// out within seconds, so a cluster that takes longer is down.
const FIRST_PROBES_TIMEOUT: Duration = Duration::from_secs(30);

/// How often the probe results are checked during that wait.
pub(super) const FIRST_PROBES_POLL: Duration = Duration::from_millis(20);

const UPGRADE_CLOSES_REPLICA: &str = "this upgrade closes the metastore's replica until the new process has loaded the whole store; wait for `sluice status --wait` before you upgrade the next host";

/// The running components, and the handles that stop them.
pub(super) struct Process {
    pub(super) drain: Drain,
    pub(super) timeouts: ShutdownTimeouts,
    /// The task of the Kubernetes API listener.
    pub(super) gateway: JoinHandle<()>,
    pub(super) admin: Option<JoinHandle<()>>,
    pub(super) stop_admin: CancellationToken,
    pub(super) store: Option<StoreService>,
    /// Whether the embedded API server is enabled, so that client requests use the store directly.
    pub(super) serves_api: bool,
    pub(super) recorder: Recorder,
    pub(super) profiles: SavedProfiles,
    pub(super) report: SavedReport,
    pub(super) telemetry: Arc<Telemetry>,
    pub(super) traces: Option<Traces>,
    /// Cancelled when the admin API requests a shutdown.
    pub(super) shutdown_requested: CancellationToken,
    /// Stops the background tasks.
    pub(super) stop_background: CancellationToken,
    /// Listens on the upgrade socket.
    pub(super) handover: Option<HandoverServer>,
    pub(super) limits: Limits,
    pub(super) health: Arc<admin::HealthChecks>,
    pub(super) serving: Serving,
    /// Keeps this replica in the `kubernetes` Service.
    pub(super) publisher: crate::publish::Publisher,
}

impl Process {
    /// Starts all components on `sockets`. With `takeover`, it takes over from the running process.
    /// `limits` carries state over from an earlier start in this process.
    #[expect(clippy::too_many_lines, reason = "an upgrade depends on this order")]
    pub(super) async fn start(
        loaded: Loaded,
        sockets: Sockets,
        mut takeover: Option<HandoverClient>,
        limits: Option<Limits>,
        dev: Option<DevServer>,
    ) -> Result<Self, BootstrapError> {
        let config = loaded.process.value.clone();
        let for_successor = sockets.try_clone()?;
        let listeners = sockets.open(&config).await?;
        super::state_dir::create(&config)?;
        let (memory, usage) = super::limit_memory(&config);
        let base = BaseComponents::start(&config, limits, memory, dev.is_some())?;
        let live = &base.limits.live;
        let takes_over = takeover.is_some();
        let serves_api = config.api.is_some();
        // The embedded API server needs the store. Without it, the rules are applied first, so that
        // invalid rules fail an upgrade before the old process has released anything.
        let early_control = if serves_api {
            None
        } else {
            Some(open_control(&loaded, live, None, takes_over).await?)
        };
        let mut preloaded = None;
        let mut warm_up = None;
        if let Some(takeover) = &mut takeover {
            if let Some(control) = &early_control {
                wait_for_clusters(control).await?;
                let started = WarmUp::start(&config, control.snapshot());
                warm_up.insert(started).finished().await;
            }
            preloaded = super::preload_store(&config).await?;
            if super::store::replica_options(&config).is_some() {
                tracing::warn!("{UPGRADE_CLOSES_REPLICA}");
            }
            if config.metastore.is_some() {
                takeover.acquire_data_directory().await?;
            }
        }
        let start_admin = |socket| base.start_admin(socket, early_control.as_ref(), takes_over);
        let admin = listeners.admin.map(start_admin);
        let store = base.start_store(listeners.etcd, preloaded, takes_over);
        let store = store.await?;
        let slot = store.as_ref().map(|store| store.slot.clone());
        base.watch_memory(usage, slot.clone())?;
        let control = match early_control {
            Some(control) => control,
            None => {
                let api = start_api(slot.as_ref().and_then(StoreSlot::get)).await?;
                let stop = base.stop_background.child_token();
                let sockets = dev.map(|dev| dev.api_sockets).unwrap_or_default();
                apiservers::serve(&loaded, api.clone(), sockets, stop).await?;
                let control = open_control(&loaded, live, api, takes_over).await?;
                apiservers::until_checked(&control).await;
                control
            }
        };
        let warm_up = warm_up.unwrap_or_else(|| WarmUp::start(&config, control.snapshot()));
        let manual = &base.limits.manual;
        let stop = &base.stop_background;
        breakers::start_sharing(manual, base.limits.replicas.as_ref(), stop).await;
        if let Some(takeover) = takeover {
            takeover.ready().await?;
            // The old process may have changed a breaker since this one started.
            let _ = manual.save().await;
        }
        // After a takeover nothing below may fail, because the old process has stopped accepting.
        let snapshot = control.snapshot();
        let tls = control.tls();
        let webhook_tls = control.webhook_tls();
        let mut process = base.serve(control, store, warm_up, listeners.gateway, admin);
        if let Some((listener, tls)) = listeners.webhook.zip(webhook_tls) {
            let tls = Arc::new(move || tls.current());
            let router = guards::webhooks(&snapshot);
            let stop = process.stop_admin.clone();
            tokio::spawn(admin::serve(listener, tls, router, stop));
        }
        process.monitor_reachability(&snapshot);
        process.monitor_obstacles(&snapshot, tls);
        if let Some(path) = &config.upgrade_socket {
            match HandoverServer::listen(path.as_path(), for_successor.into_passed()) {
                Err(error) if takes_over => {
                    tracing::error!(%error, "cannot listen on the upgrade socket; upgrades are unavailable")
                }
                handover => process.handover = Some(handover?),
            }
        }
        Ok(process)
    }
}

/// The state of all limits and breakers, and its synchronization with other replicas.
#[derive(Clone)]
pub(super) struct Limits {
    pub(super) live: Arc<LiveState>,
    pub(super) manual: Arc<Manual>,
    pub(super) replicas: Option<Arc<Replicas>>,
}

/// The components that need neither the rules nor the store.
struct BaseComponents<'a> {
    config: &'a GatewayConfig,
    is_dev: bool,
    limits: Limits,
    profiles: SavedProfiles,
    tap: admin::tap::Tap,
    searches: admin::tap::Searches,
    collector: Collector,
    recorder: Recorder,
    telemetry: Arc<Telemetry>,
    traces: Option<Traces>,
    memory: Arc<Memory>,
    stop_admin: CancellationToken,
    stop_background: CancellationToken,
}

impl<'a> BaseComponents<'a> {
    fn start(
        config: &'a GatewayConfig,
        limits: Option<Limits>,
        memory: Arc<Memory>,
        is_dev: bool,
    ) -> Result<Self, BootstrapError> {
        let profiles = SavedProfiles::open(config, is_dev);
        let tap = admin::tap::Tap::default();
        let collector = report::collector();
        let (recorder, searches) =
            super::audit::start(config, &profiles.profiles, &tap, &collector)?;
        Ok(BaseComponents {
            config,
            is_dev,
            recorder,
            profiles,
            tap,
            searches,
            collector,
            limits: limits.map_or_else(|| new_limits(config), Ok)?,
            telemetry: Arc::new(Telemetry::new()?),
            traces: super::start_traces(config)?,
            memory,
            stop_admin: CancellationToken::new(),
            stop_background: CancellationToken::new(),
        })
    }

    /// Serves the probes at once if the start has to load a store. In an upgrade, the socket is
    /// shared, and a load balancer must not be told that it is unready.
    fn start_admin(
        &self,
        socket: TcpListener,
        control: Option<&Control>,
        takes_over: bool,
    ) -> StartingListener {
        match control.and_then(Control::admin_tls) {
            Some(tls) if self.config.metastore.is_some() && !takes_over => {
                let tls = Arc::new(move || tls.current());
                StartingListener::probing(socket, tls, self.stop_admin.clone())
            }
            _ => StartingListener::Bound(socket),
        }
    }

    /// Starts the store, if one is configured. A replica goes on loading afterwards, except in an
    /// upgrade: the old process must be able to resume if that load fails.
    async fn start_store(
        &self,
        listener: Option<sluice_metastore::etcd::Listener>,
        preloaded: Option<PreloadedStore>,
        takes_over: bool,
    ) -> Result<Option<StoreService>, BootstrapError> {
        let config = self.config;
        let stop = self.stop_background.child_token();
        let users = StoreUsers::new(config, listener, &self.recorder, stop);
        let replica = super::store::replica_options(config).filter(|_| !takes_over);
        if let Some((spec, replica)) = super::store_spec(config).zip(replica) {
            return Ok(Some(StoreService::load_replica(spec, replica, users)));
        }
        let store = super::open_store(config, preloaded).await?;
        Ok(store.map(|store| StoreService::of_open(store, users)))
    }

    /// Starts to sample memory usage. Call it after the store has started, because the data that an
    /// embedded engine is still reading would look like load.
    fn watch_memory(
        &self,
        usage: Option<memory::Source>,
        store: Option<StoreSlot>,
    ) -> std::io::Result<()> {
        memory::watch(
            Arc::clone(&self.memory),
            usage,
            move || store.as_ref().map_or(0, StoreSlot::memory_bytes),
            sluice_proxy::upstream::limit_windows,
            tokio::runtime::Handle::current(),
            self.stop_background.child_token(),
        )
    }

    /// Connects the rules to the memory limit and the store, and starts to reload them.
    fn connect(
        &self,
        control: Control,
        store: Option<StoreSlot>,
        gateway: &Listener,
    ) -> Components {
        control.use_memory(Arc::clone(&self.memory));
        if let Some(store) = &store {
            control.use_metastore(Arc::new(cache::LocalStore::new(store.clone())));
        }
        let drain = Drain::new();
        Components {
            config: self.config.clone(),
            is_dev: self.is_dev,
            has_audit_policy: control.has_audit_policy(),
            snapshot: control.snapshot(),
            checks: control.check_statuses(),
            absent_apiservers: Arc::default(),
            control: control.spawn(self.stop_background.child_token()),
            listener: gateway.counters(),
            limits: self.limits.clone(),
            recorder: self.recorder.clone(),
            memory: Arc::clone(&self.memory),
            store,
            serving: Serving::new(drain.clone()),
            drain,
            shutdown_requested: CancellationToken::new(),
        }
    }

    fn spawn_background_tasks(&self, components: &Components, audit: Arc<dyn admin::AuditSink>) {
        let stop = || self.stop_background.child_token();
        let snapshot = Arc::clone(&components.snapshot);
        let live = &self.limits.live;
        tokio::spawn(sluice_guard::maintain(guards::clusters(&snapshot), stop()));
        tokio::spawn(sluice_recycle_bin::maintain(bin::bins(&snapshot), stop()));
        let absent = Arc::clone(&components.absent_apiservers).follow(Arc::clone(&snapshot));
        tokio::spawn(stop().run_until_cancelled_owned(absent));
        tokio::spawn(overload::run(snapshot, Arc::clone(live), audit, stop()));
        tokio::spawn(sweep(Arc::clone(live), stop()));
        if let Some(replicas) = self.limits.replicas.clone() {
            tokio::spawn(replicas.run(stop()));
        }
    }

    fn pipeline(&self, components: &Components) -> Arc<Gateway> {
        Gateway::new(
            Arc::clone(&components.snapshot),
            self.recorder.clone(),
            self.telemetry.requests(),
            GatewayOptions {
                traces: self.traces.clone(),
                memory: Arc::clone(&self.memory),
                serving: components.serving.clone(),
                ..GatewayOptions::default()
            },
        )
    }

    /// Registers metrics, starts the background tasks, and serves the gateway and admin listeners.
    fn serve(
        self,
        control: Control,
        store: Option<StoreService>,
        warm_up: WarmUp,
        gateway: Listener,
        admin: Option<StartingListener>,
    ) -> Process {
        let config = self.config;
        let telemetry = &self.telemetry;
        let stop = &self.stop_background;
        let tls = control.tls();
        let admin_tls = control.admin_tls();
        let gateway = gateway.paced_by(Arc::clone(&self.memory));
        let slot = store.as_ref().map(|store| store.slot.clone());
        let pod_setup = control.pod_setup();
        let components = Arc::new(self.connect(control, slot, &gateway));
        let snapshot = &components.snapshot;
        let drain = components.drain.clone();
        let manual = &self.limits.manual;
        let breakers = Breakers::start(manual, snapshot, components.control.state(), stop);
        breakers.register_metrics(telemetry);
        Arc::clone(&components).register_metrics(telemetry);
        let (webhook, publisher) =
            super::service::start(&components, pod_setup, stop.child_token());
        let handler = self.pipeline(&components).handler_with(Some(webhook));
        let gateway = tokio::spawn(gateway.serve(tls, handler, drain.clone()));

        let profiles = self.profiles.profiles.clone();
        let handles =
            admin_handles::handles(&components, &breakers, profiles, Arc::clone(telemetry));
        self.spawn_background_tasks(&components, Arc::clone(&handles.audit));
        let health = Arc::clone(&handles.health);
        warm_up.serve(&health, stop);

        let (report, report_routes) =
            SavedReport::serve(config, self.collector, snapshot, &self.recorder, stop);
        let tap_routes = admin::tap::routes(self.tap, self.searches, self.stop_admin.clone());
        let routes = report_routes
            .merge(components.admin_routes(&handles, &self.profiles))
            .merge(self.profiles.serve(telemetry, stop))
            .merge(tap_routes);
        let admin = admin.zip(admin_tls).map(|(listener, tls)| {
            let router = admin::router(handles, routes);
            let tls = Arc::new(move || tls.current());
            listener.serve(tls, router, self.stop_admin.clone())
        });
        Process {
            drain,
            timeouts: ShutdownTimeouts {
                delay: config.shutdown_delay.get(),
                drain: config.drain_timeout.get(),
                is_single: config.single_gateway,
            },
            gateway,
            admin,
            stop_admin: self.stop_admin,
            store,
            serves_api: config.api.is_some(),
            recorder: self.recorder,
            profiles: self.profiles,
            report,
            telemetry: self.telemetry,
            traces: self.traces,
            shutdown_requested: components.shutdown_requested.clone(),
            stop_background: self.stop_background,
            handover: None,
            health,
            serving: components.serving.clone(),
            publisher,
            limits: self.limits,
        }
    }
}

/// Applies the configuration. This reads files, so it runs on a blocking thread.
pub(super) async fn open_control(
    loaded: &Loaded,
    live: &Arc<LiveState>,
    api: Option<Target>,
    takes_over: bool,
) -> Result<Control, BootstrapError> {
    let loaded = loaded.clone();
    let live = Arc::clone(live);
    let handle = tokio::runtime::Handle::current();
    let opened = tokio::task::spawn_blocking(move || {
        // New clusters spawn their health probes on the runtime.
        let _guard = handle.enter();
        Control::open(loaded, &live, api.as_ref(), ControlOptions::default())
    });
    let control = opened.await??;
    if takes_over {
        super::handover::require_all_clusters(&control.snapshot().load())?;
    }
    Ok(control)
}

/// Starts the embedded API server on the store.
async fn start_api(store: Option<&Store>) -> Result<Option<Target>, BootstrapError> {
    let Some(store) = store else { return Ok(None) };
    let api = ApiServer::open(store.clone(), ApiOptions::default())?;
    // Not fatal: the first request retries, and gets the error if that also fails.
    if let Err(refusal) = api.start().await {
        tracing::error!(
            reason = refusal.message,
            "cannot create the initial objects"
        );
    }
    Ok(Some(Target::Api(api)))
}

/// Waits until the clusters pass the readiness check, so that an upgrade does not replace a working
/// process with one that cannot serve.
async fn wait_for_clusters(control: &Control) -> Result<(), HandoverError> {
    let snapshot = control.snapshot();
    let deadline = clock::now() + FIRST_PROBES_TIMEOUT;
    loop {
        let Err(error) = admin_handles::check_clusters(&snapshot.load(), false) else {
            return Ok(());
        };
        if clock::now() >= deadline {
            let after = FIRST_PROBES_TIMEOUT;
            let why = error.to_string();
            return Err(HandoverError::NotReady { after, why });
        }
        tokio::time::sleep(FIRST_PROBES_POLL).await;
    }
}

fn new_limits(config: &GatewayConfig) -> Result<Limits, BootstrapError> {
    // The PID gives different seeds to processes that start at the same time.
    let seed = u64::from(clock::wall().subsec_nanos()) ^ u64::from(std::process::id());
    let live = match &config.global_limits {
        Some(limits) => LiveState::among(limits.replicas.get(), clock::now(), seed),
        None => LiveState::new(clock::now(), seed),
    };
    let replicas = control::lower_replicas(config).map(|spec| Replicas::new(spec, &live));
    Ok(Limits {
        manual: breakers::open(config, &live)?,
        live,
        replicas: replicas.transpose().map_err(AssembleError::from)?,
    })
}

async fn sweep(live: Arc<LiveState>, stop: CancellationToken) {
    let mut ticks = tokio::time::interval(SWEEP_EVERY);
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            _ = ticks.tick() => live.sweep(clock::now()),
        }
    }
}
