//! Temporary directories for keys, which SIGINT and SIGTERM do not leave behind.
//!
//! A signal ends the process only while there is none. Removing one under a running rsync instead
//! could delete the host's files. Ctrl-C stops rsync too, so the wait is short.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use parking_lot::{RwLock, RwLockReadGuard};
use tempfile::TempDir;

use crate::bootstrap::ShutdownSignals;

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
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let mut signals = runtime.block_on(async { ShutdownSignals::listen() })?;
    std::thread::spawn(move || {
        let signal = runtime.block_on(signals.next());
        let _unused = IN_USE.write();
        std::process::exit(128 + i32::from(signal));
    });
    Ok(())
}
