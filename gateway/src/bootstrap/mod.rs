//! Starts the process: loads the configuration, builds the components in order, runs them and shuts
//! them down. This is the only module that depends on all the others.
//!
//! ```text
//! start:    files -> log -> store, etcd listener -> embedded API server -> rules -> listeners -> ready
//! shutdown: not ready -> listeners drain -> etcd listener -> audit -> store
//! ```
//! Addresses are bound before any slow step, so that a port conflict is reported at once. The etcd
//! listener does not wait for the clusters to become ready, because apiservers that use the
//! metastore cannot become ready without it. A replica loads beside the later steps, and only
//! readiness waits for it.

mod absent_apiservers;
mod activation;
mod admin_handles;
mod apiservers;
mod audit;
mod bin;
mod bounds;
mod breakers;
mod cache;
mod components;
pub(crate) mod descriptors;
pub(crate) mod dev;
mod error;
mod etcd_access;
mod gauges;
mod guards;
mod handover;
#[cfg(target_os = "linux")]
mod huge_pages;
mod monitoring;
mod notify;
mod observing;
mod obstacles;
mod overload;
mod overload_metrics;
pub(crate) mod preflight;
mod problems;
mod process;
mod profiles;
mod reachability;
mod report;
mod ring_settings;
mod scrape;
mod service;
mod shutdown;
mod signals;
mod sockets;
pub(crate) mod state_dir;
mod store;
mod store_service;
mod store_slot;
mod warm_up;

use std::io::Write as _;
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::Arc;

use sluice_config::{GatewayConfig, LastGoodError, Loaded};
use sluice_core::runtime::memory::{self, Memory};
use sluice_core::runtime::{clock, workers};
use sluice_metastore::backup::Schedule;
use sluice_metastore::etcd::{EtcdOptions, EtcdTls};
use sluice_metastore::{PreloadedStore, Store};
use sluice_observe::telemetry::{LogFormat, TraceOptions, Traces, init_logs};
use tokio::runtime::Handle;

use self::activation::ActivatedSocket;
use self::dev::DevServer;
use self::handover::{HandoverClient, PassedSocket};
use self::notify::notify;
use self::process::Process;
use self::shutdown::ServeOutcome;
use self::sockets::{Role, Sockets};
use crate::control;

pub(crate) use activation::ActivationError;
pub(crate) use error::BootstrapError;
pub(crate) use handover::HandoverError;
pub(crate) use shutdown::Ended;
pub(crate) use signals::ShutdownSignals;
pub(crate) use store::{ServeSpec, StoreSpec};

/// Runs the gateway with the configuration file `config` until it is shut down, and returns how it
/// stopped. `greeting` is printed once all listeners are serving. With `upgrade`, it takes over
/// from the running process, if there is one. With `dev`, it is the development server.
///
/// # Errors
/// If the gateway cannot start. Nothing is left running in that case.
pub(crate) fn run(
    config: &Path,
    upgrade: bool,
    greeting: Option<String>,
    dev: Option<DevServer>,
) -> Result<Ended, BootstrapError> {
    // This fails only if a provider is already installed.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let loaded = load(config)?;
    #[cfg(target_os = "linux")]
    huge_pages::configure(&loaded.process);
    let log = &loaded.process.log;
    let format = match log.format {
        sluice_config::LogFormat::Json => LogFormat::Json,
        sluice_config::LogFormat::Text => LogFormat::Text,
    };
    // This removes environment variables, which is safe only before other threads exist.
    let activated = activation::take(&Role::of(&loaded.process))?;
    init_logs(log.level.as_str(), format).map_err(BootstrapError::Log)?;
    descriptors::raise_limit();
    for expired in control::expired(&loaded.process, clock::wall()) {
        tracing::warn!("{expired}");
    }
    let runtime = gateway_runtime(&loaded.process)?;
    let result = runtime.block_on(run_until_shutdown(
        config, loaded, upgrade, activated, greeting, dev,
    ));
    shutdown::shut_down(runtime, &result);
    result
}

