//! `sluice metastore remove`: deletes a store from an external engine.

use std::process::ExitCode;

use clap::Args;

use super::engine::EngineFlags;
use crate::cli::{fail, runtime};

#[derive(Debug, Args)]
pub(in crate::cli) struct RemoveArgs {
    #[command(flatten)]
    engine: EngineFlags,
    /// Confirm that all data of the store is to be deleted
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(args: RemoveArgs) -> ExitCode {
    let is_named = args.engine.names_store();
    let engine = match args.engine.lower() {
        Ok(Some(engine)) if is_named => engine,
        Ok(_) => {
            return fail("name the store with --engine, --engine-endpoints and --engine-store");
        }
        Err(error) => return fail(error),
    };
    let store = &engine.store;
    if !args.yes {
        return fail(format!(
            "this deletes all data of the store {store} for good: add --yes"
        ));
    }
    let removed = match runtime() {
        Ok(runtime) => runtime.block_on(Box::pin(sluice_replica::remove(&engine))),
        Err(error) => return fail(error),
    };
    match removed {
        Ok(true) => crate::cli::succeed(&format!("removed the store {store} from the engine\n")),
        Ok(false) => fail(format!("the engine has no store named {store}")),
        Err(error) => fail(error),
    }
}
