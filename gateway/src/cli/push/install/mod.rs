//! `sluice push --install`: works out what each host needs to run the site under systemd, and has
//! the new binary check that on all of them before any is changed.

mod binary;
mod host;
mod memory;
pub(super) mod restart;

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use sluice_core::shell::shell_word;

use self::binary::Binary;
use self::host::{BINARY, CHECK_DIR, Host};
use super::files::Files;
use super::local::LocalSite;
use super::objections::Force;
use super::plan::{AUDIT_POLICY, Plan, has_store_replica};
use super::transfer::{Transfer, TransferError};
use super::{CONFIG, PushArgs, probe};

pub(super) use self::host::DIR;

#[derive(Debug, thiserror::Error)]
pub(super) enum InstallError {
    #[error("--install keeps the site in {DIR}; leave out --dir, and unset SLUICE_PUSH_DIR")]
    OtherDirectory,
    #[error("cannot read {}: {}", .0.display(), .1)]
    Read(PathBuf, io::Error),
    #[error("--binary {} is not a program for Linux; give the `sluice` from the release's archive", .0.display())]
    NotABinary(PathBuf),
    #[error("two of the files of --binary are for {0}; give one for each architecture")]
    SameArchitecture(&'static str),
    #[error("its architecture is {0}; give a sluice for Linux on that with --binary")]
    Architecture(String),
    #[error(
        "it has the static pod {0}; push without --install, and change its image as in docs/deployment.md"
    )]
    StaticPod(String),
    #[error(
        "it is a replica of the metastore, whose {CONFIG} differs by host; push without --install, and see docs/deployment.md"
    )]
    StoreReplica,
    #[error("it has no systemd; push without --install, and see docs/deployment.md")]
    NoSystemd,
    #[error(
        "its sluice.service is masked, or does not run {BINARY} with {DIR}/{CONFIG}; correct or remove that unit, or push without --install"
    )]
    OtherUnit,
    #[error("its gateway does not run under sluice.service; stop it, or push without --install")]
    RunsOutsideUnit,
    #[error("the new binary's check fails there: {0}")]
    Check(String),
    #[error(transparent)]
    Transfer(#[from] TransferError),
}

/// What all hosts share.
pub(super) struct Installer {
    binaries: Vec<Rc<Binary>>,
    /// Worked out for the first host that needs it.
    memory_limit: tokio::sync::OnceCell<Option<String>>,
}

/// What one host needs besides the site's files.
pub(super) struct Installation {
    host: Host,
    binary: Rc<Binary>,
    /// Set if the unit gets one.
    memory_limit: Option<String>,
    /// Whether the site's directory is new to the unit's user.
    is_new: bool,
    pub(super) was_ready: bool,
    /// Also true for a start.
    pub(super) restarts: bool,
}

impl Installer {
    pub(super) fn new(args: &PushArgs) -> Result<Self, InstallError> {
        if args.dir.as_ref().is_some_and(|dir| dir != Path::new(DIR)) {
            return Err(InstallError::OtherDirectory);
        }
        let binaries = Binary::open_all(&args.binary)?;
        Ok(Installer {
            binaries: binaries.into_iter().map(Rc::new).collect(),
            memory_limit: tokio::sync::OnceCell::new(),
        })
    }

    /// Changes nothing.
    pub(super) async fn plan(
        &self,
        plan: &Plan<'_>,
        site: &LocalSite,
    ) -> Result<Installation, InstallError> {
        let host = Host::inspect(&plan.transfer)?;
        refuse(&host, plan)?;
        let mut binaries = self.binaries.iter();
        let binary = binaries.find(|binary| binary.architecture == host.architecture());
        let binary =
            binary.ok_or_else(|| InstallError::Architecture(host.architecture().to_owned()))?;
        let mut memory_limit = None;
        if !host.has_memory_limit() {
            let advised = self
                .memory_limit
                .get_or_init(|| Box::pin(memory::advised(site)));
            memory_limit.clone_from(advised.await);
        }
        let changes = plan.changes();
        let restarts = !host.runs(&binary.digest)
            || plan.has_pending_restart
            || changes.contains(CONFIG)
            || changes.contains(AUDIT_POLICY)
            || memory_limit.is_some();
        Ok(Installation {
            is_new: !host.has_unit() || plan.before.0.is_empty(),
            was_ready: plan.was_responding && probe::readiness(plan.replica).await.is_ok(),
            binary: Rc::clone(binary),
            host,
            memory_limit,
            restarts,
        })
    }
}