/// Starts the components and serves until shutdown. Starts them again if an upgrade fails after
/// this process has released the data directory.
async fn run_until_shutdown(
    config: &Path,
    loaded: Loaded,
    upgrade: bool,
    activated: Vec<ActivatedSocket>,
    greeting: Option<String>,
    mut dev: Option<DevServer>,
) -> Result<Ended, BootstrapError> {
    let mut signals = ShutdownSignals::listen()?;
    let mut upgrades = signals::upgrade()?;
    let (mut takeover, inherited): (_, Vec<PassedSocket>) =
        match (upgrade, &loaded.process.upgrade_socket) {
            (false, _) => (None, Vec::new()),
            (true, None) => return Err(HandoverError::NoSocket.into()),
            (true, Some(path)) => match HandoverClient::begin(path.as_path()).await? {
                Some((takeover, inherited)) => (Some(takeover), inherited),
                None => (None, Vec::new()),
            },
        };
    let mut sockets = Sockets::bind(&loaded.process, inherited, activated)?;
    tokio::spawn(memory::reclaim_periodically());
    let mut greeting = greeting;
    let mut current = loaded.clone();
    let mut limits = None;
    let mut draining_tasks = Vec::new();
    loop {
        // `Process::start` consumes the sockets, so keep duplicates for a restart.
        let spare = sockets.try_clone()?;
        let takeover = takeover.take();
        let dev = dev.take();
        // Boxed because the future is large.
        let starting = Box::pin(Process::start(current, sockets, takeover, limits, dev));
        let process = tokio::select! {
            biased; // nothing is being served yet, so there is nothing to drain
            signal = signals.next() => return Ok(Ended::Cut(signal)),
            process = starting => process?,
        };
        // A restart must not refill rate limits or reset breakers.
        limits = Some(process.limits.clone());
        let announce_start = || {
            notify("READY=1");
            if let Some(greeting) = greeting.take() {
                // The gateway serves whether or not anybody reads this.
                let _ = writeln!(std::io::stdout(), "{greeting}");
            }
        };
        let serving = process.serve(&mut signals, &mut upgrades, spare, announce_start);
        match serving.await? {
            ServeOutcome::Ended(cut @ Ended::Cut(_)) => return Ok(cut),
            ServeOutcome::Ended(ended) => {
                // Connections from before a restart may still be draining.
                return Ok(tokio::select! {
                    biased; // a second signal interrupts the wait
                    signal = signals.next(), if !draining_tasks.is_empty() => Ended::Cut(signal),
                    _ = futures_util::future::join_all(&mut draining_tasks) => ended,
                });
            }
            ServeOutcome::Restart(spare, draining) => {
                draining_tasks.push(draining);
                sockets = spare;
                tracing::error!(
                    "the new process failed after taking the data directory; this process resumes serving"
                );
                // The upgrade may have failed because the files on disk are invalid.
                current = load(config).unwrap_or_else(|_| loaded.clone());
            }
        }
    }
}

/// Builds the gateway's runtime for the number of available cores.
fn gateway_runtime(config: &GatewayConfig) -> Result<tokio::runtime::Runtime, BootstrapError> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    if cores > 1 {
        // Workers are single-threaded runtimes, which suit requests that are only forwarded. The
        // embedded API server has slow requests, which would block the others on their worker.
        if config.api.is_none() {
            workers::open(cores)?;
        }
        // The store can use every core. Without it, more threads than workers would only idle.
        let is_capped =
            config.metastore.is_none() && std::env::var_os("TOKIO_WORKER_THREADS").is_none();
        return runtime(NonZeroUsize::new(workers::all().len()).filter(|_| is_capped));
    }
    // On one core, a single thread batches more requests per write and needs no cross-thread
    // wake-ups.
    Ok(tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .thread_name("sluice")
        .build()?)
}

/// Loads the configuration for a start, with the `stateDir` that it will use.
fn load(config: &Path) -> Result<Loaded, BootstrapError> {
    state_dir::claim(config);
    let mut loaded = load_with_fallback(config)?;
    state_dir::waive_if_unneeded(&mut loaded);
    Ok(loaded)
}

/// If only the rules are invalid, falls back to the last known good rules; `Control::open` logs the
/// errors later.
fn load_with_fallback(config: &Path) -> Result<Loaded, BootstrapError> {
    let rule_errors = match sluice_config::load(config) {
        Ok(loaded) => return Ok(loaded),
        Err(rule_errors) => rule_errors,
    };
    match sluice_config::load_last_good(config) {
        Ok(loaded) => Ok(loaded),
        Err(LastGoodError::NotKept) => Err(rule_errors.into()),
        Err(fallback_error) => Err(BootstrapError::Rules {
            faults: rule_errors,
            also: fallback_error,
        }),
    }
}

/// Builds a multi-threaded runtime. The default of `threads` is `TOKIO_WORKER_THREADS`, or the cores.
fn runtime(threads: Option<NonZeroUsize>) -> Result<tokio::runtime::Runtime, BootstrapError> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if let Some(threads) = threads {
        builder.worker_threads(threads.get());
    }
    Ok(builder.enable_all().thread_name("sluice").build()?)
}

/// Converts `metastore.etcd` to the etcd listener's options.
fn lower_etcd(config: &sluice_config::Etcd) -> EtcdOptions {
    let sluice_config::Etcd {
        address,
        tls,
        insecure_loopback,
        watch_progress_notify_interval,
        access,
    } = config;
    let mut options = EtcdOptions::new(address.value.get());
    options.insecure_loopback = *insecure_loopback;
    options.progress_interval = watch_progress_notify_interval.value.get();
    options.access = access
        .as_ref()
        .map(|access| etcd_access::lower(&access.value));
    options.tls = tls.as_ref().map(|tls| {
        let sluice_config::MutualTls {
            cert_file,
            key_file,
            client_ca_file,
        } = tls;
        EtcdTls {
            cert_file: cert_file.as_path().to_owned(),
            key_file: key_file.as_path().to_owned(),
            client_ca_file: Some(client_ca_file.as_path().to_owned()),
            ..EtcdTls::default()
        }
    });
    options
}

