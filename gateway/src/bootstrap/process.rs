//! Everything that runs, put together in order.
//!
//! What needs no store comes before it, and what takes over from a running process asks for the
//! store last, and reads it before that: while the data directory changes hands, requests wait.

use std::sync::Arc;
use std::time::Duration;

use sluice_apiserver::{ApiOptions, ApiServer};
use sluice_config::{GatewayConfig, Loaded};
use sluice_core::runtime::clock;
use sluice_core::runtime::drain::Drain;
use sluice_core::runtime::memory::Memory;
use sluice_metastore::backup::schedule;
use sluice_metastore::store::Store;
use sluice_observe::audit::Recorder;
use sluice_observe::report::Tally;
use sluice_observe::telemetry::{Telemetry, Traces};
use sluice_policy::breakers::Manual;
use sluice_policy::rules::LiveState;
use sluice_proxy::listener::Listener;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::breakers::{self, Breakers};
use super::ending::Pace;
use super::handover::{Giver, HandoverError, Taking};
use super::profiles::KeptProfiles;
use super::report::{self, SavedReport};
use super::sockets::Sockets;
use super::{BootstrapError, access, bin, cache, gauges, guards, monitoring, operate};
use crate::admin;
use crate::control::{self, AssembleError, Control, ControlOptions};
use crate::global_limits::Replicas;
use crate::pipeline::Gateway;
use crate::snapshot::Target;

/// How often keys nobody uses are swept from limits and breakers.
const SWEEP_EVERY: Duration = Duration::from_secs(10);

/// How long a process that takes over may need for its clusters' first probes: the slowest of them
/// times out in seconds, and whoever is not there by then is down.
const PROBED_MAX: Duration = Duration::from_secs(30);

/// From one look at the probes to the next.
const PROBED_LOOK: Duration = Duration::from_millis(20);

/// Everything that runs.
pub(super) struct Process {
    pub(super) drain: Drain,
    pub(super) pace: Pace,
    pub(super) front: JoinHandle<()>,
    pub(super) admin: Option<JoinHandle<()>>,
    pub(super) stop_admin: CancellationToken,
    pub(super) etcd: Option<JoinHandle<()>>,
    pub(super) stop_etcd: CancellationToken,
    pub(super) store: Option<Store>,
    /// Requests are answered from the store, and not only apiservers'.
    pub(super) serves_api: bool,
    pub(super) recorder: Recorder,
    pub(super) profiles: KeptProfiles,
    pub(super) report: SavedReport,
    pub(super) telemetry: Arc<Telemetry>,
    pub(super) traces: Option<Traces>,
    /// An operator's wish, by the admin API.
    pub(super) asked_to_end: CancellationToken,
    /// Ends what runs beside the listeners.
    pub(super) stop_rest: CancellationToken,
    /// Hears the next process.
    pub(super) giver: Option<Giver>,
    pub(super) limits: Limits,
    pub(super) health: Arc<admin::HealthChecks>,
    /// Keeps this replica in the `kubernetes` Service.
    pub(super) publisher: Option<crate::publish::Publisher>,
}

impl Process {
    /// Starts everything on `sockets`; takes over from a running process, if there is one. `limits`
    /// are those of an earlier start in this process.
    pub(super) async fn start(
        loaded: Loaded,
        sockets: Sockets,
        mut taking: Option<Taking>,
        limits: Option<Limits>,
    ) -> Result<Self, BootstrapError> {
        let config = loaded.process.value.clone();
        let to_hand_on = sockets.try_clone()?;
        let listeners = sockets.open(&config).await?;
        guards::create_state_dir(&config)?;
        let parts = Parts::start(&config, limits)?;
        let (live, recorder) = (&parts.limits.live, &parts.recorder);
        let takes_over = taking.is_some();
        let serves_api = config.api.is_some();
        let early = if serves_api {
            None
        } else {
            Some(open_control(&loaded, live, None).await?)
        };
        let mut ahead = None;
        if let Some(taking) = &mut taking {
            if let Some(control) = &early {
                until_probed(control).await?;
            }
            ahead = super::read_store_ahead(&config).await?;
            if config.metastore.is_some() {
                taking.data_directory().await?;
            }
        }
        let store = super::open_store(&config, ahead).await?;
        let stop_etcd = CancellationToken::new();
        let etcd = match (&store, listeners.etcd) {
            (Some(store), Some(listener)) => {
                let log = access::Audited(recorder.clone());
                let listener = listener.with_access_log(Arc::new(log));
                tracing::info!(address = %listener.local_addr(), "the etcd API is served");
                let serving = listener.serve(store.clone(), stop_etcd.clone());
                Some(tokio::spawn(serving))
            }
            _ => None,
        };
        let control = match early {
            Some(control) => control,
            None => {
                let api = start_api(store.as_ref()).await?;
                open_control(&loaded, live, api).await?
            }
        };
        let (manual, stop) = (&parts.limits.manual, &parts.stop_rest);
        breakers::start_sharing(manual, parts.limits.replicas.as_ref(), stop).await;
        if let Some(taking) = taking {
            taking.ready().await?;
            // The old process may have changed a breaker since this one started.
            let _ = manual.save().await;
        }
        // Nothing may fail from here on: nobody else serves any more.
        let (snapshot, webhook_tls) = (control.snapshot(), control.webhook_tls());
        let serves_pods = control.serves_pods();
        let mut process = parts.serve(control, store, listeners.front, listeners.admin);
        process.publish(&config, to_hand_on.front_address(), &snapshot, serves_pods);
        guards::register_metrics(&process.telemetry, Arc::clone(&snapshot));
        tokio::spawn(sluice_guard::maintain(
            guards::clusters(&snapshot),
            process.stop_rest.child_token(),
        ));
        bin::register_metrics(&process.telemetry, bin::bins(&snapshot));
        let stop = process.stop_rest.child_token();
        tokio::spawn(sluice_bin::maintain(bin::bins(&snapshot), stop));
        if let Some((listener, tls)) = listeners.webhook.zip(webhook_tls) {
            let (tls, router) = (Arc::new(move || tls.current()), guards::webhook(&snapshot));
            tokio::spawn(admin::serve(
                listener,
                tls,
                router.merge(bin::webhook(&snapshot)),
                process.stop_admin.clone(),
            ));
        }
        process.serves_api = serves_api;
        process.etcd = etcd;
        process.stop_etcd = stop_etcd;
        if let Some(path) = &config.upgrade_socket {
            match Giver::listen(path.as_path(), to_hand_on.into_all()) {
                Err(error) if takes_over => {
                    tracing::error!(%error, "cannot listen on the upgrade socket; upgrades are unavailable")
                }
                giver => process.giver = Some(giver?),
            }
        }
        Ok(process)
    }
}

