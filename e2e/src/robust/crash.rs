//! Crashes an in-process server at a chosen disk operation.
//!
//! At that operation, the disk is copied as a power cut would leave it. From then on, every thread
//! that touches the disk is blocked, so nothing is acknowledged that the copy might lack. The test
//! then aborts the server, releases the threads, and starts a new server on the copy.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use sluice_metastore::engine::embedded::faulty::{FaultyDisk, Survival};
use tokio::sync::oneshot;

/// How long a thread stays blocked at most, so that a failed test still finishes.
const MAX_BLOCK: Duration = Duration::from_secs(30);

/// A scheduled crash, which may already have happened.
pub struct Crash {
    state: Arc<(Mutex<State>, Condvar)>,
    disk: FaultyDisk,
    images: oneshot::Receiver<Vec<FaultyDisk>>,
}

struct State {
    /// The disk operations that remain before the crash.
    remaining: u64,
    survivals: Vec<Survival>,
    images: Option<oneshot::Sender<Vec<FaultyDisk>>>,
    is_released: bool,
}

impl Crash {
    /// Schedules a crash after `steps` more disk operations, with one disk image for each of
    /// `survivals`.
    #[must_use]
    pub fn after(disk: &FaultyDisk, steps: u64, survivals: Vec<Survival>) -> Crash {
        let (sender, images) = oneshot::channel();
        let state = Arc::new((
            Mutex::new(State {
                remaining: steps,
                survivals,
                images: Some(sender),
                is_released: false,
            }),
            Condvar::new(),
        ));
        let shared = Arc::clone(&state);
        disk.observe(Some(Arc::new(move |disk: &FaultyDisk| {
            let (state, released) = &*shared;
            let mut state = state.lock();
            if state.remaining > 0 {
                state.remaining -= 1;
                return;
            }
            if let Some(sender) = state.images.take() {
                let survivals = state.survivals.iter();
                let images = survivals
                    .map(|survival| disk.power_cut(*survival))
                    .collect();
                // The receiver may have timed out.
                let _unreceived = sender.send(images);
            }
            while !state.is_released {
                if released.wait_for(&mut state, MAX_BLOCK).timed_out() {
                    return;
                }
            }
        })));
        Crash {
            state,
            disk: disk.clone(),
            images,
        }
    }

    /// Waits for the crash, and returns the disk images.
    ///
    /// # Panics
    /// When the crash does not happen within `timeout`.
    pub async fn images(&mut self, timeout: Duration) -> Vec<FaultyDisk> {
        let images = tokio::time::timeout(timeout, &mut self.images).await;
        let images = images.expect("the store uses its disk while there is traffic");
        images.expect("the disk outlives the crash")
    }

    /// Releases the blocked threads. The server must have been aborted first.
    pub fn release(self) {
        self.disk.observe(None);
        self.state.0.lock().is_released = true;
        self.state.1.notify_all();
    }
}

/// Delays every disk operation by `time`, until the disk gets another observer.
pub fn slow(disk: &FaultyDisk, time: Duration) {
    disk.observe(Some(Arc::new(move |_: &FaultyDisk| {
        // Nothing notifies this condition variable, so the wait is a sleep.
        let nothing = Mutex::new(());
        Condvar::new().wait_for(&mut nothing.lock(), time);
    })));
}
