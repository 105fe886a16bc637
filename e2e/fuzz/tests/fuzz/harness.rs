//! Runs one target: its corpus, then a fixed number of random inputs, or as many as fit its share
//! of the time in `make fuzz`.
//!
//! If a check fails or panics, also on a thread or task that it started, the test fails with a
//! minimized input. An input that runs longer than [`HANG_TIMEOUT`] exits the process, because a
//! thread cannot be interrupted. Both need the target to be alone in its process.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, Once};
use std::time::{Duration, Instant};

use crate::mutate::{self, InputFormat};
use crate::{TARGETS, corpus};

/// How often a run prints its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Thousands of times longer than the slowest input takes, even on a busy machine.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of an input that passed its check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It was parsed, and the oracle checked the result.
    Accepted,
    /// It was rejected with a proper error.
    Rejected,
}

/// Runs one input. An error describes the bug that it found.
type Check = Box<dyn FnMut(&[u8]) -> Result<Verdict, String>>;

/// A fuzz target.
pub(crate) struct FuzzTarget {
    /// The name of its corpus directory.
    pub(crate) name: &'static str,
    pub(crate) format: InputFormat,
    /// Inputs from elsewhere in the repository, in addition to the corpus.
    pub(crate) seeds: Vec<Vec<u8>>,
    pub(crate) check: Check,
}

/// Counts every panic in the process. `catch_unwind` misses those of other threads, and those that
/// a runtime catches for its tasks.
static PANICS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Set while a failing input is minimized, so that its panic is printed only once.
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
}

fn count_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANICS.fetch_add(1, Ordering::Relaxed);
            if !IS_QUIET.get() {
                print(info);
            }
        }));
    });
}

/// The state that the watchdog thread reads.
#[derive(Default)]
struct Progress {
    inputs: AtomicU64,
    accepted: AtomicU64,
    current: Mutex<Option<(Instant, Vec<u8>)>>,
}

/// Builds and runs a target. On failure, panics with the smallest failing input that it finds.
/// Choose a `count` of random inputs that takes about a second.
pub(crate) fn run(make: fn() -> FuzzTarget, count: u64) {
    count_panics();
    let FuzzTarget {
        name,
        format,
        seeds,
        mut check,
    } = make();
    let seed = number("SLUICE_FUZZ_SEED").unwrap_or(1);
    let share = number("SLUICE_FUZZ_SECONDS").map(share);
    let progress = Arc::new(Progress::default());
    let (done, is_done) = channel();
    let watchdog = {
        let progress = Arc::clone(&progress);
        std::thread::spawn(move || run_watchdog(name, &progress, &is_done))
    };
    let mut inputs = corpus::of(name);
    inputs.extend(seeds);
    for (n, input) in inputs.iter().enumerate() {
        try_one(&mut check, input, &progress).unwrap_or_else(|why| {
            fail(name, &format!("corpus input {n}"), &why, input, &mut check)
        });
    }
    let corpus_size = progress.inputs.load(Ordering::Relaxed);
    let accepted = progress.accepted.load(Ordering::Relaxed);
    assert!(
        accepted > 0,
        "{name}: no corpus input was accepted, so the oracle never ran"
    );
    let start = Instant::now();
    let mut n = 0;
    while share.map_or(n < count, |share| start.elapsed() < share) {
        let input = mutate::next(&mut mutate::rng_for(seed, n), format, &inputs);
        try_one(&mut check, &input, &progress).unwrap_or_else(|why| {
            fail(
                name,
                &format!("input {n} of seed {seed}"),
                &why,
                &input,
                &mut check,
            )
        });
        n += 1;
    }
    drop(done);
    watchdog.join().unwrap();
    let accepted = progress.accepted.load(Ordering::Relaxed);
    println!("{name}: seed={seed} corpus={corpus_size} random={n} accepted={accepted}");
}

fn try_one(check: &mut Check, input: &[u8], progress: &Progress) -> Result<(), String> {
    *progress.current.lock().unwrap() = Some((Instant::now(), input.to_vec()));
    let verdict = run_check(check, input)?;
    *progress.current.lock().unwrap() = None;
    progress.inputs.fetch_add(1, Ordering::Relaxed);
    if verdict == Verdict::Accepted {
        progress.accepted.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

fn run_check(check: &mut Check, input: &[u8]) -> Result<Verdict, String> {
    let before = PANICS.load(Ordering::Relaxed);
    match catch_unwind(AssertUnwindSafe(|| check(input))) {
        Err(_) => Err("it panicked, as shown above".to_owned()),
        Ok(_) if PANICS.load(Ordering::Relaxed) > before => {
            Err("a thread or task panicked, as shown above".to_owned())
        }
        Ok(result) => result,
    }
}

fn fail(name: &str, which: &str, why: &str, input: &[u8], check: &mut Check) -> ! {
    IS_QUIET.set(true);
    let minimal = mutate::shrink(input, |candidate| run_check(check, candidate).is_err());
    let why = run_check(check, &minimal)
        .err()
        .unwrap_or_else(|| why.to_owned());
    IS_QUIET.set(false);
    panic!(
        "{name}, {which}: {why}\nto keep it, add this line to e2e/fuzz/corpus/{name}/found.txt:\n{}\n",
        corpus::escape(&minimal)
    );
}

/// Prints progress, and exits the process if an input hangs.
fn run_watchdog(name: &str, progress: &Progress, is_done: &Receiver<()>) {
    while is_done.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let inputs = progress.inputs.load(Ordering::Relaxed);
        let accepted = progress.accepted.load(Ordering::Relaxed);
        println!("{name}: {inputs} inputs, {accepted} accepted");
        let current = progress.current.lock().unwrap().clone();
        if let Some((since, input)) = current
            && since.elapsed() > HANG_TIMEOUT
        {
            eprintln!("{name} hangs on:\n{}", corpus::escape(&input));
            std::process::exit(101);
        }
    }
}

/// One target's share of the total time, given that one target runs on each core.
fn share(seconds: u64) -> Duration {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get());
    let targets = u32::try_from(TARGETS.len()).unwrap();
    let cores = u32::try_from(cores).unwrap_or(targets).min(targets);
    Duration::from_secs(seconds) * cores / targets
}

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    let number = text.parse();
    Some(number.unwrap_or_else(|_| panic!("{variable}={text} is not a number")))
}

#[test]
fn a_panic_on_a_thread_or_task_fails_only_the_input_that_started_it() {
    if !sluice_testkit::process::in_own_process() {
        return;
    }
    fn crash() {
        panic!("on purpose");
    }
    count_panics();
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.build().unwrap();
    let mut check: Check = Box::new(move |input| {
        match input {
            b"thread" => drop(std::thread::spawn(crash).join()),
            b"task" => drop(runtime.block_on(runtime.spawn(async { crash() }))),
            _ => {}
        }
        Ok(Verdict::Accepted)
    });
    for input in ["thread", "task"] {
        let why = run_check(&mut check, input.as_bytes()).unwrap_err();
        assert!(why.contains("a thread or task panicked"), "{input}: {why}");
        assert_eq!(run_check(&mut check, b"other"), Ok(Verdict::Accepted));
    }
}
