//! `sluice bin`: list the batches of the recycle bin, and show, compare, restore or purge them.
//!
//! A restore reads the `batch`es, orders their objects (`plan`), and runs one `step` for each
//! through a `session` with the operator's credential.

mod batch;
mod compare;
mod controllers;
mod dependents;
mod diff;
mod dry_run;
mod existing;
mod finalizers;
mod helm;
mod hooks;
mod identity;
mod kinds;
mod list;
mod needs;
mod neighbors;
mod owners;
mod plan;
mod prepare;
mod print;
mod references;
mod report;
mod restore;
mod rollout;
mod service;
mod session;
mod startup;
mod step;
mod terminating;
mod volume;

#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::str::FromStr as _;
use std::time::Duration;

use clap::builder::TypedValueParser as _;
use serde_json::json;
use sluice_config::TimeSpan;
use sluice_core::text::printable;

use self::list::{BinState, Filter, List};
use self::plan::Selector;
use super::fleet::{ensure_complete, print_change};
use super::output::{self, OutputFormat, structured};
use super::{AdminClientError, ConnectionArgs};

/// The arguments of `sluice bin`.
#[derive(Clone, Debug, clap::Args)]
pub struct BinArgs {
    #[command(flatten)]
    connection: ConnectionArgs,
    /// Output format.
    #[arg(short, long, global = true, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(subcommand)]
    command: BinCommand,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum BinCommand {
    /// Show who deleted what, newest first.
    List(Filter),
    /// Show the objects of a batch. With -o yaml or -o json, print them in full.
    Show {
        /// Id of the batch, from `sluice bin list`.
        #[arg(value_parser = batch::parse_id)]
        id: String,
        #[command(flatten)]
        only: Only,
    },
    /// Create the objects of one or more batches again. Objects that exist are skipped.
    ///
    /// Name the batches by their IDs, or select them with the filters of `list`.
    Restore(Box<RestoreArgs>),
    /// Compare the objects of one or more batches with the cluster. Exits 1 if any differs.
    Diff {
        /// Ids of the batches, from `sluice bin list`.
        #[arg(required = true, value_name = "ID", value_parser = batch::parse_id)]
        ids: Vec<String>,
        #[command(flatten)]
        selection: Selection,
    },
    /// Erase batches from the gateway's disk. This cannot be undone.
    Purge {
        /// Ids of the batches, from `sluice bin list`.
        #[arg(required = true, value_name = "ID", value_parser = batch::parse_id)]
        ids: Vec<String>,
        /// Why, for the audit log.
        #[arg(long, value_name = "TEXT", default_value = "")]
        reason: String,
    },
}

#[derive(Clone, Debug, clap::Args)]
struct Only {
    /// Only this object: KIND/NAME or KIND/NAMESPACE/NAME. A namespace or CRD includes its
    /// contents. Can be repeated.
    #[arg(long = "only", value_name = "KIND/NAME")]
    selectors: Vec<Selector>,
}

/// A cluster, and which objects of the batches to take.
#[derive(Clone, Debug, clap::Args)]
struct Selection {
    /// Kubeconfig of the cluster. Its user reads and creates the objects.
    #[arg(long, value_name = "KUBECONFIG")]
    target: PathBuf,
    /// Context in --target. Default: its current context.
    #[arg(long, value_name = "NAME")]
    target_context: Option<String>,
    #[command(flatten)]
    only: Only,
}

#[derive(Clone, Debug, clap::Args)]
struct RestoreArgs {
    /// Ids of the batches, from `sluice bin list`. Required unless filters select the batches.
    #[arg(value_name = "ID", value_parser = batch::parse_id)]
    #[arg(required_unless_present = "Filter", conflicts_with = "Filter")]
    ids: Vec<String>,
    #[command(flatten)]
    filter: Filter,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    kinds: kinds::KindArgs,
    /// Ask the apiserver what would happen, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Restore even if --target is not known to be the cluster in which the objects were deleted.
    #[arg(long)]
    any_cluster: bool,
    /// Restore workloads although custom resources that do not belong to the batches wait for
    /// their finalizers. Use it only if no restored workload is their operator.
    #[arg(long)]
    ignore_unrelated_finalizers: bool,
    /// Restore an owner although its dependents wait for their finalizers. A finalizer that finds
    /// the owner again may erase data, such as by dropping a database.
    #[arg(long)]
    despite_finalizers: bool,
    /// How long to wait without progress, such as for a namespace that is still terminating.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = TimeSpan::from_str.map(TimeSpan::get))]
    timeout: Duration,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum BinError {
    #[error(transparent)]
    Admin(#[from] AdminClientError),
    #[error("cannot read batch {id}: {cause}")]
    Batch { id: String, cause: batch::ReadError },
    #[error("the admin API returned an invalid list of batches: {0}")]
    List(serde_json::Error),
    #[error("--{0} is empty, and would select every batch; give it a value, or leave it out")]
    EmptyFilter(&'static str),
    #[error("nothing was restored, because no batch matches; `sluice bin list` shows all")]
    NoBatch,
    #[error(
        "nothing was restored, because the recycle bin is off; `sluice enforce bin` turns it on"
    )]
    Off,
    #[error(
        "nothing was restored, because the filters could miss a batch: {}; try again, or name the \
         batches by their IDs from `sluice bin list`",
        printable(&.0.join("; "))
    )]
    PartialList(Vec<String>),
    #[error(
        "nothing was restored, because the filters match batches of several clusters ({}); name \
         those of one by their IDs from `sluice bin list`",
        printable(&.0.join(", "))
    )]
    SeveralClusters(Vec<String>),
    #[error("--only {0} matches no object; `sluice bin show ID` lists them")]
    NoMatch(Selector),
    #[error(
        "the batch has no custom kind {0:?} to include or skip; `sluice bin show ID` lists its objects"
    )]
    UnknownKind(String),
    #[error("both --include-kind and --skip-kind match {0:?}; remove one, or write KIND.GROUP")]
    ConflictingKind(String),
    #[error(
        "the input ended before each kind was decided; use --skip-finished, --include-kind or --skip-kind"
    )]
    Undecided,
    #[error(
        "nothing was restored, because there is no terminal to ask about {}; add --skip-finished to \
         restore the objects that do not look finished, or decide for each kind with --include-kind \
         KIND or --skip-kind KIND",
        printable(&.0.join(", "))
    )]
    NoTerminal(Vec<String>),
    #[error("--target: {}", printable(&.0.to_string()))]
    Target(#[from] session::ConnectError),
    #[error("cannot list the API groups to look for pending finalizers: {}", printable(&.0.to_string()))]
    Discovery(sluice_kube::Error),
    #[error("{0} of the objects could not be restored; fix the causes and repeat the command")]
    Incomplete(usize),
    #[error("not everything is as it was; see \"Needs attention\" for the next steps")]
    NeedsAttention,
    #[error(
        "nothing was restored, because the objects were deleted in another cluster than {0}; choose \
         theirs with --target and --target-context, or copy them with --any-cluster"
    )]
    OtherCluster(String),
    #[error(
        "nothing was restored, because {server} may be the wrong cluster: {reason}; if it is the \
         right one, add --any-cluster"
    )]
    UnknownCluster {
        server: String,
        reason: &'static str,
    },
    #[error("{0} of the objects differ from the cluster's, or could not be compared")]
    Different(usize),
    #[error("cannot write the output: {0}")]
    Output(#[from] std::io::Error),
}

