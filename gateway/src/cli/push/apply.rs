//! Gives one replica its files, confirms that it serves with them, and otherwise puts the old ones back.

use std::io;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use sluice_config::GatewayConfig;
use sluice_core::runtime::clock;
use sluice_ctl::AdminClientError;
use sluice_ctl::compare::{CONFIG_ROUTE, active_digest};
use tokio::net::TcpStream;

use super::certificates::without_expired;
use super::files::{Files, name_in};
use super::install;
use super::local::LocalSite;
use super::plan::{Plan, PlanError};
use super::probe::{self, Metrics, ProbeError, Served};
use super::record::{self, Record, RecordError};
use super::transfer::TransferError;
use super::{CONFIG, POLL_INTERVAL, bin_keys};
use crate::cli::audit_files::warn;
use crate::cli::fleet::Replica;
use crate::direct_api::strings;
use crate::snapshot::Certificate;

/// As long as a read waits for a replica.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A replica with an unusable admin certificate cannot be told to reload. It notices new files by
/// itself within two seconds.
const SELF_RELOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Why one replica is not known to run the site.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplicaError {
    #[error("skipped: {0}")]
    Skipped(PlanError),
    #[error("skipped, because it is unknown whether it serves: {0}")]
    Unprobed(AdminClientError),
    #[error("not changed, because its files changed during this push; try again")]
    ChangedMeanwhile,
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error("the copy failed: {0}")]
    Copy(TransferError),
    #[error("has the files, but no gateway runs; start it")]
    Stopped,
    #[error("has the files, but did not confirm them: {0}")]
    Unconfirmed(AdminClientError),
    #[error("has the files, but not the list of replicas: {0}")]
    ListNotSaved(TransferError),
    #[error("the reload failed: {0}")]
    Rejected(AdminClientError),
    #[error("does not serve with these files: {0}")]
    NotServing(#[from] ProbeError),
    #[error("runs other rules even after a reload; name the directory of its {CONFIG} with --dir")]
    OtherRules,
    #[error(
        "has another certificate even after a reload; name the directory of its {CONFIG} with --dir"
    )]
    OtherCertificate,
    #[error("the installation failed: {0}")]
    Install(TransferError),
    #[error("its gateway did not start: {0}")]
    NotStarted(TransferError),
    #[error("did not turn ready: {0}")]
    NotReady(AdminClientError),
    #[error("its gateway has exited since it started")]
    Exited,
    #[error("{0}\nits log ends with:\n{1}")]
    WithLog(Box<ReplicaError>, String),
    #[error("{0}\nit has the files, and its unit is stopped")]
    LeftStopped(Box<ReplicaError>),
    #[error("{0}\nits previous files are back")]
    Undone(Box<ReplicaError>),
    #[error(
        "{0}\ngoing back to its previous files failed too, so correct the site and push again now: {1}"
    )]
    NotUndone(Box<ReplicaError>, Box<ReplicaError>),
    #[error("not changed, because the push stopped")]
    NotTried,
}

impl ReplicaError {
    /// Whether the same files could harm the next replica too.
    pub(super) fn stops_the_push(&self) -> bool {
        !matches!(self, Self::Skipped(_) | Self::Unprobed(_) | Self::Stopped)
    }
}

pub(super) async fn apply(
    plan: &Plan<'_>,
    site: &LocalSite,
    record: Option<&mut Record>,
) -> Result<(), ReplicaError> {
    // The probes of other replicas have taken time, in which a colleague may have pushed.
    match plan.transfer.read() {
        Ok(files) if files == plan.before || files.differences(&plan.after).is_empty() => {}
        Ok(_) => return Err(ReplicaError::ChangedMeanwhile),
        Err(error) => return Err(ReplicaError::Skipped(error.into())),
    }
    let mut served = Served::new();
    if plan.was_responding && plan.needs_probe {
        served = probe::served(plan.replica, &plan.old_rules)
            .await
            .map_err(ReplicaError::Unprobed)?;
    }
    let Some(record) = record else {
        return change(plan, site, &served).await;
    };
    let place = plan.transfer.place();
    let old = record.expected(&place);
    let new = record::updated(&old, &plan.after, |name| plan.is_copied(name));
    // An interrupted push can leave any mixture of the two.
    record.set(&place, &old | &new)?;
    let result = change(plan, site, &served).await;
    match &result {
        Ok(()) | Err(ReplicaError::Stopped) => record.set(&place, new)?,
        Err(ReplicaError::Undone(_)) => {
            let restored = previous_files(plan);
            let kept = plan.before.differences(&restored);
            record.set(
                &place,
                record::updated(&old, &restored, |name| kept.contains(name)),
            )?;
        }
        Err(_) => {}
    }
    result
}

async fn change(plan: &Plan<'_>, site: &LocalSite, served: &Served) -> Result<(), ReplicaError> {
    match &plan.installation {
        Some(installation) => {
            Box::pin(install::restart::change(installation, plan, site, served)).await
        }
        None => copy_and_reload(plan, site, served).await,
    }
}

pub(super) async fn copy_and_reload(
    plan: &Plan<'_>,
    site: &LocalSite,
    served: &Served,
) -> Result<(), ReplicaError> {
    let result = match plan.transfer.write(&plan.before, &plan.after) {
        Ok(()) => verify(plan, site, served).await,
        Err(error) if plan.transfer.read().is_ok_and(|files| files == plan.before) => {
            Err(ReplicaError::Skipped(error.into()))
        }
        Err(error) => Err(ReplicaError::Copy(error)),
    };
    let error = match result {
        Err(
            error @ (ReplicaError::Copy(_)
            | ReplicaError::Rejected(_)
            | ReplicaError::NotServing(_)),
        ) => error,
        // New certificates may have locked the operator out.
        Err(ReplicaError::Unconfirmed(error)) if plan.was_responding && plan.needs_probe => {
            ReplicaError::Rejected(error)
        }
        other => return other,
    };
    if plan.before == plan.after {
        return Err(error);
    }
    Err(match undo(plan, served).await {
        Ok(()) | Err(ReplicaError::Stopped) => ReplicaError::Undone(error.into()),
        Err(second) => ReplicaError::NotUndone(error.into(), second.into()),
    })
}

