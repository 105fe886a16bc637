//! File I/O that a caller can stop waiting for. A system call on a hung disk cannot be cancelled,
//! so it gets a thread of its own instead of using up the runtime's blocking threads.

use std::io::{self, ErrorKind};
use std::sync::LazyLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

/// Far more than a working disk needs, and less than the admin API's clients wait.
pub const TIMEOUT: Duration = Duration::from_secs(3);

/// Only a hung disk has more than a few steps waiting.
const STEPS_MAX: usize = 64;

type Step = Box<dyn FnOnce() + Send>;

/// Runs steps in order, on a thread that starts with the first and ends with this value.
pub struct DiskThread(LazyLock<SyncSender<Step>>);

impl Default for DiskThread {
    fn default() -> Self {
        DiskThread(LazyLock::new(|| {
            let (sender, steps) = sync_channel::<Step>(STEPS_MAX);
            let thread = std::thread::Builder::new().name("sluice-disk".to_owned());
            thread
                .spawn(move || steps.iter().for_each(|step| step()))
                .expect("the process may start another thread");
            sender
        }))
    }
}

impl DiskThread {
    /// Blocks for up to [`TIMEOUT`]. A step that was queued still runs when the disk recovers.
    ///
    /// # Errors
    /// That of the step, or `TimedOut`.
    pub fn run<T: Send + 'static>(
        &self,
        step: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (done, result) = sync_channel(1);
        // A full queue drops `done`, which ends the wait at once.
        let _ = self.0.try_send(Box::new(move || drop(done.send(step()))));
        let hung = |_| io::Error::new(ErrorKind::TimedOut, "the disk does not respond");
        result.recv_timeout(TIMEOUT).map_err(hung)?
    }
}
