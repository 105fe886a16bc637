//! The thread that reads how much memory is used. Not a task: those have their turn late just when
//! there is too much to do.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::level::Levels;
use super::{Level, Memory, Source, workers};
use crate::runtime::clock;

/// From one reading to the next while there is plenty.
const READ_EVERY: Duration = Duration::from_millis(100);

/// The same from half of the limit on: a gigabyte a second is 25 MiB in that time.
const READ_SOON: Duration = Duration::from_millis(25);

/// What is had and given back at a reading when memory is short: the allocator gives pages back to
/// the system a second after they were freed, when some more are, and while requests are refused
/// little is.
const STIRRED_BYTES: usize = 1024 * 1024;

/// How often the workers are stirred, too, while memory is short: two half milliseconds of each of
/// them a second.
const STIRS_EVERY: Duration = Duration::from_millis(500);

/// It reads files and writes lines of the log.
const STACK_BYTES: usize = 256 * 1024;

/// Keeps `memory` told by `source` until `stop`. `workers` are those that serve.
///
/// # Errors
/// When no thread can be had.
pub fn watch(
    memory: Arc<Memory>,
    source: Source,
    workers: Handle,
    stop: CancellationToken,
) -> std::io::Result<()> {
    let thread = std::thread::Builder::new().name("sluice-memory".to_owned());
    let thread = thread.stack_size(STACK_BYTES);
    thread.spawn(move || read_until(&memory, source, &workers, &stop))?;
    Ok(())
}

fn read_until(memory: &Memory, mut source: Source, workers: &Handle, stop: &CancellationToken) {
    let mut stirred = clock::now();
    let mut levels = Levels::new(source.limit());
    let mut is_read = true;
    while !stop.is_cancelled() {
        let used = match source.read() {
            Ok(used) => {
                is_read = true;
                used
            }
            Err(error) => {
                if std::mem::replace(&mut is_read, false) {
                    tracing::warn!(%error, "cannot read memory usage; keeping the current pressure level");
                }
                rest(READ_EVERY);
                continue;
            }
        };
        let before = memory.level();
        let now = clock::now();
        let level = levels.read(used, now);
        memory.note(used, level);
        if level != before {
            tell(before, level, used, source.limit());
        }
        if level > Level::Calm {
            drop(std::hint::black_box(vec![0_u8; STIRRED_BYTES]));
            if now.saturating_duration_since(stirred) >= STIRS_EVERY {
                workers::stir(workers);
                stirred = now;
            }
        }
        rest(if levels.is_near(used) {
            READ_SOON
        } else {
            READ_EVERY
        });
    }
}

/// At most twice a second: a level ends half a second after it could have.
fn tell(before: Level, level: Level, used: u64, limit: u64) {
    let (used_mib, limit_mib) = (used >> 20, limit >> 20);
    let level = level.as_str();
    match level {
        "calm" => tracing::info!(
            used_mib,
            limit_mib,
            "memory is calm: no requests are rejected"
        ),
        _ if before > Level::Calm => {
            tracing::warn!(
                used_mib,
                limit_mib,
                "memory is {level}, it was {}",
                before.as_str()
            );
        }
        _ => tracing::warn!(used_mib, limit_mib, "memory is {level}: rejecting requests"),
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "a thread of its own, with nothing else to do"
)]
fn rest(time: Duration) {
    std::thread::sleep(time);
}
