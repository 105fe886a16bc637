//! The store in this process: opened from its directory or as a replica, and served to kube-apiservers.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use sluice_config::{ClusterState, EngineType, FilePath, GatewayConfig};
use sluice_core::runtime::memory;
use sluice_metastore::backup::{Schedule, schedule};
use sluice_metastore::compactor::{self, Retention};
use sluice_metastore::engine::Engine;
use sluice_metastore::engine::embedded::{Embedded, EmbeddedOptions};
use sluice_metastore::etcd::{EtcdOptions, Listener};
use sluice_metastore::store::{Store, StoreAhead, StoreOptions};
use sluice_observe::telemetry::Telemetry;
use sluice_replica::{EngineKind, EngineOptions, ReplicaOptions, TlsFiles};
use tokio_util::sync::CancellationToken;

use super::access::AuditLines;
use super::ending::{self, Ended};
use super::notify::notify;
use super::{BootstrapError, EndSignals, runtime};

/// The segment being written is never given back: were it as large as the quota, a store that has
/// filled it could never get below again, and as large as the disk, it would never fit.
const SEGMENTS_AT_LEAST: u64 = 8;

/// What is set aside for deletes and compaction on a full disk: tens of thousands of them.
const RESERVE_BYTES: u64 = 4 << 20;

/// Where the store is and how large it may become.
#[derive(Clone, Debug)]
pub struct StoreSpec {
    /// Its directory, made when absent.
    pub dir: PathBuf,
    /// Bytes on disk above which puts are refused.
    pub quota_bytes: u64,
    /// Bytes of values that may stay in memory; `None` is all.
    pub memory_limit_bytes: Option<u64>,
    /// Operations a transaction may have.
    pub txn_ops_max: usize,
    /// Bytes a request may have.
    pub request_bytes_max: usize,
}

impl StoreSpec {
    /// A store of this size there, with etcd's own limits of requests.
    #[must_use]
    pub fn new(dir: PathBuf, quota_bytes: u64) -> Self {
        let defaults = StoreOptions::default();
        StoreSpec {
            dir,
            quota_bytes,
            memory_limit_bytes: None,
            txn_ops_max: defaults.txn_ops_max,
            request_bytes_max: defaults.request_bytes_max,
        }
    }

    /// The settings of a replica on `engine`. Its URL and certificates are those of its listener.
    pub(crate) fn replica(&self, engine: EngineOptions, etcd: &EtcdOptions) -> ReplicaOptions {
        let listening = etcd.sockets.first().map(|socket| {
            let is_tls = etcd.tls.is_some() && !socket.is_plain;
            let scheme = if is_tls { "https" } else { "http" };
            format!("{scheme}://{}", socket.address)
        });
        let url = etcd.advertise_urls.first().cloned().or(listening);
        let mut options = ReplicaOptions::new(engine, self.dir.clone(), url.unwrap_or_default());
        options.name.clone_from(&etcd.name);
        if let Some(tls) = etcd.tls.clone() {
            options.peer_tls = TlsFiles {
                cacert: tls.client_ca_file,
                cert: Some(tls.cert_file),
                key: Some(tls.key_file),
            };
        }
        options
    }

    fn options(&self) -> StoreOptions {
        StoreOptions {
            holder: format!("sluice, process {}", std::process::id()),
            quota_bytes: self.quota_bytes,
            txn_ops_max: self.txn_ops_max,
            request_bytes_max: self.request_bytes_max,
            // More than can be addressed is no limit.
            memory_limit_bytes: self
                .memory_limit_bytes
                .and_then(|limit| usize::try_from(limit).ok()),
            ..StoreOptions::default()
        }
    }
}

/// A store that is served by itself.
#[derive(Clone, Debug)]
pub struct ServeSpec {
    /// The store.
    pub store: StoreSpec,
    /// Its listener.
    pub etcd: EtcdOptions,
    /// When and where snapshots are taken, if they are.
    pub snapshots: Option<Schedule>,
    /// What is kept of history; `None` keeps all until somebody compacts.
    pub retention: Option<Retention>,
}

