//! `sluice version`.

use std::process::ExitCode;

pub(super) fn run() -> ExitCode {
    super::succeed(concat!("sluice ", env!("CARGO_PKG_VERSION"), "\n"))
}