/// The state of all limits and breakers, and what keeps it in step with other replicas'.
#[derive(Clone)]
pub(super) struct Limits {
    live: Arc<LiveState>,
    manual: Arc<Manual>,
    replicas: Option<Arc<Replicas>>,
}

/// What serving is made of and needs neither rules nor store.
struct Parts<'a> {
    config: &'a GatewayConfig,
    limits: Limits,
    profiles: KeptProfiles,
    tap: admin::tap::Tap,
    tally: Tally,
    recorder: Recorder,
    telemetry: Arc<Telemetry>,
    traces: Option<Traces>,
    memory: Arc<Memory>,
    stop_rest: CancellationToken,
}

impl<'a> Parts<'a> {
    fn start(config: &'a GatewayConfig, limits: Option<Limits>) -> Result<Self, BootstrapError> {
        let (profiles, stop_rest) = (KeptProfiles::open(config), CancellationToken::new());
        let (tap, tally) = (admin::tap::Tap::default(), report::tally());
        Ok(Parts {
            config,
            recorder: super::audit::start(config, &profiles.profiles, &tap, &tally)?,
            profiles,
            tap,
            tally,
            limits: limits.map_or_else(|| new_limits(config), Ok)?,
            telemetry: Arc::new(Telemetry::new()?),
            traces: super::start_traces(config)?,
            memory: super::watch_memory(config, stop_rest.child_token())?,
            stop_rest,
        })
    }

