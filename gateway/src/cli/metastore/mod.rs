//! `sluice metastore ...`: the store alone, one file a subcommand, and here only which there are.

mod engine;
mod migrate;
mod remove;
mod scheduled;
mod serve;
mod snapshot;

use std::process::ExitCode;

use clap::{Command, Subcommand};

#[derive(Debug, Subcommand)]
pub(super) enum MetastoreCommand {
    /// Serve the etcd v3 API from a data directory, or as a replica on etcd or PostgreSQL
    Serve(Box<serve::ServeArgs>),
    /// Migrate data from or to a running etcd or another Sluice
    Migrate(Box<migrate::MigrateArgs>),
    /// Save, restore and inspect snapshots in etcd's format
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Delete a store, whose replicas have stopped, from etcd, PostgreSQL or TiKV
    Remove(Box<remove::RemoveArgs>),
}

/// Parses the process's command line if it is `metastore serve`, which follows etcd's grammar and
/// not clap's. Exits on a usage error, as clap does.
pub(super) fn parse_serve() -> Option<MetastoreCommand> {
    let mut args = std::env::args_os().skip(1);
    if args.next()? != "metastore" || args.next()? != "serve" {
        return None;
    }
    let metastore = MetastoreCommand::augment_subcommands(Command::new("metastore"));
    let command = metastore.find_subcommand("serve")?.clone();
    let command = command.bin_name("sluice metastore serve");
    let args = serve::parse_as_etcd(command, args, std::env::vars_os());
    Some(MetastoreCommand::Serve(Box::new(
        args.unwrap_or_else(|error| super::usage::exit(&error)),
    )))
}

pub(super) fn run(command: MetastoreCommand) -> ExitCode {
    match command {
        MetastoreCommand::Serve(args) => serve::run(*args),
        MetastoreCommand::Migrate(args) => migrate::run(*args),
        MetastoreCommand::Snapshot(command) => snapshot::run(command),
        MetastoreCommand::Remove(args) => remove::run(*args),
    }
}
