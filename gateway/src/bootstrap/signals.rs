//! Signal handlers for shutdown and upgrade.

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Listens for SIGUSR2, which starts an upgrade. Without a handler it would terminate the process.
pub(super) fn upgrade() -> std::io::Result<Signal> {
    signal(SignalKind::user_defined2())
}

/// Receives SIGTERM and SIGINT. A signal that arrives between calls to `next` is not lost.
pub(crate) struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl ShutdownSignals {
    pub(crate) fn listen() -> std::io::Result<Self> {
        Ok(ShutdownSignals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    /// Waits for the next signal and returns its number.
    ///
    /// Cancel safe.
    pub(crate) async fn next(&mut self) -> u8 {
        tokio::select! {
            biased; // the order does not matter
            _ = self.terminate.recv() => 15,
            _ = self.interrupt.recv() => 2,
        }
    }
}
