//! Finds what would make a start fail, for `sluice check`. It writes nothing and connects to nothing.
//!
//! Covers what is set up here; `control::unusable` covers the rules and the HTTP listeners.

use std::io::ErrorKind;
use std::net::UdpSocket;
use std::os::unix::net::SocketAddr;
use std::path::Path;

use rustix::fs::Access;
use sluice_config::GatewayConfig;
use sluice_metastore::engine::embedded::{is_harmless, marks_data_directory};

/// One message for each thing that a start would fail on.
pub(crate) fn errors(config: &GatewayConfig) -> Vec<String> {
    let mut results = vec![("tracing", tracing(config))];
    if let Some(metastore) = &config.metastore {
        let dir = metastore.data_dir.as_path();
        match super::store::replica_of(config) {
            None => results.push(("metastore.dataDir", data_directory(config, dir))),
            Some(replica) => results.extend([
                ("metastore.dataDir", directory(dir)),
                (
                    "metastore.engine",
                    replica.validate().map_err(|it| it.to_string()),
                ),
            ]),
        }
        let etcd = metastore.etcd.as_ref().map(|etcd| super::lower_etcd(etcd));
        if let Some(tls) = etcd.and_then(|options| options.tls) {
            results.push((
                "metastore.etcd.tls",
                tls.validate().map_err(|it| it.to_string()),
            ));
        }
    }
    if let Some(path) = &config.state_dir {
        results.push(("stateDir", directory(path.as_path())));
    }
    if let Some(audit) = config.audit.as_ref().filter(|it| !it.is_stdout()) {
        results.push(("audit.path", file(audit.path.as_path())));
    }
    if let Some(path) = config.audit.as_ref().and_then(|it| it.policy_file.as_ref()) {
        let policy = super::audit::read_policy(path.as_path());
        results.push((
            "audit.policyFile",
            policy.map(drop).map_err(|it| it.to_string()),
        ));
    }
    if let Some(path) = &config.upgrade_socket {
        results.push(("upgradeSocket", socket(path.as_path())));
    }
    let message =
        |(key, result): (&str, Result<(), String>)| Some(format!("{key}: {}", result.err()?));
    results.into_iter().filter_map(message).collect()
}

/// What does not have to stop a start: an address may come from systemd or be assigned later, and
/// some files are only written while running.
pub(crate) fn warnings(config: &GatewayConfig) -> Vec<String> {
    let metastore = config.metastore.as_ref();
    let etcd = metastore.and_then(|it| it.etcd.as_ref());
    let addresses = [
        Some(("listen.address", config.listen.address)),
        config
            .admin
            .as_ref()
            .map(|it| ("admin.address", it.address)),
        etcd.map(|it| ("metastore.etcd.address", *it.address)),
        config
            .guard_webhook
            .as_ref()
            .map(|it| ("guardWebhook.address", it.address)),
    ];
    let mut found = Vec::new();
    for (key, address) in addresses.into_iter().flatten() {
        let ip = address.get().ip();
        if UdpSocket::bind((ip, 0)).is_err_and(|it| it.kind() == ErrorKind::AddrNotAvailable) {
            found.push(format!(
                "{key}: this host does not have the address {ip}, so Sluice cannot listen on it"
            ));
        }
    }
    if let Some(Err(error)) = super::snapshots(config).map(|it| directory(&it.dir)) {
        found.push(format!("metastore.snapshots.dir: {error}"));
    }
    if let Some(Err(error)) = config
        .last_good_file
        .as_ref()
        .map(|it| replaced(it.as_path()))
    {
        found.push(format!("lastGoodFile: {error}"));
    }
    found
}

fn tracing(config: &GatewayConfig) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    let runtime = runtime.map_err(|it| it.to_string())?;
    let _inside = runtime.enter();
    super::start_traces(config)
        .map(drop)
        .map_err(|it| it.to_string())
}

/// Whether the directory is writable, or can be created.
fn directory(path: &Path) -> Result<(), String> {
    let mut ancestors = path.ancestors();
    let existing = ancestors.find(|it| it.symlink_metadata().is_ok());
    let existing = existing.unwrap_or(Path::new("."));
    if !existing.is_dir() {
        return Err(format!(
            "{} is not a directory; choose another path",
            existing.display()
        ));
    }
    writable(existing, Access::WRITE_OK | Access::EXEC_OK)
}

/// The store initializes only a directory that is empty when it opens.
fn data_directory(config: &GatewayConfig, path: &Path) -> Result<(), String> {
    directory(path)?;
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let names: Vec<_> = entries
        .map(|it| it.file_name().to_string_lossy().into_owned())
        .collect();
    if names.iter().any(|name| marks_data_directory(name)) {
        return Ok(());
    }
    let shown = path.display();
    if let Some(name) = names.iter().find(|name| !is_harmless(name)) {
        return Err(format!(
            "{shown} contains {name} and is not a data directory; choose an empty or new directory"
        ));
    }
    // With `api`, the rules are saved only after the store has opened.
    let last_good = config
        .last_good_file
        .as_ref()
        .filter(|_| config.api.is_none());
    let mut written_first = config.audit.iter().map(|it| &it.path).chain(last_good);
    match written_first.find(|file| file.as_path().starts_with(path)) {
        Some(file) => Err(format!(
            "{shown} must be empty at the first start; move {} out of it",
            file.as_path().display()
        )),
        None => Ok(()),
    }
}

/// Whether the file can be appended to, or created.
fn file(path: &Path) -> Result<(), String> {
    if path.exists() && !path.is_dir() {
        return writable(path, Access::WRITE_OK);
    }
    replaced(path)
}

/// Whether a new file can be put at the path.
fn replaced(path: &Path) -> Result<(), String> {
    if path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        return Err(format!(
            "{} is a directory; add a file name",
            path.display()
        ));
    }
    path.parent().map_or(Ok(()), directory)
}

fn socket(path: &Path) -> Result<(), String> {
    if SocketAddr::from_pathname(path).is_err() {
        return Err(format!(
            "{} is too long for a Unix socket; use at most 100 bytes",
            path.display()
        ));
    }
    replaced(path)
}

fn writable(path: &Path, access: Access) -> Result<(), String> {
    rustix::fs::access(path, access).map_err(|error| {
        format!("cannot write to {}: {error}; fix its permissions, or run the check as the gateway's user", path.display())
    })
}
