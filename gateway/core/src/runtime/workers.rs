//! Workers: one single-threaded runtime per core, on which client connections stay.
//!
//! Forwarding a request takes a few microseconds. A work-stealing runtime doubles that, by waking
//! other threads for the two sockets. A worker keeps a client connection, its requests and the
//! upstream connections that it opens on one thread. This affects only speed: any task can use
//! another worker's connections.
//!
//! Workers last as long as the process. If none are opened, connections run on the runtime that
//! accepts them.

use std::cell::Cell;
use std::sync::{Arc, OnceLock};

use tokio::runtime::{Builder, Handle};

/// Each worker serves tens of thousands of requests per second and keeps its own upstream
/// connections. More would add connections, and exceed what a control plane can handle.
const WORKERS_MAX: usize = 16;

/// Each task from [`spawn`] keeps a clone of its worker's `Arc`, so the strong count is the
/// worker's load.
static WORKERS: OnceLock<Vec<Arc<Handle>>> = OnceLock::new();

thread_local! {
    static HERE: Cell<WorkerId> = const { Cell::new(WorkerId(None)) };
}

/// Identifies a worker. All other threads share one value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkerId(Option<usize>);

/// The calling thread's worker.
pub fn here() -> WorkerId {
    HERE.get()
}

/// Starts one worker per core. Call this once, before accepting connections.
///
/// # Errors
/// When a runtime or its thread cannot be started.
pub fn open(cores: usize) -> std::io::Result<()> {
    let mut workers = Vec::new();
    for number in 0..cores.min(WORKERS_MAX) {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        workers.push(Arc::new(runtime.handle().clone()));
        let thread = std::thread::Builder::new().name(format!("sluice-lane-{number}"));
        thread.spawn(move || {
            HERE.set(WorkerId(Some(number)));
            runtime.block_on(std::future::pending::<()>());
        })?;
    }
    WORKERS.get_or_init(|| workers);
    Ok(())
}

/// The runtimes of all workers.
pub fn all() -> &'static [Arc<Handle>] {
    WORKERS.get().map_or(&[], Vec::as_slice)
}

/// Runs the future from `begin` on the least loaded worker. `begin` runs there too, because a
/// socket belongs to the runtime that registered it.
pub fn spawn<F: Future<Output = ()> + Send>(begin: impl FnOnce() -> F + Send + 'static) {
    let worker = all().iter().min_by_key(|worker| Arc::strong_count(worker));
    let counted = worker.cloned();
    // Boxed, so that the closure's captures take no space in the task of an idle connection.
    let begin = Box::new(begin);
    let task = async move {
        let _counted = counted;
        begin().await;
    };
    match worker {
        Some(worker) => worker.spawn(task),
        None => tokio::spawn(task),
    };
}
