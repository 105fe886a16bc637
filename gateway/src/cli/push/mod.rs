//! `sluice push`: checks the operator's site, then copies it to one replica after the other.
//!
//! Files travel only through the operator's ssh. The admin API just reloads, and confirms the result.

pub(super) mod compare;
mod transfer;

use std::error::Error;
use std::io;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use serde_json::{Value, json};
use sluice_ctl::connection::Site;
use tokio::net::TcpStream;

use self::transfer::{Transfer, TransferError};
use super::audit_files::warn;
use super::fleet::Replica;
use super::output::{print, printable};
use super::{AdminClientError, ConnectionArgs, call_admin, check, fail};

const CONFIG: &str = "sluice.yaml";

/// As long as a read waits for a replica.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub(super) struct PushArgs {
    /// Only show which files differ
    #[arg(long)]
    dry_run: bool,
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
    connection: ConnectionArgs,
}

#[derive(Debug, thiserror::Error)]
enum PushError {
    #[error(
        "no site to push; run this beside the `site` of `sluice init`, or give its admin.kubeconfig as --kubeconfig. With --service, pass the rules to `helm upgrade` instead"
    )]
    NoSite,
    #[error("the push is incomplete on {} of {} replicas:\n  {}", .0.len(), .1, .0.join("\n  "))]
    Incomplete(Vec<String>, usize),
}

/// Why one replica is not known to run the site.
#[derive(Debug, thiserror::Error)]
enum ReplicaError {
    #[error("skipped: {0}")]
    Skipped(TransferError),
    #[error("the copy failed: {0}")]
    Copy(TransferError),
    #[error("has the files, but no gateway runs; start it")]
    Stopped,
    #[error("has the files, but did not confirm them: {0}")]
    Unconfirmed(AdminClientError),
    #[error("the reload failed; correct the site and push again before it restarts: {0}")]
    Rejected(AdminClientError),
    #[error("runs other rules even after a reload; name the directory of its {CONFIG} with --dir")]
    OtherRules,
    #[error("not changed, because the push stopped")]
    NotTried,
}

/// What to do for one replica.
struct Step<'a> {
    replica: &'a Replica,
    was_responding: bool,
    /// `None` for a gateway that reads the site itself.
    transfer: Option<Transfer>,
}

pub(super) fn run(args: &PushArgs) -> ExitCode {
    let site = match args.connection.site() {
        Ok(Some(site)) => site,
        Ok(None) => return fail(PushError::NoSite),
        Err(error) => return fail(error),
    };
    if check::run(&check::CheckArgs::of(site.dir.join(CONFIG))) != ExitCode::SUCCESS {
        return fail("nothing was pushed");
    }
    call_admin(Box::pin(push(args, &site)))
}

async fn push(args: &PushArgs, site: &Site) -> Result<(), Box<dyn Error>> {
    let digest = compare::digest(site)?;
    let replicas = args.connection.open_all()?.replicas().await;
    let is_single = !site.lists_replicas && replicas.len() == 1;
    let mut steps = Vec::new();
    let mut failures = Vec::new();
    for replica in &replicas {
        let was_responding = replica.get(compare::CONFIG_ROUTE).await.is_ok();
        let (host, _port) = replica.name.rsplit_once(':').unwrap_or_default();
        let is_local = is_single && UdpSocket::bind(format!("{host}:0")).is_ok();
        let host = (!is_local).then_some(host);
        let plan = || Transfer::plan(args, &site.dir, host, was_responding);
        match (!is_local || args.dir.is_some()).then(plan).transpose() {
            Ok(transfer) => {
                let differences = transfer.as_ref().map(|plan| plan.differences.as_str());
                let local = "on this machine, so nothing is copied without --dir";
                report(replica, differences.unwrap_or(local))?;
                steps.push(Step {
                    replica,
                    was_responding,
                    transfer,
                });
            }
            Err(error) => failures.push(named(replica, &ReplicaError::Skipped(error))),
        }
    }
    // Only a running gateway can reject the files, so those go first.
    steps.sort_by_key(|step| !step.was_responding);
    let mut steps = steps.iter().filter(|_| !args.dry_run);
    for step in steps.by_ref() {
        match apply(step, &digest).await {
            Ok(()) => report(step.replica, &format!("runs rules {digest}"))?,
            Err(error @ ReplicaError::Stopped) if args.allow_stopped => {
                report(step.replica, &error.to_string())?;
            }
            Err(error) => {
                failures.push(named(step.replica, &error));
                // The same files could harm the next replica too.
                if matches!(error, ReplicaError::Rejected(_) | ReplicaError::OtherRules) {
                    break;
                }
            }
        }
    }
    failures.extend(steps.map(|step| named(step.replica, &ReplicaError::NotTried)));
    if failures.is_empty() {
        return Ok(());
    }
    Err(PushError::Incomplete(failures, replicas.len()).into())
}

async fn apply(step: &Step<'_>, digest: &str) -> Result<(), ReplicaError> {
    if let Some(transfer) = &step.transfer {
        transfer.copy().map_err(ReplicaError::Copy)?;
    }
    let name = &step.replica.name;
    let client = step.replica.client().map_err(ReplicaError::Unconfirmed)?;
    let active = match client.post("/admin/v1/reload", &json!({})).await {
        Ok(active) => active,
        Err(error @ AdminClientError::Reach { .. }) if !step.was_responding => {
            if refuses_connections(name).await {
                return Err(ReplicaError::Stopped);
            }
            return Err(ReplicaError::Unconfirmed(error));
        }
        Err(error) => return Err(ReplicaError::Rejected(error)),
    };
    // New certificates apply to the next connection, and may lock the operator out.
    let reconnected = client.get(compare::CONFIG_ROUTE).await;
    reconnected.map_err(ReplicaError::Rejected)?;
    // They depend on the configuration that the replica runs, which the local check has not seen.
    let warnings = active.get("warnings").and_then(Value::as_array);
    for warning in warnings.into_iter().flatten().filter_map(Value::as_str) {
        warn(&format!("{name}: {warning}"));
    }
    if active.get("restartNeeded") == Some(&Value::Bool(true)) {
        warn(&format!("{name} must restart to apply its {CONFIG}"));
    }
    if compare::active_digest(&active) != Some(digest) {
        return Err(ReplicaError::OtherRules);
    }
    Ok(())
}

/// A timeout or a TLS error does not show that a gateway is stopped.
async fn refuses_connections(address: &str) -> bool {
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    matches!(connected, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
}

fn report(replica: &Replica, text: &str) -> io::Result<()> {
    print(&(named(replica, &text) + "\n"))
}

/// The text may come from a host, and have several lines.
fn named(replica: &Replica, text: &impl std::fmt::Display) -> String {
    let text = format!("{}: {text}", replica.name);
    Vec::from_iter(text.lines().map(printable)).join("\n    ")
}