    /// Follows the files, and accepts.
    fn serve(
        self,
        control: Control,
        store: Option<Store>,
        front: Listener,
        admin: Option<TcpListener>,
    ) -> Process {
        let Parts {
            config,
            limits,
            profiles,
            tap,
            tally,
            recorder,
            telemetry,
            traces,
            memory,
            stop_rest,
        } = self;
        let Limits {
            live,
            manual,
            replicas,
        } = limits.clone();
        let snapshot = control.snapshot();
        let (tls, admin_tls) = (control.tls(), control.admin_tls());
        let asked_to_end = CancellationToken::new();
        let front = front.paced_by(Arc::clone(&memory));
        // A follower may not have the newest writes yet.
        if let Some(store) = store.as_ref().filter(|it| !it.is_replicated()) {
            control.use_metastore(Arc::new(cache::LocalStore(store.clone())));
        }
        cache::register_metrics(&telemetry, Arc::clone(&snapshot));
        super::overload::register_metrics(&telemetry, Arc::clone(&snapshot));
        monitoring::register_metrics(&telemetry, Arc::clone(&snapshot), control.check_statuses());
        let control = control.spawn(stop_rest.child_token());
        let breakers = Breakers::start(&manual, &snapshot, control.state(), &stop_rest);
        breakers.register_metrics(&telemetry);
        super::store::register_metrics(&telemetry, store.as_ref());
        if let (Some(store), Some(schedule)) = (&store, super::snapshots(config)) {
            let stop = stop_rest.child_token();
            tokio::spawn(schedule::run(store.clone(), schedule, stop));
        }
        telemetry.observe(gauges::source(gauges::Sources {
            listener: front.counters(),
            live: Arc::clone(&live),
            manual: Arc::clone(&manual),
            snapshot: Arc::clone(&snapshot),
            control: control.clone(),
            recorder: recorder.clone(),
            store: store.clone(),
            memory: Arc::clone(&memory),
            replicas: replicas.clone(),
        }));
        let roles = monitoring::roles(config, &snapshot);
        let requests = telemetry.requests();
        let gateway = Gateway::tracing(
            Arc::clone(&snapshot),
            recorder.clone(),
            requests,
            traces.clone(),
            memory,
        );
        let drain = Drain::new();
        let front = tokio::spawn(front.serve(tls, gateway.handler(), drain.clone()));
        let bins = bin::bins(&snapshot);
        let (caches, guarded) = (Arc::clone(&snapshot), guards::clusters(&snapshot));
        let routes = admin::cache::routes(Arc::new(move || {
            let snapshot = caches.load();
            cache::admin_status(&snapshot)
        }));
        let (report, report_routes) =
            SavedReport::serve(config, tally, &snapshot, &recorder, &stop_rest);
        let routes = routes
            .merge(report_routes)
            .merge(admin::explain::routes(Arc::clone(&snapshot)))
            .merge(admin::rules::routes(Arc::clone(&snapshot)))
            .merge(admin::metastore::routes(store.clone()));
        let (protected, reported) = (Arc::clone(&snapshot), Arc::clone(&snapshot));
        let status = Arc::new(move || super::overload::status(&reported.load()));
        let routes = routes.merge(admin::overload::routes(status));
        let handles = operate::handles(operate::Parts {
            config,
            live: Arc::clone(&live),
            breakers,
            snapshot,
            control,
            recorder: recorder.clone(),
            profiles: profiles.profiles.clone(),
            telemetry: Arc::clone(&telemetry),
            store: store.clone(),
            drain: drain.clone(),
            asked_to_end: asked_to_end.clone(),
        });
        let routes = routes.merge(admin::guards::routes(guarded, Arc::clone(&handles.audit)));
        let routes = routes.merge(admin::bin::routes(bins, Arc::clone(&handles.audit)));
        let (audit, stop) = (Arc::clone(&handles.audit), stop_rest.child_token());
        tokio::spawn(super::overload::run(
            protected,
            Arc::clone(&live),
            audit,
            stop,
        ));
        let routes = routes.merge(profiles.serve(&telemetry, &stop_rest));
        let health = Arc::clone(&handles.health);
        let stop_admin = CancellationToken::new();
        let routes = routes.merge(admin::tap::routes(tap, stop_admin.clone()));
        let admin = admin.zip(admin_tls).map(|(listener, tls)| {
            let (tls, router) = (
                Arc::new(move || tls.current()),
                admin::router_with(handles, routes).layer((roles, axum::Extension(manual))),
            );
            tokio::spawn(admin::serve(listener, tls, router, stop_admin.clone()))
        });
        tend_limits(live, replicas, &stop_rest);
        Process {
            drain,
            pace: Pace {
                delay: config.shutdown_delay.get(),
                drain: config.drain_timeout.get(),
            },
            front,
            admin,
            stop_admin,
            etcd: None,
            stop_etcd: CancellationToken::new(),
            store,
            serves_api: false,
            recorder,
            profiles,
            report,
            telemetry,
            traces,
            asked_to_end,
            stop_rest,
            giver: None,
            health,
            publisher: None,
            limits,
        }
    }
}

/// Puts the files into force; blocking work, off the runtime's own threads.
async fn open_control(
    loaded: &Loaded,
    live: &Arc<LiveState>,
    api: Option<Target>,
) -> Result<Control, BootstrapError> {
    let (loaded, live) = (loaded.clone(), Arc::clone(live));
    let handle = tokio::runtime::Handle::current();
    let opened = tokio::task::spawn_blocking(move || {
        let _inside = handle.enter();
        Control::open(loaded, &live, api.as_ref(), ControlOptions::default())
    });
    Ok(opened.await??)
}

async fn start_api(store: Option<&Store>) -> Result<Option<Target>, BootstrapError> {
    let Some(store) = store else { return Ok(None) };
    let api = ApiServer::open(store.clone(), ApiOptions::default())?;
    // The first request tries again, and is told why when that fails too.
    if let Err(refusal) = api.start().await {
        tracing::error!(
            reason = refusal.message,
            "cannot create the initial objects"
        );
    }
    Ok(Some(Target::Api(api)))
}

/// Waits until the clusters could serve, as the running process's do.
async fn until_probed(control: &Control) -> Result<(), HandoverError> {
    let snapshot = control.snapshot();
    let until = clock::now() + PROBED_MAX;
    loop {
        let Err(why) = operate::clusters_serve(&snapshot.load(), false) else {
            return Ok(());
        };
        if clock::now() >= until {
            let after = PROBED_MAX;
            return Err(HandoverError::NotReady { after, why });
        }
        tokio::time::sleep(PROBED_LOOK).await;
    }
}

fn new_limits(config: &GatewayConfig) -> Result<Limits, BootstrapError> {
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

fn tend_limits(live: Arc<LiveState>, replicas: Option<Arc<Replicas>>, stop: &CancellationToken) {
    tokio::spawn(sweep(live, stop.child_token()));
    if let Some(replicas) = replicas {
        tokio::spawn(replicas.run(stop.child_token()));
    }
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