pub(super) async fn verify(
    plan: &Plan<'_>,
    site: &LocalSite,
    served: &Served,
) -> Result<(), ReplicaError> {
    let replica = plan.replica;
    let may_be_locked = plan.needs_probe && !plan.was_responding;
    let active = reload(replica, plan.was_responding, may_be_locked).await?;
    let config = plan
        .config(&plan.after)
        .filter(|_| !plan.transfer.is_rules_only);
    let certificate = config.and_then(|config| serving_certificate(&plan.transfer.dir, &config));
    confirm(replica, &active, site, certificate).await?;
    let required = probe::required(served, &plan.old_rules, &site.rules);
    if !required.is_empty() {
        let period = probe::check_period(&plan.old_rules).max(probe::check_period(&site.rules));
        probe::prove(replica, &required, &site.rules, period).await?;
    } else if plan.needs_probe && plan.installation.is_none() && !site.rules.clusters.is_empty() {
        warn(&format!(
            "{} was not known to serve before, so it is not probed; run `sluice status`",
            replica.name
        ));
    }
    print_warnings(replica, &active);
    Ok(())
}

/// What a host gets back if the push fails there.
pub(super) fn previous_files(plan: &Plan<'_>) -> Files {
    let mut previous = without_expired(&plan.before, &plan.after);
    bin_keys::keep_added(&mut previous, &plan.after);
    previous
}

async fn undo(plan: &Plan<'_>, served: &Served) -> Result<(), ReplicaError> {
    let previous = previous_files(plan);
    plan.transfer
        .write(&plan.after, &previous)
        .map_err(ReplicaError::Copy)?;
    reload(plan.replica, plan.was_responding, true).await?;
    // An endpoint needs more than one check to turn ready again.
    let limit = probe::check_period(&plan.old_rules) * 2;
    Ok(probe::until_served(plan.replica, served, &plan.old_rules, limit).await?)
}

/// For a gateway that reads the operator's site itself.
pub(super) async fn reload_only(
    replica: &Replica,
    site: &LocalSite,
    is_rules_only: bool,
) -> Result<(), ReplicaError> {
    let active = reload(replica, false, false).await?;
    print_warnings(replica, &active);
    let certificate = serving_certificate(&site.dir, &site.config).filter(|_| !is_rules_only);
    confirm(replica, &active, site, certificate).await
}

fn serving_certificate(dir: &Path, config: &GatewayConfig) -> Option<String> {
    name_in(dir, config.listen.tls.cert_file.as_path())
}

/// Returns the active configuration.
async fn reload(
    replica: &Replica,
    was_responding: bool,
    may_be_locked: bool,
) -> Result<Value, ReplicaError> {
    let client = replica.client().map_err(ReplicaError::Unconfirmed)?;
    let began = clock::now();
    loop {
        let error = match client.post("/admin/v1/reload", &json!({})).await {
            Ok(active) => return Ok(active),
            Err(error @ AdminClientError::Reach { .. }) => error,
            Err(error) => return Err(ReplicaError::Rejected(error)),
        };
        if !was_responding && refuses_connections(&replica.name).await {
            return Err(ReplicaError::Stopped);
        }
        if !may_be_locked || clock::since(began) >= SELF_RELOAD_TIMEOUT {
            return Err(ReplicaError::Unconfirmed(error));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Checks that the replica runs the site's rules, and its serving certificate of this name.
async fn confirm(
    replica: &Replica,
    active: &Value,
    site: &LocalSite,
    certificate: Option<String>,
) -> Result<(), ReplicaError> {
    // New certificates apply to the next connection.
    replica
        .get(CONFIG_ROUTE)
        .await
        .map_err(ReplicaError::Unconfirmed)?;
    if active_digest(active) != Some(&site.digest) {
        return Err(ReplicaError::OtherRules);
    }
    // Until a pending restart, it may use another file.
    let Some(name) = certificate.filter(|_| !needs_restart(active)) else {
        return Ok(());
    };
    let expected = Certificate {
        cluster: String::new(),
        key: "listen.tls.certFile",
        pem: site.dir.join(name).into(),
    };
    let metrics = Metrics::read(replica)
        .await
        .map_err(ReplicaError::Unconfirmed)?;
    let expires = metrics.max(
        "sluice_certificate_expiration_timestamp_seconds",
        "key",
        expected.key,
    );
    if expires == expected.expires() {
        Ok(())
    } else {
        Err(ReplicaError::OtherCertificate)
    }
}

pub(super) fn needs_restart(active: &Value) -> bool {
    active.get("restartNeeded") == Some(&Value::Bool(true))
}

/// They depend on the configuration that the replica runs, which the local check has not seen.
fn print_warnings(replica: &Replica, active: &Value) {
    let name = &replica.name;
    for warning in strings(active, "/warnings") {
        warn(&format!("{name}: {warning}"));
    }
    if needs_restart(active) {
        warn(&format!(
            "{name} must restart to apply its {CONFIG} or audit policy"
        ));
    }
}

/// A timeout or a TLS error does not show that a gateway is stopped.
async fn refuses_connections(address: &str) -> bool {
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    matches!(connected, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
}
