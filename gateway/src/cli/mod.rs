//! The command line. A subcommand that only calls the admin API has its module in `sluice_ctl`, and
//! one that needs the server's code has it here.

mod completion;
mod enforce;
mod guard_webhook;
mod help;
mod init;
mod metastore;
mod push;
mod run;
mod schema;
mod traffic;

mod check;
mod import;
mod rules;

use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sluice_ctl::{
    ConnectionArgs, audit_files, bin, breaker, cache, clusters, dashboard, explain, fleet, guard,
    kubeconfig, output, overload, profile, progress, reload, report, status, tap, top, usage,
};

use crate::admin::VERSION;
use crate::bootstrap::Ended;

#[derive(Debug, Parser)]
#[command(
    name = "sluice",
    version = VERSION.as_str(),
    about = "A Layer-7 gateway for kube-apiserver with a built-in, etcd-compatible metastore"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

// Each command has a place in `help::GROUPS`, and its description fits there in 80 columns.
#[derive(Debug, Subcommand)]
enum Command {
    /// Write certificates, RBAC and a configuration for a cluster
    Init(Box<init::InitArgs>),
    /// Run the gateway, or with --dev try it without a cluster
    Run(run::RunArgs),
    /// Send a flood and some ordinary requests to `run --dev`
    Traffic(traffic::TrafficArgs),
    /// Validate a configuration file, its rules and the files they name
    Check(check::CheckArgs),
    /// Show a gateway's health; exit with 1 if something needs attention
    Status(status::StatusArgs),
    /// Check the site, copy it to every replica, and reload each
    Push(push::PushArgs),
    /// Turn features on: edit the site, apply their objects, and push
    Enforce(enforce::EnforceArgs),
    /// Take features back, so that they only count
    Observe(enforce::SwitchArgs),
    /// Make a running gateway read its rules and certificates now
    Reload(reload::ReloadArgs),
    /// List, trip, reset and ramp circuit breakers
    Breaker(breaker::BreakerArgs),
    /// Inspect the watch cache of a running gateway
    Cache(cache::CacheArgs),
    /// Show overload protection's limits, queues and heaviest clients
    Overload(overload::OverloadArgs),
    /// List guards, grant overrides, reset latches, set up the webhook
    Guard(guard::GuardArgs),
    /// Find, compare, restore and purge objects in the recycle bin
    Bin(bin::BinArgs),
    /// Show what a gateway took off the apiservers, stopped and cost
    Report(report::ReportArgs),
    /// Open the dashboard of a running gateway in a browser
    Dashboard(dashboard::DashboardArgs),
    /// Print a gateway's requests as they happen, or search past ones
    Tap(tap::TapArgs),
    /// Show what a gateway would do with a request, without sending it
    Explain(explain::ExplainArgs),
    /// Convert another gateway's configuration to Sluice's format
    Import(import::ImportArgs),
    /// Show the clients by load, against their baselines; q quits
    Top(top::TopArgs),
    /// Show one client in depth, or report on the clients in an audit log
    Profile(profile::ProfileArgs),
    /// Validate rules, suggest them, and simulate them on an audit log
    Rules(rules::RulesArgs),
    /// Run, migrate and back up the etcd-compatible metastore
    #[command(subcommand)]
    Metastore(metastore::MetastoreCommand),
    /// Print JSON Schemas of the configuration, for editors
    Schema(schema::SchemaArgs),
    /// Print the version, and the commit if the build knows it
    Version,
    /// Print a completion script for a shell
    Completion(completion::CompletionArgs),
}

/// Parses the command line and runs the command.
pub fn main() -> ExitCode {
    forgo_core_dumps();
    let serve = metastore::parse_serve().map(Command::Metastore);
    match serve.unwrap_or_else(parse) {
        Command::Init(args) => init::run(&args),
        Command::Run(args) => run::run(args),
        Command::Traffic(args) => call_admin(traffic::run(args)),
        Command::Check(args) => check::run(&args),
        Command::Status(args) => call_admin(status::run(args)),
        Command::Push(args) => push::run(&args),
        Command::Enforce(args) => enforce::enforce(&args).map_or_else(fail, |()| ExitCode::SUCCESS),
        Command::Observe(args) => enforce::observe(&args).map_or_else(fail, |()| ExitCode::SUCCESS),
        Command::Reload(args) => call_admin(reload::run(args)),
        Command::Breaker(args) => call_admin(breaker::run(args, &mut output::Stdout)),
        Command::Cache(args) => call_admin(cache::run(args)),
        Command::Overload(args) => call_admin(overload::run(args)),
        Command::Guard(args) => call_admin(guard::run(args, guard_webhook::registration)),
        Command::Bin(args) => call_admin(bin::run(args)),
        Command::Report(args) => call_admin(report::run(args)),
        Command::Dashboard(args) => call_admin(dashboard::run(args)),
        Command::Tap(args) => call_admin(tap::run(args)),
        Command::Explain(args) => call_admin(explain::run(args)),
        Command::Import(args) => import::run(&args),
        Command::Top(args) => call_admin(top::run(args)),
        Command::Profile(args) => call_admin(profile::run(args)),
        Command::Rules(args) => rules::run(&args),
        Command::Metastore(command) => metastore::run(command),
        Command::Schema(args) => schema::run(&args),
        Command::Version => succeed(&format!("sluice {}\n", *VERSION)),
        Command::Completion(args) => completion::run(&args),
    }
}

fn parse() -> Command {
    let matches = help::grouped(Cli::command()).try_get_matches();
    let cli = matches.and_then(|matches| Cli::from_arg_matches(&matches));
    cli.unwrap_or_else(|error| usage::exit(&error)).command
}

/// A dump would hold keys, tokens and Secrets. The soft limit only, so that `prlimit` can raise it
/// for a process that is being debugged.
fn forgo_core_dumps() {
    let none = Rlimit {
        current: Some(0),
        ..getrlimit(Resource::Core)
    };
    if let Err(error) = setrlimit(Resource::Core, none) {
        output::note(format!("sluice: cannot disable core dumps: {error}"));
    }
}

/// The exit code of a process that served: 0 after a drain or a handover, and 1 after a failure. If a
/// signal cut the shutdown short, it is 128 plus the signal's number, as in a shell.
fn ended(served: Result<Ended, impl std::fmt::Display>) -> ExitCode {
    const SIGNALLED: u8 = 128;
    sluice_observe::telemetry::flush_logs();
    match served {
        Ok(Ended::Drained | Ended::HandedOver) => ExitCode::SUCCESS,
        Ok(Ended::Cut(signal)) => ExitCode::from(SIGNALLED.saturating_add(signal)),
        Err(e) => fail(e),
    }
}

/// Prints the result of a command that has done its work.
fn succeed(text: &str) -> ExitCode {
    output::print(text).map_or_else(fail, |()| ExitCode::SUCCESS)
}

/// Prints why a command failed, in one line to standard error, and returns exit code 1.
fn fail(why: impl std::fmt::Display) -> ExitCode {
    sluice_observe::telemetry::log_fatal(&format!("sluice: {why}"));
    ExitCode::FAILURE
}

/// Runs a client of the admin API, which needs a runtime and nothing else.
fn call_admin(command: impl Future<Output = Result<(), impl std::fmt::Display>>) -> ExitCode {
    match runtime().map(|runtime| runtime.block_on(command)) {
        Ok(Ok(())) => ExitCode::SUCCESS,
        Ok(Err(e)) => fail(e),
        Err(e) => fail(e),
    }
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
}
