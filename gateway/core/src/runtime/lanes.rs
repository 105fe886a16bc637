//! Lanes: one single-threaded runtime per core, on which client connections stay.
//!
//! Forwarding a request takes a few microseconds. A work-stealing runtime doubles that, by waking
//! other threads for the two sockets. A lane keeps a client connection, its requests and the
//! upstream connections that it opens on one thread. This affects only speed: any task can use
//! another lane's connections.
//!
//! Lanes last as long as the process. If none are opened, connections run on the runtime that
//! accepts them.

use std::cell::Cell;
use std::sync::{Arc, OnceLock};

use tokio::runtime::{Builder, Handle};

/// Each lane serves tens of thousands of requests per second and keeps its own upstream
/// connections. More would add connections, and exceed what a control plane can handle.
const LANES_MAX: usize = 16;

/// Each task from [`spawn`] keeps a clone of its lane's `Arc`, so the strong count is the lane's
/// load.
static LANES: OnceLock<Vec<Arc<Handle>>> = OnceLock::new();

thread_local! {
    static HERE: Cell<Lane> = const { Cell::new(Lane(None)) };
}

/// Identifies a lane. All other threads share one value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lane(Option<usize>);

/// The calling thread's lane.
pub fn here() -> Lane {
    HERE.get()
}

/// Starts one lane per core. Call this once, before accepting connections.
///
/// # Errors
/// When a runtime or its thread cannot be started.
pub fn open(cores: usize) -> std::io::Result<()> {
    let mut lanes = Vec::new();
    for number in 0..cores.min(LANES_MAX) {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        lanes.push(Arc::new(runtime.handle().clone()));
        let thread = std::thread::Builder::new().name(format!("sluice-lane-{number}"));
        thread.spawn(move || {
            HERE.set(Lane(Some(number)));
            runtime.block_on(std::future::pending::<()>());
        })?;
    }
    LANES.get_or_init(|| lanes);
    Ok(())
}

/// The runtimes of all lanes.
pub fn all() -> &'static [Arc<Handle>] {
    LANES.get().map_or(&[], Vec::as_slice)
}

/// Runs the future from `begin` on the least loaded lane. `begin` runs there too, because a socket
/// belongs to the runtime that registered it.
pub fn spawn<F: Future<Output = ()> + Send>(begin: impl FnOnce() -> F + Send + 'static) {
    let lane = all().iter().min_by_key(|lane| Arc::strong_count(lane));
    let counted = lane.cloned();
    // Boxed, so that the closure's captures take no space in the task of an idle connection.
    let begin = Box::new(begin);
    let task = async move {
        let _counted = counted;
        begin().await;
    };
    match lane {
        Some(lane) => lane.spawn(task),
        None => tokio::spawn(task),
    };
}
