//! A thread a core, each with a runtime of its own, on which clients' connections stay.
//!
//! A forwarded request is some microseconds of work between two sockets. On a work-stealing runtime
//! these are served by different threads, and waking and contending costs about as much again. In a
//! *lane* a client's connection, its requests and the upstream connections that it opens are all one
//! thread's. Nothing depends on that but speed: any task may use what another lane has made.
//!
//! Lanes are the process's, and last as long as it does; without them connections are tasks of the
//! runtime that accepts. Bound: `LANES_MAX`. It knows no sockets and no requests.

use std::cell::Cell;
use std::sync::{Arc, OnceLock};

use tokio::runtime::{Builder, Handle};

/// Each serves tens of thousands of requests a second, and keeps connections to every endpoint: more
/// would add those and serve nothing that a control plane could answer.
const LANES_MAX: usize = 16;

/// Each is held once more by every task that [`spawn`] has put on it.
static LANES: OnceLock<Vec<Arc<Handle>>> = OnceLock::new();

thread_local! {
    static HERE: Cell<Lane> = const { Cell::new(Lane(None)) };
}

/// One of the lanes, or all other threads together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lane(Option<usize>);

/// That of the calling thread.
pub fn here() -> Lane {
    HERE.get()
}

/// Opens one for each of so many cores; once, before anything is accepted.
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

/// Runs what `begin` makes on the lane with the fewest such tasks. It is made there, since a socket
/// belongs to the runtime in which it is registered.
pub fn spawn<F: Future<Output = ()> + Send>(begin: impl FnOnce() -> F + Send + 'static) {
    let lane = all().iter().min_by_key(|lane| Arc::strong_count(lane));
    let counted = lane.cloned();
    // Boxed, or a connection at rest would keep room for what it was made of.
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