/// What a segment may have of what is wanted, so that some fit.
fn segment_bytes(wanted: u64, quota: u64, disk: Option<u64>) -> u64 {
    let room = disk.map_or(quota, |disk| disk.min(quota));
    wanted.min(room / SEGMENTS_AT_LEAST)
}

/// Size of the disk that a directory is on or will be on, where the file system says.
fn disk_bytes(dir: &Path) -> Option<u64> {
    let dir = std::path::absolute(dir).ok()?;
    let there = dir.ancestors().find(|dir| dir.exists())?;
    let disk = rustix::fs::statvfs(there).ok()?;
    Some(disk.f_blocks.saturating_mul(disk.f_frsize)).filter(|bytes| *bytes > 0)
}

/// Opens the store: takes its lock and reads its log back. Blocks.
///
/// # Errors
/// When the directory is another's, cannot be read, or is damaged; each text says what to do.
pub(super) fn open(spec: &StoreSpec) -> Result<Store, BootstrapError> {
    let (engine, options) = parts(spec)?;
    Ok(Store::open(engine, options)?)
}

/// The replica that the configuration file describes, if it names an external engine.
pub(super) fn replica_of(config: &GatewayConfig) -> Option<ReplicaOptions> {
    let metastore = config.metastore.as_ref()?;
    let written = metastore.engine.as_ref()?;
    let path = |file: &FilePath| file.as_path().to_owned();
    let kind = match written.r#type {
        EngineType::Etcd => EngineKind::Etcd,
        EngineType::Postgres => EngineKind::Postgres,
        EngineType::Tikv => EngineKind::Tikv,
    };
    let endpoints: Vec<&str> = written.endpoints.iter().map(|it| it.as_str()).collect();
    let mut engine = EngineOptions::new(kind, endpoints.join(","));
    if let Some(store) = &written.store {
        engine.store.clone_from(store);
    }
    if let Some(tls) = &written.tls {
        engine.tls = TlsFiles {
            cacert: Some(path(&tls.ca_file)),
            cert: tls.cert_file.as_ref().map(path),
            key: tls.key_file.as_ref().map(path),
        };
    }
    engine.user = written.user.as_deref().cloned();
    engine.password_file = written.password_file.as_ref().map(path);
    let etcd = super::lower_etcd(metastore.etcd.as_ref()?);
    let mut options = super::store_spec(config)?.replica(engine, &etcd);
    if let Some(replica) = &metastore.replica {
        options.must_exist = replica.initial_cluster_state == ClusterState::Existing;
        options.name = replica.name.as_deref().cloned().unwrap_or(options.name);
        options.url = replica.url.as_deref().cloned().unwrap_or(options.url);
        options.lease = replica
            .leader_lease
            .as_ref()
            .map_or(options.lease, |it| it.get());
        options.batch_delay = replica
            .batch_delay
            .as_ref()
            .map_or(options.batch_delay, |it| it.get());
        options.checkpoint_bytes = replica
            .checkpoint_bytes
            .map_or(options.checkpoint_bytes, |it| it.bytes());
        if let Some(tls) = &replica.tls {
            options.peer_tls = TlsFiles {
                cacert: Some(path(&tls.ca_file)),
                cert: Some(path(&tls.cert_file)),
                key: Some(path(&tls.key_file)),
            };
        }
    }
    Some(options)
}

/// Joins the replicated store, and waits until this replica is up to date.
///
/// # Errors
/// When the engine is unavailable, or holds another store.
pub(super) async fn open_replica(
    spec: &StoreSpec,
    replica: ReplicaOptions,
) -> Result<Store, BootstrapError> {
    let opened = sluice_replica::open(replica, spec.options()).await;
    Ok(opened.map_err(|error| sluice_metastore::Error::Io {
        action: "cannot start the replica".to_owned(),
        source: std::io::Error::other(error),
    })?)
}

/// Exports a replica's metrics on the admin listener.
pub(super) fn register_metrics(telemetry: &Telemetry, store: Option<&Store>) {
    let Some(store) = store else {
        return;
    };
    let metrics = store.replica_status().map(|it| it.metrics());
    for (index, (name, _)) in metrics.into_iter().flatten().enumerate() {
        let store = store.clone();
        let read = move || Some(store.replica_status()?.metrics().get(index)?.1);
        telemetry.observe_replica(name, read);
    }
}

