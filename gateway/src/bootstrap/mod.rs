//! The composition root: loads the files, builds the parts in order, runs them, and ends them in
//! order. The only module that knows all others.
//!
//! ```text
//! start: files -> log -> store, etcd listener -> Kubernetes API -> rules -> listeners -> ready
//! end:   not ready -> listeners drain -> etcd listener -> audit -> store
//! ```
//! Addresses are bound before anything slow is done, so that a taken port is said at once. The etcd
//! listener serves before the rules' clusters are probed: in store mode the apiservers behind the
//! gateway cannot become ready without it.

mod access;
mod activation;
mod audit;
mod bin;
mod breakers;
mod cache;
pub mod dev;
mod ending;
mod error;
mod gauges;
mod guards;
mod handover;
mod monitoring;
mod notify;
mod operate;
mod overload;
pub(crate) mod preflight;
mod process;
mod profiles;
mod report;
mod service;
mod signals;
mod sockets;
mod store;

use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;

use sluice_config::{GatewayConfig, KeptError, Loaded};
use sluice_core::runtime::clock;
use sluice_core::runtime::memory::{self, Memory};
use sluice_metastore::backup::Schedule;
use sluice_metastore::etcd::{EtcdOptions, EtcdTls};
use sluice_metastore::store::{Store, StoreAhead};
use sluice_observe::telemetry::{LogFormat, TraceOptions, Traces, init_logs};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use self::ending::Over;
use self::handover::{Handed, Taking};
use self::notify::notify;
use self::process::Process;
use self::sockets::{Role, Sockets};
use crate::control;

pub use activation::ActivationError;
pub use ending::Ended;
pub use error::BootstrapError;
pub use handover::HandoverError;
pub(crate) use signals::EndSignals;
pub use store::{ServeSpec, StoreSpec, serve_store};

/// Runs the gateway by its process file until a signal ends it. `greeting` is printed once
/// everything listens. With `upgrade` it takes over from the running process, if there is one. Says
/// how it ended.
///
/// # Errors
/// Why it cannot start; nothing is left running then.
pub fn run(
    config: &Path,
    upgrade: bool,
    greeting: Option<String>,
) -> Result<Ended, BootstrapError> {
    // One provider for the process; a second call finds it set.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let loaded = load(config)?;
    let log = &loaded.process.log;
    let format = match log.format {
        sluice_config::LogFormat::Json => LogFormat::Json,
        sluice_config::LogFormat::Text => LogFormat::Text,
    };
    init_logs(log.level.as_str(), format).map_err(BootstrapError::Log)?;
    for expired in control::expired(&loaded.process, clock::wall()) {
        tracing::warn!("{expired}");
    }
    // Before there are threads: the variables that say so are taken away.
    let offered = activation::take(&Role::of(&loaded.process))?;
    let runtime = gateway_runtime(&loaded.process)?;
    let served = runtime.block_on(until_ended(config, loaded, (upgrade, offered), greeting));
    ending::shut_down(runtime, &served);
    served
}

/// Starts everything and serves; anew when a process that was to take over has failed after it was
/// given the data directory.
async fn until_ended(
    config: &Path,
    loaded: Loaded,
    (upgrade, offered): (bool, Vec<(Role, TcpListener)>),
    greeting: Option<String>,
) -> Result<Ended, BootstrapError> {
    let mut signals = EndSignals::listen()?;
    let mut upgrades = signals::upgrade()?;
    let (mut taking, given): (_, Vec<Handed>) = match (upgrade, &loaded.process.upgrade_socket) {
        (false, _) => (None, Vec::new()),
        (true, None) => return Err(HandoverError::NoSocket.into()),
        (true, Some(path)) => match Taking::begin(path.as_path()).await? {
            Some((taking, given)) => (Some(taking), given),
            None => (None, Vec::new()),
        },
    };
    let mut sockets = Sockets::bind(&loaded.process, given, offered)?;
    tokio::spawn(memory::give_back());
    let mut greeting = greeting;
    let (mut now, mut limits) = (loaded.clone(), None);
    let mut retired = Vec::new();
    loop {
        // Boxed: it is large, and moved into the select.
        let spare = sockets.try_clone()?;
        let starting = Box::pin(Process::start(now, sockets, taking.take(), limits));
        let process = tokio::select! {
            biased; // nothing is served yet that a signal could tear
            signal = signals.next() => return Ok(Ended::Cut(signal)),
            process = starting => process?,
        };
        limits = Some(process.limits.clone());
        notify("READY=1");
        if let Some(greeting) = greeting.take() {
            println!("{greeting}");
        }
        match process.serve(&mut signals, &mut upgrades, spare).await? {
            Over::Ended(cut @ Ended::Cut(_)) => return Ok(cut),
            Over::Ended(ended) => {
                return Ok(tokio::select! {
                    biased; // a second wish comes before all that it cuts short
                    signal = signals.next(), if !retired.is_empty() => Ended::Cut(signal),
                    _ = futures_util::future::join_all(&mut retired) => ended,
                });
            }
            Over::Again(spare, draining) => {
                retired.push(draining);
                sockets = spare;
                tracing::error!(
                    "the new process failed after taking the data directory; this process resumes serving"
                );
                now = load(config).unwrap_or_else(|_| loaded.clone());
            }
        }
    }
}