fn refuse(host: &Host, plan: &Plan<'_>) -> Result<(), InstallError> {
    if let Some(manifest) = host.static_pod() {
        Err(InstallError::StaticPod(manifest.to_owned()))
    } else if has_store_replica(&plan.before) || has_store_replica(&plan.after) {
        Err(InstallError::StoreReplica)
    } else if !host.has_systemd() {
        Err(InstallError::NoSystemd)
    } else if host.has_unit() && !host.has_usual_paths() {
        Err(InstallError::OtherUnit)
    } else if plan.was_responding && !host.has_process() {
        Err(InstallError::RunsOutsideUnit)
    } else {
        Ok(())
    }
}

impl Installation {
    /// A line for each change, after a line break.
    pub(super) fn describe(&self) -> String {
        let host = &self.host;
        let mut lines = Vec::new();
        if self.is_new {
            let user = host.user();
            lines.push(format!("give {DIR} and /var/lib/sluice to the user {user}"));
        }
        if !host.has(&self.binary.digest) {
            let verb = if host.has_binary() { "update" } else { "add" };
            lines.push(format!("{verb} {BINARY}"));
        }
        lines.extend((!host.has_unit()).then(|| "add sluice.service".to_owned()));
        let limit = self.memory_limit.as_ref();
        lines.extend(limit.map(|limit| format!("set MemoryMax={limit}")));
        lines.extend((!host.is_enabled()).then(|| "enable sluice.service".to_owned()));
        if self.restarts {
            let verb = if host.is_active() { "restart" } else { "start" };
            lines.push(format!("{verb} sluice.service"));
        }
        lines.iter().flat_map(|line| ["\n", line]).collect()
    }

    /// Uploads the binary, and runs its check on a copy of the files that the host would get.
    pub(super) fn check(
        &self,
        args: &PushArgs,
        plan: &Plan<'_>,
        site: &LocalSite,
    ) -> Result<(), InstallError> {
        let transfer = &plan.transfer;
        clean_up(transfer)?;
        if !self.host.has(&self.binary.digest) {
            let contents = self.binary.contents();
            let contents = contents.map_err(|error| InstallError::Read(BINARY.into(), error))?;
            let digest = [PathBuf::from(&self.binary.digest)];
            transfer.shell_with_input(host::UPLOAD, &digest, contents.into())?;
        }
        transfer.shell(host::CREATE_CHECK_DIR, &[])?;
        let copy = transfer.at(Path::new(CHECK_DIR))?;
        copy.write(&Files::default(), &plan.after)?;
        let options = (!Force::Rights.is_among(&args.force)).then(|| PathBuf::from("--rights"));
        match transfer.shell(host::CHECK, options.as_slice()) {
            Err(TransferError::Failed(_, errors)) => {
                // The commands among the fixes are for the operator's machine.
                let command = format!("--config {}", shell_word(&site.dir.join(CONFIG)));
                let errors = errors.replace(&format!("--config {CHECK_DIR}/{CONFIG}"), &command);
                Err(InstallError::Check(errors.replace(CHECK_DIR, DIR)))
            }
            result => Ok(result.map(drop)?),
        }
    }

    /// A warning for a host that the push has not reached, if a reboot would finish its upgrade.
    pub(super) fn pending_binary(&self) -> Option<String> {
        let host = &self.host;
        let digest = &self.binary.digest;
        (host.has_process() && host.has(digest) && !host.runs(digest)).then(|| {
            format!("{BINARY} was the new binary before this push, so its next restart runs that")
        })
    }
}

/// Removes the binary that was uploaded for a check, unless it has been installed.
pub(super) fn clean_up(transfer: &Transfer) -> Result<(), TransferError> {
    transfer.shell(host::CLEAN_UP, &[]).map(drop)
}
