//! `sluice bin`: list the batches of the recycle bin, show their objects, and restore them.
//!
//! A restore reads the `batch`es, orders their objects (`plan`), and runs one `step` for each
//! through a `session` with the operator's credential.

mod batch;
mod helm;
mod owners;
mod plan;
mod prepare;
mod print;
mod report;
mod restore;
mod session;
mod step;
mod volume;

#[cfg(test)]
mod tests;

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use self::plan::Selector;
use super::output::{OutputFormat, printable, structured};
use super::{AdminClientError, ConnectionArgs};

#[derive(Clone, Debug, clap::Args)]
pub(super) struct BinArgs {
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
    List,
    /// Show the objects of a batch. With -o yaml or -o json, print them in full.
    Show {
        /// Id of the batch, from `sluice bin list`.
        #[arg(value_parser = batch::parse_id)]
        id: String,
        #[command(flatten)]
        only: Only,
    },
    /// Create the objects of one or more batches again. Objects that exist are skipped.
    Restore(RestoreArgs),
}

#[derive(Clone, Debug, clap::Args)]
struct Only {
    /// Only this object: KIND/NAME or KIND/NAMESPACE/NAME. Can be repeated.
    #[arg(long = "only", value_name = "KIND/NAME")]
    selectors: Vec<Selector>,
}

#[derive(Clone, Debug, clap::Args)]
struct RestoreArgs {
    /// Ids of the batches, from `sluice bin list`.
    #[arg(required = true, value_name = "ID", value_parser = batch::parse_id)]
    ids: Vec<String>,
    /// Kubeconfig of the cluster to restore into. Its user creates the objects.
    #[arg(long, value_name = "KUBECONFIG")]
    target: PathBuf,
    /// Context in --target. Default: its current context.
    #[arg(long, value_name = "NAME")]
    target_context: Option<String>,
    /// Show what would happen, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    only: Only,
    /// How long to wait without progress, such as for a namespace that is still terminating.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_time)]
    timeout: Duration,
}

fn parse_time(text: &str) -> Result<Duration, String> {
    text.parse().map(sluice_config::TimeSpan::get)
}

#[derive(Debug, thiserror::Error)]
pub(super) enum BinError {
    #[error(transparent)]
    Admin(#[from] AdminClientError),
    #[error("cannot read batch {id}: {cause}")]
    Batch { id: String, cause: batch::ReadError },
    #[error("the admin API returned an invalid list of batches: {0}")]
    List(serde_json::Error),
    #[error("--only {0} matches no object; `sluice bin show ID` lists them")]
    NoMatch(Selector),
    #[error("--target: {}", printable(&.0.to_string()))]
    Target(#[from] session::ConnectError),
    #[error("{0} of the objects could not be restored; fix the causes and repeat the command")]
    Incomplete(usize),
    #[error("cannot write the output: {0}")]
    Output(#[from] std::io::Error),
}

pub(super) async fn run(args: BinArgs) -> Result<(), BinError> {
    let fleet = args.connection.open_all()?;
    match &args.command {
        BinCommand::List => {
            let list = fleet.get(batch::BIN).await?;
            match structured(args.output, &list) {
                Some(text) => write(&text),
                None => write(&print::batches(list).map_err(BinError::List)?),
            }
        }
        BinCommand::Show { id, only } => {
            let mut entries = batch::read(&fleet, std::slice::from_ref(id)).await?;
            plan::check_selectors(&entries, &only.selectors)?;
            if !only.selectors.is_empty() {
                entries.retain(|entry| only.selectors.iter().any(|it| it.matches(entry)));
            }
            write(&print::objects(&entries, args.output))
        }
        BinCommand::Restore(restore) => {
            let report = Box::pin(restore::run(&fleet, restore)).await?;
            write(&structured(args.output, &report.json()).unwrap_or_else(|| report.text()))?;
            match report.failures() {
                0 => Ok(()),
                count => Err(BinError::Incomplete(count)),
            }
        }
    }
}

fn write(text: &str) -> Result<(), BinError> {
    match std::io::stdout().write_all(text.as_bytes()) {
        // The reader, such as `head`, has seen enough.
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        result => Ok(result?),
    }
}