/// The runtime of a gateway. With one core there is nobody to share work with: one thread that
/// gives every task its turn gathers more requests for each write, and wakes nobody.
/// With more, requests that are only forwarded keep to lanes; the API of our own has long work to do
/// for some, which others must be able to pass.
fn gateway_runtime(config: &GatewayConfig) -> Result<tokio::runtime::Runtime, BootstrapError> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    if cores > 1 {
        if config.api.is_none() {
            sluice_core::runtime::lanes::open(cores)?;
        }
        return runtime();
    }
    Ok(tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .thread_name("sluice")
        .build()?)
}

/// Reads the files; where only the rules are faulty and those last in force are kept, these. What is
/// wrong with the rules is said when they are put into force.
fn load(config: &Path) -> Result<Loaded, BootstrapError> {
    let faults = match sluice_config::load(config) {
        Ok(loaded) => return Ok(loaded),
        Err(faults) => faults,
    };
    match sluice_config::load_kept(config) {
        Ok(loaded) => Ok(loaded),
        Err(KeptError::NotKept) => Err(faults.into()),
        Err(also) => Err(BootstrapError::Rules { faults, also }),
    }
}

/// The runtime all tasks of the process share.
fn runtime() -> Result<tokio::runtime::Runtime, BootstrapError> {
    Ok(tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("sluice")
        .build()?)
}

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
    options.access = access.as_ref().map(|access| access::lower(&access.value));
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

/// Opens the store, if there is one: from what was read ahead of it, if anything was.
async fn open_store(
    config: &GatewayConfig,
    ahead: Option<StoreAhead>,
) -> Result<Option<Store>, BootstrapError> {
    let Some(spec) = store_spec(config) else {
        return Ok(None);
    };
    if let Some(replica) = store::replica_of(config) {
        return Ok(Some(store::open_replica(&spec, replica).await?));
    }
    let open = move || match ahead {
        Some(ahead) => Ok(ahead.open()?),
        None => store::open(&spec),
    };
    let store = tokio::task::spawn_blocking(open).await??;
    tracing::info!(revision = %store.revision(), "the metastore is open");
    Ok(Some(store))
}

/// Reads the store, if there is one, while the running process still has it.
async fn read_store_ahead(config: &GatewayConfig) -> Result<Option<StoreAhead>, BootstrapError> {
    let Some(spec) = store_spec(config).filter(|_| store::replica_of(config).is_none()) else {
        return Ok(None);
    };
    let ahead = tokio::task::spawn_blocking(move || store::read_ahead(&spec)).await??;
    if let Some(revision) = ahead.revision() {
        tracing::info!(%revision, "preloaded the metastore while the running process serves it");
    }
    Ok(Some(ahead))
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

/// When and where snapshots are taken, if they are.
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

/// Begins to watch the memory, if it has a limit: the one that is written, or the system's.
fn watch_memory(
    config: &GatewayConfig,
    stop: CancellationToken,
) -> Result<Arc<Memory>, BootstrapError> {
    let source = match &config.memory_limit {
        Some(limit) => match memory::Source::process(limit.value.bytes()) {
            Ok(source) => Some(source),
            Err(error) => {
                tracing::warn!(%error, "memoryLimit has no effect: memory usage cannot be read on this system");
                None
            }
        },
        None => memory::Source::group(),
    };
    let Some(source) = source else {
        return Ok(Memory::boundless());
    };
    let (limit_mib, of) = (source.limit() >> 20, source.name());
    tracing::info!(limit_mib, "memory limit applies to the {of}");
    let memory = Memory::of(source.limit());
    memory::watch(Arc::clone(&memory), source, Handle::current(), stop)?;
    Ok(memory)
}

/// Begins to trace requests, if that is wanted.
fn start_traces(config: &GatewayConfig) -> Result<Option<Traces>, BootstrapError> {
    let Some(tracing) = &config.tracing else {
        return Ok(None);
    };
    let sluice_config::Tracing {
        endpoint,
        ca_file,
        samples_per_million,
    } = tracing;
    let authorities = match ca_file {
        None => Vec::new(),
        Some(path) => {
            let path = path.as_path();
            let read = std::fs::read(path).and_then(|text| {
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
        authorities,
        samples_per_million: samples_per_million.value,
    };
    Ok(Some(Traces::start(&options, Handle::current())?))
}
