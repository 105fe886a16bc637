//! `sluice schema`: JSON Schemas of the configuration, for editors.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::builder::PossibleValuesParser;
use sluice_config::{schema, schema_kinds, schema_of_any_kind};

#[derive(Debug, clap::Args)]
pub(super) struct SchemaArgs {
    /// Kind to print; without it, one schema that accepts every kind
    #[arg(ignore_case = true, value_parser = PossibleValuesParser::new(schema_kinds()))]
    kind: Option<String>,
    /// Write KIND.json for each kind, and sluice.json for all kinds, into this directory
    #[arg(long, value_name = "DIR", conflicts_with = "kind")]
    out: Option<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
enum SchemaError {
    #[error("cannot print the schema: {0}")]
    Print(std::io::Error),
    #[error("cannot create {}: {}", .0.display(), .1)]
    CreateDir(PathBuf, std::io::Error),
    #[error("cannot write {}: {}", .0.display(), .1)]
    Write(PathBuf, std::io::Error),
}

pub(super) fn run(args: &SchemaArgs) -> ExitCode {
    let done = match &args.out {
        Some(dir) => write_all(dir),
        None => print(args.kind.as_deref()),
    };
    done.map_or_else(super::fail, |()| ExitCode::SUCCESS)
}

fn print(kind: Option<&str>) -> Result<(), SchemaError> {
    let schema = kind.and_then(schema).unwrap_or_else(schema_of_any_kind);
    super::output::print(&format!("{schema:#}\n")).map_err(SchemaError::Print)
}

fn write_all(dir: &Path) -> Result<(), SchemaError> {
    fs::create_dir_all(dir).map_err(|error| SchemaError::CreateDir(dir.to_owned(), error))?;
    let kinds = schema_kinds().filter_map(|kind| Some((kind, schema(kind)?)));
    for (name, schema) in kinds.chain([("sluice", schema_of_any_kind())]) {
        let path = dir.join(format!("{name}.json"));
        fs::write(&path, format!("{schema:#}\n"))
            .map_err(|error| SchemaError::Write(path, error))?;
    }
    Ok(())
}
