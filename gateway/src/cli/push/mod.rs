//! `sluice push`: checks the operator's site, then copies it to one replica after the other.
//!
//! Files travel only through the operator's ssh. The admin API just reloads, and confirms the result.

mod access;
mod apply;
mod batches;
mod bin_keys;
mod certificates;
pub(super) mod files;
mod install;
mod local;
mod objections;
mod plan;
mod probe;
pub(super) mod record;
mod removal;
mod replica_list;
mod rights;
mod session;
mod temporary;
mod transfer;

use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use sluice_core::text::printable;

use self::apply::ReplicaError;
use self::local::LocalSite;
use self::objections::Force;
use super::fleet::Replica;
use super::output::{note, print};
use super::{ConnectionArgs, call_admin, fail, rules};

const CONFIG: &str = "sluice.yaml";

/// Half the default pause between a replica's health checks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
pub(super) struct PushArgs {
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    /// Also install or upgrade the gateway under systemd, replace its sluice.yaml, and restart one replica at a time where that is needed
    #[arg(long, conflicts_with_all = ["rules_only", "allow_stopped"])]
    install: bool,
    /// With --install, the sluice for the hosts of its architecture; repeatable. Default: this one
    #[arg(long, value_name = "FILE", requires = "install")]
    binary: Vec<PathBuf>,
    /// Copy only rules/, which needs none of the gateway's keys
    #[arg(long, conflicts_with = "replace_config")]
    rules_only: bool,
    /// Lift these kinds of refusal, or without a value all of them
    #[arg(long, value_enum, value_name = "KIND", value_delimiter = ',')]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "all")]
    force: Vec<Force>,
    /// Also replace each host's sluice.yaml, which takes effect at the next restart
    #[arg(long)]
    replace_config: bool,
    /// Succeed even if a host that got the files runs no gateway, as before its first start
    #[arg(long)]
    allow_stopped: bool,
    /// The site's directory on the hosts. Default: /etc/sluice if it exists, else ~/site
    #[arg(long, value_name = "DIR", env = "SLUICE_PUSH_DIR")]
    dir: Option<PathBuf>,
    /// Write the files through `sudo -n`
    #[arg(long, env = "SLUICE_PUSH_SUDO")]
    sudo: bool,
    #[command(flatten)]
    pub(super) connection: ConnectionArgs,
}

#[derive(Debug, thiserror::Error)]
enum PushError {
    #[error(
        "no site to push; run this beside the `site` of `sluice init`, or give its admin.kubeconfig as --kubeconfig. With --service, pass the rules to `helm upgrade` instead"
    )]
    NoSite,
    #[error("nothing was pushed")]
    Invalid,
    #[error("nothing was pushed:\n  {}", .0.join("\n  "))]
    Refused(Vec<String>),
    #[error("the push is incomplete on {} of {} replicas:\n  {}", .0.len(), .1, .0.join("\n  "))]
    Incomplete(Vec<String>, usize),
}

pub(super) fn run(args: &PushArgs) -> ExitCode {
    check_and_push(args).unwrap_or_else(fail)
}

/// The check starts a runtime of its own, so it comes before that of the push.
fn check_and_push(args: &PushArgs) -> Result<ExitCode, Box<dyn Error>> {
    let connection = args.connection.preferring_site()?;
    let found = connection.site()?.ok_or(PushError::NoSite)?;
    // The path is empty inside the site.
    let dir = found.dir.join(".").canonicalize()?;
    print(&format!(
        "Site: {}\n",
        printable(&dir.display().to_string())
    ))?;
    let site = local::check(dir, args.rules_only).map_err(|errors| {
        note(errors.to_string().trim_end());
        PushError::Invalid
    })?;
    print(&rules::summary(&site.rules))?;
    temporary::handle_signals()?;
    Ok(call_admin(Box::pin(async {
        let replicas = connection.open_all()?.replicas().await;
        let is_single = !found.lists_replicas && replicas.len() == 1;
        let local = replicas
            .first()
            .filter(|only| plan::host_of(only, is_single).is_none());
        let is_copied = args.install || args.dir.is_some() || plan::is_installed(&site);
        match local.filter(|_| !is_copied) {
            Some(gateway) => reload_local(args, &site, gateway).await,
            None => Box::pin(session::push(args, &site, &replicas, is_single)).await,
        }
    })))
}

async fn reload_local(
    args: &PushArgs,
    site: &LocalSite,
    gateway: &Replica,
) -> Result<(), Box<dyn Error>> {
    report(
        gateway,
        "on this machine, so nothing is copied without --dir",
    )?;
    if args.dry_run {
        return Ok(());
    }
    let result = apply::reload_only(gateway, site, args.rules_only).await;
    match conclude(args, site, gateway, &result)? {
        Some(failure) => Err(PushError::Incomplete(vec![failure], 1).into()),
        None => Ok(()),
    }
}

/// Prints a success, or returns the line for a failure.
fn conclude(
    args: &PushArgs,
    site: &LocalSite,
    replica: &Replica,
    result: &Result<(), ReplicaError>,
) -> io::Result<Option<String>> {
    match result {
        Ok(()) => report(replica, &format!("runs rules {}", site.digest))?,
        Err(error @ ReplicaError::Stopped) if args.allow_stopped => {
            report(replica, &error.to_string())?
        }
        Err(error) => return Ok(Some(named(replica, error))),
    }
    Ok(None)
}

fn report(replica: &Replica, text: &str) -> io::Result<()> {
    print(&(named(replica, &text) + "\n"))
}

/// The text may come from a host, and have several lines.
fn named(replica: &Replica, text: &impl std::fmt::Display) -> String {
    let text = format!("{}: {text}", replica.name);
    Vec::from_iter(text.lines().map(printable)).join("\n    ")
}
