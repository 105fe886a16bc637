//! Writes the log from a bounded queue, so that a reader that stops costs lines and no requests.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder};

/// A few megabytes, and many times what a pipe holds.
const LINES_MAX: usize = 8192;

/// A reader that works takes a full queue in milliseconds.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUE: OnceLock<NonBlocking> = OnceLock::new();
static OFFERED: AtomicUsize = AtomicUsize::new(0);
static WRITTEN: Mutex<usize> = Mutex::new(0);
static PROGRESS: Condvar = Condvar::new();

/// Standard error, which takes one whole line for each call.
struct CountedStderr;

impl Write for CountedStderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // A failure has nowhere to be reported.
        let _ = io::stderr().write_all(line);
        *WRITTEN.lock() += 1;
        PROGRESS.notify_all();
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The writer for one line, which must be written in one call. The first line starts the thread.
pub(super) fn line() -> NonBlocking {
    OFFERED.fetch_add(1, Relaxed);
    let start = || {
        let builder = NonBlockingBuilder::default().buffered_lines_limit(LINES_MAX);
        let (queue, guard) = builder.thread_name("log").finish(CountedStderr);
        // With a full queue its `Drop` prints to standard output, which may be the same pipe.
        std::mem::forget(guard);
        queue
    };
    QUEUE.get_or_init(start).clone()
}

pub(super) fn dropped() -> usize {
    QUEUE
        .get()
        .map_or(0, |queue| queue.error_counter().dropped_lines())
}

/// Waits up to a second for the queued lines to be written. Call it before the process exits.
pub fn flush_logs() {
    let queued = OFFERED.load(Relaxed).saturating_sub(dropped());
    PROGRESS.wait_while_for(&mut WRITTEN.lock(), |done| *done < queued, FLUSH_TIMEOUT);
}

/// Writes why the process ends to standard error, after the queued lines if there is a log.
pub fn log_fatal(text: &str) {
    let text = format!("{text}\n");
    // Makes room in a full queue.
    flush_logs();
    let _ = match QUEUE.get() {
        Some(_) => line().write_all(text.as_bytes()),
        None => io::stderr().write_all(text.as_bytes()),
    };
    flush_logs();
}

/// The default hook would wait for a full pipe, and the abort after it would lose the queue.
pub(super) fn on_panic(panic: &std::panic::PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let mut text = format!("thread '{}' {panic}", thread.name().unwrap_or_default());
    let trace = Backtrace::capture();
    if trace.status() == BacktraceStatus::Captured {
        text += &format!("\n{trace}");
    }
    log_fatal(&text);
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use crate::telemetry::{LogFormat, init_logs};

    /// Logging is global, so the test runs itself as a child.
    #[test]
    fn a_panic_writes_the_last_lines_and_does_not_wait_for_a_reader() {
        if let Ok(lines) = std::env::var("SLUICE_TEST_LINES") {
            init_logs("info", LogFormat::Text).unwrap();
            (1..=lines.parse().unwrap()).for_each(|n: usize| tracing::info!("line {n}"));
            let _ = std::panic::catch_unwind(|| panic!("broken invariant"));
            // Like an abort, this runs no destructors.
            std::process::exit(if super::dropped() == 0 { 10 } else { 11 });
        }
        let start = |lines: usize| {
            let mut command = Command::new(std::env::current_exe().unwrap());
            command.arg("a_panic_writes_the_last_lines");
            command.env("SLUICE_TEST_LINES", lines.to_string());
            command.stdout(Stdio::null()).stderr(Stdio::piped());
            command.spawn().unwrap()
        };
        let read = start(500).wait_with_output().unwrap();
        assert_eq!(read.status.code(), Some(10));
        let log = String::from_utf8(read.stderr).unwrap();
        let (before, after) = log.split_once("panicked at").unwrap();
        assert_eq!(before.matches(" line ").count(), 500);
        assert!(after.contains("broken invariant"), "{after}");

        let unread = start(4 * super::LINES_MAX).wait().unwrap();
        assert_eq!(unread.code(), Some(11));
    }
}
