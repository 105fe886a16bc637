//! `sluice version` and `--version`.

use std::sync::LazyLock;

use sluice_observe::telemetry::revision;

/// The version, with the commit where the build knows it.
pub(super) static VERSION: LazyLock<String> = LazyLock::new(|| {
    let version = env!("CARGO_PKG_VERSION");
    match revision() {
        Some(commit) => format!("{version} (commit {commit})"),
        None => version.to_owned(),
    }
});

pub(super) fn run() -> std::process::ExitCode {
    super::succeed(&format!("sluice {}\n", *VERSION))
}
