//! `sluice version` and `--version`.

pub(super) use crate::admin::VERSION;

pub(super) fn run() -> std::process::ExitCode {
    super::succeed(&format!("sluice {}\n", *VERSION))
}
