//! Crash points: kills the process with `SIGKILL` at a named step.
//!
//! ```text
//! write segment half               a change to the data directory: operation, file, moment
//! any                              every such change
//! shown                            a step of the store
//! expiring / write segment half    the last step, after the earlier ones were reached
//! ```
//!
//! A process has at most one such path. What it wrote survives in the page cache; `FaultyDisk`
//! simulates power loss.

use std::sync::OnceLock;

use parking_lot::Mutex;
use rustix::process::{Signal, getpid, kill_process};

use super::step::Step;

/// Matches every change to the data directory.
const ANY: &str = "any";
/// Separates the steps of a path.
const THEN: &str = " / ";
const CHANGES: [&str; 8] = [
    "lock", "create", "write", "reserve", "truncate", "sync", "rename", "remove",
];
const FILES: [&str; 10] = [
    "lock",
    "segment",
    "new-segment",
    "spare",
    "new-spare",
    "reserve",
    "checkpoint",
    "new-checkpoint",
    "marker",
    "names",
];
const TIMES: [&str; 3] = ["before", "half", "after"];
const STEPS: [(&str, Step); 9] = [
    ("durable", Step::Durable),
    ("shown", Step::Shown),
    ("answered", Step::Answered),
    ("expiring", Step::Expiring),
    ("compacting", Step::Compacting),
    ("floor-durable", Step::CompactionDurable),
    ("sweeping", Step::Sweeping),
    ("checkpointing", Step::Checkpointing),
    ("checkpointed", Step::Checkpointed),
];

static PLAN: OnceLock<Plan> = OnceLock::new();

/// Where to crash, and the progress towards it.
struct Plan {
    path: Vec<String>,
    progress: Mutex<Progress>,
}

/// How far the process has come along the path.
struct Progress {
    reached_steps: usize,
    /// How often the last step may still be passed.
    passes_left: u64,
}

/// Kills this process at the last step of `path`, after passing it `passes` times. Only the first
/// call has an effect.
///
/// # Errors
/// If the path names an unknown step.
pub fn die_at(path: &str, passes: u64) -> Result<(), String> {
    let path: Vec<String> = path.split(THEN).map(str::to_owned).collect();
    if let Some(unknown) = path.iter().find(|step| !is_known(step)) {
        return Err(format!("there is no step {unknown}"));
    }
    let _earlier = PLAN.set(Plan {
        path,
        progress: Mutex::new(Progress {
            reached_steps: 0,
            passes_left: passes,
        }),
    });
    Ok(())
}

fn is_known(step: &str) -> bool {
    let words: Vec<&str> = step.split(' ').collect();
    match words.as_slice() {
        [one] => *one == ANY || STEPS.iter().any(|(name, _)| name == one),
        [change, file, time] => {
            CHANGES.contains(change) && FILES.contains(file) && TIMES.contains(time)
        }
        _ => false,
    }
}

/// Whether any step of the path starts with `words`.
pub(crate) fn is_ahead(words: &str) -> bool {
    let mut path = PLAN.get().into_iter().flat_map(|plan| &plan.path);
    path.any(|step| step.starts_with(words))
}

/// Reports that the store has reached a step.
pub(crate) fn reached(step: Step) {
    let is_match = |wanted: &str| STEPS.contains(&(wanted, step));
    pass(is_match);
}

/// Reports the moment before, during or after a change to the data directory.
pub(crate) fn changing(change: &str, file: &str, time: &str) {
    pass(|wanted| wanted == ANY || wanted.split(' ').eq([change, file, time]));
}

fn pass(is_match: impl Fn(&str) -> bool) {
    let Some(plan) = PLAN.get() else { return };
    let mut progress = plan.progress.lock();
    if !plan
        .path
        .get(progress.reached_steps)
        .is_some_and(|wanted| is_match(wanted))
    {
        return;
    }
    if progress.reached_steps + 1 < plan.path.len() {
        progress.reached_steps += 1;
    } else if progress.passes_left > 0 {
        progress.passes_left -= 1;
    } else {
        // Keep the lock, so that no other thread passes a later step meanwhile.
        loop {
            let _is_sent = kill_process(getpid(), Signal::KILL);
        }
    }
}
