//! Installs the gateway on one host, waits until it serves, and otherwise puts the old one back.

use std::path::PathBuf;
use std::time::Duration;

use sluice_core::runtime::clock;

use super::Installation;
use super::host::{self, BINARY};
use crate::cli::audit_files::warn;
use crate::cli::fleet::Replica;
use crate::cli::push::apply::{self, ReplicaError};
use crate::cli::push::local::LocalSite;
use crate::cli::push::plan::Plan;
use crate::cli::push::probe::{self, Served};
use crate::cli::push::transfer::TransferError;
use crate::cli::push::{POLL_INTERVAL, report};

/// A replica waits up to 20 s for its cache, after its first checks of the apiservers.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// `served` is what the replica has served so far.
pub(in crate::cli::push) async fn change(
    installation: &Installation,
    plan: &Plan<'_>,
    site: &LocalSite,
    served: &Served,
) -> Result<(), ReplicaError> {
    if installation.restarts {
        if let Err(error) = start(installation, plan, site, served).await {
            return Err(go_back(installation, plan, error).await);
        }
    } else {
        let host = &installation.host;
        if !host.has(&installation.binary.digest) || !host.is_enabled() {
            install(installation, plan).map_err(ReplicaError::Install)?;
        }
        apply::copy_and_reload(plan, site, served).await?;
        // The next replica must not stop while this one is out.
        until_ready(plan.replica).await?;
    }
    if let Err(error) = plan.transfer.shell(host::FORGET_OLD, &[]) {
        let name = &plan.replica.name;
        warn(&format!(
            "{name}: cannot remove the previous binary: {error}"
        ));
    }
    Ok(())
}

fn install(installation: &Installation, plan: &Plan<'_>) -> Result<(), TransferError> {
    let has_unit = installation.host.has_unit();
    let words = [
        &*installation.binary.digest,
        if has_unit { "" } else { host::UNIT },
        installation.memory_limit.as_deref().unwrap_or_default(),
    ];
    let words = words.map(PathBuf::from);
    plan.transfer.shell(host::INSTALL, &words).map(drop)
}

fn write_files(installation: &Installation, plan: &Plan<'_>) -> Result<(), TransferError> {
    if !installation.is_new {
        return plan.transfer.write(&plan.before, &plan.after);
    }
    let user = installation.host.user().into();
    plan.transfer.shell(host::CREATE_USER, &[user])?;
    // The directory now has the owner that the files need.
    let transfer = plan.transfer.at(&plan.transfer.dir)?;
    transfer.write(&plan.before, &plan.after)
}

async fn start(
    installation: &Installation,
    plan: &Plan<'_>,
    site: &LocalSite,
    served: &Served,
) -> Result<(), ReplicaError> {
    write_files(installation, plan).map_err(ReplicaError::Copy)?;
    install(installation, plan).map_err(ReplicaError::Install)?;
    if installation.host.is_active() {
        // A drain can take a minute. A closed output must not stop the push in the middle.
        let _ = report(plan.replica, "restarting");
    }
    let process = restart(plan)?;
    until_ready(plan.replica).await?;
    apply::verify(plan, site, served).await?;
    // systemd restarts a gateway that has crashed, which the admin API would not show.
    let current = plan.transfer.shell(host::MAIN_PID, &[]);
    if current.map_err(ReplicaError::Install)? != process {
        return Err(ReplicaError::Exited);
    }
    Ok(())
}

/// Returns the ID of the new process.
fn restart(plan: &Plan<'_>) -> Result<String, ReplicaError> {
    let restarted = plan.transfer.shell(host::RESTART, &[]);
    restarted.map_err(ReplicaError::NotStarted)
}

async fn until_ready(replica: &Replica) -> Result<(), ReplicaError> {
    let began = clock::now();
    loop {
        match probe::readiness(replica).await {
            Err(_) if clock::since(began) < READY_TIMEOUT => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            result => return result.map_err(ReplicaError::NotReady),
        }
    }
}

/// Returns the error to report.
async fn go_back(
    installation: &Installation,
    plan: &Plan<'_>,
    error: ReplicaError,
) -> ReplicaError {
    let has_restarted = !matches!(error, ReplicaError::Copy(_));
    let log = plan.transfer.shell(host::LOG, &[]).unwrap_or_default();
    let error = match log.trim() {
        "" => error,
        _ if !has_restarted => error,
        log => ReplicaError::WithLog(error.into(), log.to_owned()),
    };
    match undo(installation, plan, has_restarted).await {
        Ok(()) if plan.before.0.is_empty() => ReplicaError::LeftStopped(error.into()),
        Ok(()) => ReplicaError::Undone(error.into()),
        Err(second) => ReplicaError::NotUndone(error.into(), second.into()),
    }
}

async fn undo(
    installation: &Installation,
    plan: &Plan<'_>,
    has_restarted: bool,
) -> Result<(), ReplicaError> {
    let shell = |script| {
        plan.transfer
            .shell(script, &[])
            .map_err(ReplicaError::Install)
    };
    // A host that had no site keeps the files, so that the operator can find the cause there.
    if !plan.before.0.is_empty() {
        let transfer = plan.transfer.at(&plan.transfer.dir);
        let previous = apply::previous_files(plan);
        let written = transfer.and_then(|transfer| transfer.write(&plan.after, &previous));
        written.map_err(ReplicaError::Copy)?;
    }
    if !has_restarted {
        return Ok(());
    }
    let limit = installation.memory_limit.clone().unwrap_or_default();
    let restored = plan.transfer.shell(host::UNINSTALL, &[limit.into()]);
    if !restored.map_err(ReplicaError::Install)?.is_empty() {
        let name = &plan.replica.name;
        warn(&format!(
            "{name}: {BINARY} is the previous binary again, and the new one is {BINARY}.rejected"
        ));
    }
    if !installation.host.is_enabled() {
        shell(host::DISABLE)?;
    }
    if !installation.host.is_active() {
        return shell(host::STOP).map(drop);
    }
    restart(plan)?;
    if installation.was_ready {
        until_ready(plan.replica).await?;
    }
    Ok(())
}
