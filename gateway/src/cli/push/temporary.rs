//! Temporary directories for keys, which a signal does not leave behind.
//!
//! A signal ends the process only while there is none. Removing one under a running rsync instead
//! could delete the host's files. Ctrl-C stops rsync too, so the wait is short. Repeating the signal
//! ends the wait.

use std::fs::Permissions;
use std::io::{self, IsTerminal as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use parking_lot::{RwLock, RwLockReadGuard};
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

/// A waiting writer keeps new readers out, so a thread must not have two directories at once.
static IN_USE: RwLock<()> = RwLock::new(());

pub(super) struct PrivateDir {
    // Fields drop in order: the directory is gone before the process may exit.
    dir: TempDir,
    _in_use: RwLockReadGuard<'static, ()>,
}

impl PrivateDir {
    pub(super) fn new() -> io::Result<Self> {
        let _in_use = IN_USE.read();
        let dir = tempfile::Builder::new()
            .prefix("sluice-push-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()?;
        Ok(PrivateDir { dir, _in_use })
    }

    pub(super) fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// It takes a thread, because transfers block that of the push.
pub(super) fn handle_signals() -> io::Result<()> {
    let runtime = crate::cli::runtime()?;
    let mut kinds = vec![SignalKind::interrupt(), SignalKind::terminate()];
    // A handler would defeat nohup, which redirects the output.
    kinds.extend(io::stdout().is_terminal().then(SignalKind::hangup));
    for kind in kinds {
        let mut signals = runtime.block_on(async { signal(kind) })?;
        let code = 128 + kind.as_raw_value();
        runtime.spawn(async move {
            signals.recv().await;
            std::thread::spawn(move || {
                let _unused = IN_USE.write();
                std::process::exit(code);
            });
            signals.recv().await;
            std::process::exit(code);
        });
    }
    std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
    Ok(())
}
