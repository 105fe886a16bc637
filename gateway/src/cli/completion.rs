//! `sluice completion bash|zsh|fish|...`: a script for the shell to load.

use std::process::ExitCode;

use clap::{Args, CommandFactory as _};

#[derive(Debug, Args)]
pub(super) struct CompletionArgs {
    /// Shell to print the script for
    shell: clap_complete::Shell,
}

pub(super) fn run(args: &CompletionArgs) -> ExitCode {
    // The generator panics if a write fails.
    let mut command = super::Cli::command();
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "sluice", &mut script);
    super::succeed(&String::from_utf8_lossy(&script))
}