/// Runs the command.
///
/// # Errors
/// If the admin API or the target cluster fails, or a restore is incomplete.
pub async fn run(args: BinArgs) -> Result<(), Box<dyn std::error::Error>> {
    Ok(execute(args).await?)
}

async fn execute(args: BinArgs) -> Result<(), BinError> {
    let fleet = args.connection.open_all()?;
    match &args.command {
        BinCommand::List(filter) => {
            let path = filter.path();
            let list = fleet.get(&path).await?;
            if let Some(text) = structured(args.output, &list) {
                return write(&text);
            }
            let batches = List::parse(list)?.items;
            if batches.is_empty() {
                let state = Box::pin(BinState::read(&fleet, &path)).await;
                return write(print::no_batches(state, path != batch::BIN));
            }
            write(&print::batch_table(&batches))
        }
        BinCommand::Show { id, only } => {
            let mut entries = batch::read(&fleet, std::slice::from_ref(id)).await?;
            plan::check_selectors(&entries, &only.selectors)?;
            if !only.selectors.is_empty() {
                entries.retain(|entry| only.selectors.iter().any(|it| it.includes(entry)));
            }
            write(&print::objects(&entries, args.output))
        }
        BinCommand::Restore(restore) => {
            let report = Box::pin(restore::run(&fleet, restore)).await?;
            write(&structured(args.output, &report.json()).unwrap_or_else(|| report.text()))?;
            match report.failures() {
                0 if report.needs_attention() => Err(BinError::NeedsAttention),
                0 => Ok(()),
                count => Err(BinError::Incomplete(count)),
            }
        }
        BinCommand::Diff { ids, selection } => {
            let diff = Box::pin(diff::run(&fleet, ids, selection)).await?;
            write(&structured(args.output, &diff.json()).unwrap_or_else(|| diff.text()))?;
            match diff.differences() {
                0 => Ok(()),
                count => Err(BinError::Different(count)),
            }
        }
        BinCommand::Purge { ids, reason } => {
            for id in ids {
                let request = json!({"id": id, "reason": reason});
                let status = fleet.post(batch::PURGE, &request).await?;
                print_change(&status, args.output, &mut output::Stdout)?;
                ensure_complete(&status)?;
            }
            Ok(())
        }
    }
}

fn write(text: &str) -> Result<(), BinError> {
    Ok(output::print(text)?)
}