/// Opens the store, if one is configured. `preloaded` is what [`preload_store`] has already read.
async fn open_store(
    config: &GatewayConfig,
    preloaded: Option<PreloadedStore>,
) -> Result<Option<Store>, BootstrapError> {
    let Some(spec) = store_spec(config) else {
        return Ok(None);
    };
    let _reporting = notify::report_loading();
    if let Some(replica) = store::replica_options(config) {
        return Ok(Some(store::open_replica(&spec, replica).await?));
    }
    let open = move || match preloaded {
        Some(preloaded) => Ok(preloaded.open()?),
        None => store::open(&spec),
    };
    let store = tokio::task::spawn_blocking(open).await??;
    tracing::info!(revision = %store.revision(), "the metastore is open");
    Ok(Some(store))
}

/// Reads the embedded store, if one is configured, while the old process still has it open.
async fn preload_store(config: &GatewayConfig) -> Result<Option<PreloadedStore>, BootstrapError> {
    let Some(spec) = store_spec(config).filter(|_| store::replica_options(config).is_none()) else {
        return Ok(None);
    };
    let preloaded = tokio::task::spawn_blocking(move || store::preload(&spec)).await??;
    if let Some(revision) = preloaded.revision() {
        tracing::info!(%revision, "preloaded the metastore while the running process serves it");
    }
    Ok(Some(preloaded))
}

fn store_spec(config: &GatewayConfig) -> Option<StoreSpec> {
    let sluice_config::Metastore {
        data_dir,
        quota_bytes,
        memory_limit,
        etcd: _,
        snapshots: _,
        engine: _,
        replica: _,
    } = &config.metastore.as_ref()?.value;
    Some(StoreSpec {
        memory_limit_bytes: memory_limit.map(|limit| limit.bytes()),
        ..StoreSpec::new(data_dir.as_path().to_owned(), quota_bytes.bytes())
    })
}

/// The snapshot schedule, if one is configured.
fn snapshots(config: &GatewayConfig) -> Option<Schedule> {
    let metastore = &config.metastore.as_ref()?.value;
    let sluice_config::Snapshots {
        dir,
        interval,
        keep,
    } = metastore.snapshots.as_ref()?;
    Some(Schedule {
        dir: dir.as_path().to_owned(),
        interval: interval.value.get(),
        keep: usize::try_from(keep.get().get()).unwrap_or(usize::MAX),
        data_dir: metastore.data_dir.as_path().to_owned(),
    })
}

/// Applies `memoryLimit`, or else the cgroup's limit, and returns where to read the usage.
fn limit_memory(config: &GatewayConfig) -> (Arc<Memory>, Option<memory::Source>) {
    let source = match &config.memory_limit {
        Some(limit) => match memory::Source::process(limit.value.bytes()) {
            Ok(source) => Some(source),
            Err(error) => {
                tracing::warn!(%error, "memoryLimit has no effect: memory usage cannot be read on this system");
                None
            }
        },
        None => memory::Source::cgroup(),
    };
    let Some(source) = source else {
        return (Memory::unlimited(), None);
    };
    let limit_mib = source.limit() >> 20;
    let scope = source.name();
    tracing::info!(limit_mib, "memory limit applies to the {scope}");
    sluice_proxy::upstream::limit_windows(Some(source.limit()));
    (Memory::of(source.limit()), Some(source))
}

/// Starts the trace exporter, if tracing is configured.
fn start_traces(config: &GatewayConfig) -> Result<Option<Traces>, BootstrapError> {
    let Some(tracing) = &config.tracing else {
        return Ok(None);
    };
    let sluice_config::Tracing {
        endpoint,
        ca_file,
        samples_per_million,
        trusted_groups,
    } = tracing;
    let ca_pem = match ca_file {
        None => Vec::new(),
        Some(path) => {
            let path = path.as_path();
            let read = sluice_core::text_file::read(path)
                .map(String::into_bytes)
                .and_then(|text| {
                    // Parsed here only so that an error can name the file.
                    let roots = sluice_core::net::tls::Pem {
                        file: path,
                        text: &text,
                    }
                    .roots();
                    roots.map_err(|error| std::io::Error::other(error.reason))?;
                    Ok(text)
                });
            read.map_err(|source| BootstrapError::File {
                what: "cannot read the collector's CA certificates",
                path: path.to_owned(),
                source,
            })?
        }
    };
    let options = TraceOptions {
        endpoint: endpoint.value.clone(),
        authorities: ca_pem,
        samples_per_million: samples_per_million.value,
        trusted_groups: trusted_groups.clone(),
    };
    Ok(Some(Traces::start(&options, Handle::current())?))
}