/// Reads the store that another process has open, for it to be opened once that lets go. Blocks.
///
/// # Errors
/// When the directory cannot be had.
pub(super) fn read_ahead(spec: &StoreSpec) -> Result<StoreAhead, BootstrapError> {
    let (engine, options) = parts(spec)?;
    Ok(StoreAhead::read(engine, options))
}

fn parts(spec: &StoreSpec) -> Result<(Arc<dyn Engine>, StoreOptions), BootstrapError> {
    let mut engine = EmbeddedOptions::new(&spec.dir);
    let disk = disk_bytes(&spec.dir);
    engine.segment_bytes = segment_bytes(engine.segment_bytes, spec.quota_bytes, disk);
    engine.reserve_bytes = RESERVE_BYTES.min(engine.segment_bytes);
    let engine: Arc<dyn Engine> = Embedded::open(engine)?;
    Ok((engine, spec.options()))
}

/// Serves the store alone, until a signal to end; a second one ends it at once.
///
/// # Errors
/// When the address or the store cannot be had.
pub fn serve_store(spec: ServeSpec) -> Result<Ended, BootstrapError> {
    serve(spec, None)
}

impl ServeSpec {
    /// As [`serve_store`], as a replica if `replica` is set.
    pub(crate) fn serve(self, replica: Option<ReplicaOptions>) -> Result<Ended, BootstrapError> {
        serve(self, replica)
    }
}

fn serve(spec: ServeSpec, replica: Option<ReplicaOptions>) -> Result<Ended, BootstrapError> {
    let ServeSpec {
        store: spec,
        etcd: options,
        snapshots,
        retention,
    } = spec;
    let runtime = runtime()?;
    let served = runtime.block_on(async {
        // First, so that a taken port is said before a long recovery.
        let listener = Listener::bind(options).await?;
        let listener = listener.with_access_log(Arc::new(AuditLines));
        let store = match replica {
            Some(replica) => open_replica(&spec, replica).await?,
            None => tokio::task::spawn_blocking(move || open(&spec)).await??,
        };
        let addresses = listener.local_addrs();
        tracing::info!(?addresses, revision = %store.revision(), "ready to serve client requests");
        tokio::spawn(memory::give_back());
        let shutdown = CancellationToken::new();
        if let Some(retention) = retention {
            let stop = shutdown.child_token();
            tokio::spawn(compactor::run(store.clone(), retention, stop));
        }
        if let Some(snapshots) = snapshots {
            let stop = shutdown.child_token();
            tokio::spawn(schedule::run(store.clone(), snapshots, stop));
        }
        let mut signals = EndSignals::listen()?;
        let serving = tokio::spawn(listener.serve(store.clone(), shutdown.clone()));
        // etcd's stock systemd unit is `Type=notify`.
        notify("READY=1");
        signals.next().await;
        notify("STOPPING=1");
        shutdown.cancel();
        tokio::select! {
            biased; // a second wish comes before what it cuts short
            signal = signals.next() => return Ok(Ended::Cut(signal)),
            served = serving => served?,
        }
        store.close().await;
        Ok(Ended::Drained)
    });
    ending::shut_down(runtime, &served);
    served
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_fit_a_small_disk_and_a_small_quota() {
        const MIB: u64 = 1 << 20;
        assert_eq!(segment_bytes(64 * MIB, 8192 * MIB, Some(40 * MIB)), 5 * MIB);
        assert_eq!(segment_bytes(64 * MIB, 80 * MIB, None), 10 * MIB);
        assert_eq!(segment_bytes(64 * MIB, u64::MAX, Some(u64::MAX)), 64 * MIB);
    }

    #[test]
    fn a_disk_is_known_before_the_directory_is_made() {
        let dir = tempfile::tempdir().unwrap();
        let there = disk_bytes(dir.path());
        assert!(there.is_some_and(|bytes| bytes > 0), "{there:?}");
        assert_eq!(disk_bytes(&dir.path().join("not/yet")), there);
        assert!(disk_bytes(Path::new("relative")).is_some());
    }
}
