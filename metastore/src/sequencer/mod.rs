//! The sequencer: the single thread that orders writes, sends batches to the engine, and makes them
//! visible once they are durable.
//!
//! ```text
//! inbox -> evaluate -> engine.append ... outcome -> publish -> responses
//!          (assigned state)                         (visible state)
//! ```
//!
//! It runs ahead on the assigned state, filling the next batch while one is being synced. Each
//! batch carries a copy of that state, which readers see once the batch is durable. A small batch
//! with nothing else in flight is synced on this thread, which saves two context switches. The
//! inbox's capacity limits the queued and in-flight requests.
//!
//! Lease expiry, the sweep and starting checkpoints are short steps in the same loop.

mod batch;
mod claim;
mod delay;
mod housekeeping;
mod outcome;
mod pace;
mod replica;
mod room;
mod spares;
mod window;

use std::any::Any;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use self::delay::Delay;
use self::pace::Pace;
pub(crate) use self::replica::{Command, QueuedCommand, Role};
use self::room::{ROOM_TICK, Room};
use self::spares::Spares;
use self::window::Window;
use crate::engine::{DiskSpace, Epoch};
use crate::inbox::Message;
use crate::inbox::mailbox::WakeList;
use crate::inbox::request::Waiting;
use crate::recovery::RecoveredState;
use crate::shared::Shared;
use crate::state::State;
use crate::{Error, Revision};

/// The longest sleep while leases exist. Their clock is the caller's, and may jump.
const LEASE_TICK: Duration = Duration::from_millis(100);

/// The sequencer's own state; the thread owns it.
pub(crate) struct Sequencer {
    shared: Arc<Shared>,
    epoch: Epoch,
    /// Set in a replicated store.
    role: Option<Role>,
    /// The assigned state, which includes writes that are not durable yet.
    state: State,
    /// The newest durable revision, which is that of `shared.view`.
    visible: Revision,
    /// Requests taken from the inbox but not evaluated yet.
    queue: VecDeque<Waiting>,
    /// The readers to wake for the responses sent. It is empty between steps.
    wake_list: WakeList,
    window: Window,
    /// Set while a replica waits for more writes before it starts a batch.
    delay: Option<Delay>,
    spares: Spares,
    token: u64,
    /// When set, the oldest batch in flight is to be sent again at this time.
    resend: Option<Resend>,
    /// The compact revision for which the sweep is complete.
    swept_for: Revision,
    /// Paces the sweep.
    sweep_pace: Pace,
    /// The assigned state was swept since the last publication.
    is_view_stale: bool,
    bytes_since_checkpoint: u64,
    /// Something was swept that a new checkpoint would leave out.
    has_swept_since_checkpoint: bool,
    /// Whether the disk has been full since the last checkpoint.
    was_short_of_space: bool,
    is_checkpointing: bool,
    /// When the last checkpoint ended, even if it failed.
    checkpointed_at: Option<Instant>,
    disk: Option<DiskSpace>,
    /// When `disk` was measured.
    measured_at: Instant,
    /// The value of `bytes_since_checkpoint` at that time.
    measured_log_bytes: u64,
    room: Room,
    /// Callers that wait for the next checkpoint. `defragment_now` has those of the current one.
    defragment_next: Vec<oneshot::Sender<Result<(), Error>>>,
    defragment_now: Vec<oneshot::Sender<Result<(), Error>>>,
    /// When to retry a checkpoint that did not fit.
    checkpoint_after: Option<Instant>,
    closing: Option<Vec<oneshot::Sender<()>>>,
}

/// The message of a panic.
fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("no message")
}

/// When to send an uncertain batch again.
#[derive(Clone, Copy, Debug)]
struct Resend {
    at: Instant,
    pause: Duration,
}

impl Sequencer {
    /// Starts the thread.
    ///
    /// # Errors
    /// `Io` if the thread cannot be created.
    pub(crate) fn spawn(
        shared: Arc<Shared>,
        epoch: Epoch,
        found: RecoveredState,
        role: Option<Role>,
    ) -> Result<(), Error> {
        let sequencer = Sequencer {
            epoch,
            visible: found.state.revision,
            queue: VecDeque::new(),
            wake_list: WakeList::default(),
            window: Window::new(role.is_some()),
            role,
            delay: None,
            spares: Spares::default(),
            token: 0,
            resend: None,
            swept_for: found.state.compact_revision,
            sweep_pace: Pace::new(Instant::now()),
            is_view_stale: false,
            bytes_since_checkpoint: found.replayed,
            has_swept_since_checkpoint: false,
            was_short_of_space: false,
            is_checkpointing: false,
            checkpointed_at: None,
            disk: None,
            measured_at: Instant::now(),
            measured_log_bytes: 0,
            room: Room::Unmeasured,
            defragment_next: Vec::new(),
            defragment_now: Vec::new(),
            checkpoint_after: None,
            closing: None,
            state: found.state,
            shared,
        };
        let builder = std::thread::Builder::new().name("sluice-store".to_owned());
        let spawned = builder.spawn(move || sequencer.run());
        spawned.map(drop).map_err(|source| Error::Io {
            action: "start the store's thread".to_owned(),
            source,
        })
    }

    /// A panic stops the store like a failed write, and the thread stays to reject further
    /// requests. In a release build, it aborts the process instead.
    fn run(mut self) {
        let mut messages = Vec::new();
        self.check_room();
        while !self.is_finished() {
            // `stop` discards whatever state a panic leaves behind.
            let turn = catch_unwind(AssertUnwindSafe(|| self.turn(&mut messages)));
            if let Err(panic) = turn {
                self.stop(format!(
                    "the store's thread panicked: {}",
                    panic_message(&*panic)
                ));
                self.refuse_queued();
            }
        }
        self.finish();
    }

    fn turn(&mut self, messages: &mut Vec<Message>) {
        let timeout = self.timeout();
        let wanted = self.requests_wanted();
        self.shared.inbox.take(timeout, wanted, messages);
        for message in messages.drain(..) {
            self.receive(message);
        }
        if !self.handle_outcomes_or_stop() {
            return;
        }
        self.run_commands();
        if self.is_follower() {
            self.return_queued();
        } else if !self.shared.has_failed() {
            self.expire();
            self.check_room();
            self.evaluate();
        }
        // A small batch may have been synced on this thread.
        if !self.handle_outcomes_or_stop() {
            return;
        }
        self.sweep();
        self.refresh_view();
        self.checkpoint();
    }

    /// Handles the known outcomes. Returns `false` if the store has stopped.
    fn handle_outcomes_or_stop(&mut self) -> bool {
        self.handle_outcomes();
        let is_running = self.shared.failure.get().is_none();
        if !is_running {
            self.refuse_queued();
        }
        is_running
    }

    fn receive(&mut self, message: Message) {
        match message {
            Message::Request(waiting) => self.queue.push_back(waiting),
            Message::Outcome(token, outcome, place) => self.window.report(token, outcome, place),
            Message::Checkpointed(result) => self.checkpointed(result),
            Message::Defragment(done) => self.defragment_next.push(done),
            Message::Command => {
                if let Some(role) = &mut self.role {
                    role.announced += 1;
                }
            }
            Message::Close(done) => {
                self.shared.is_closing.store(true, Ordering::Relaxed);
                self.shared.engine.prepare_to_close();
                self.closing.get_or_insert_default().extend(done);
            }
        }
    }

    /// How many requests are worth waking up for. A leader cannot start a batch before the outcome
    /// of the last one, or during the delay after it.
    fn requests_wanted(&self) -> usize {
        if self.role.is_none() || self.is_follower() || self.shared.has_failed() {
            1
        } else if !self.window.has_capacity() {
            usize::MAX
        } else if self.queue.is_empty() {
            // The delay's deadline is only set as a timeout once a request waits.
            1
        } else {
            self.requests_missing()
        }
    }

    fn requests_missing(&self) -> usize {
        let missing = |delay: Delay| delay.missing(self.queue.len(), Instant::now());
        self.delay.map_or(0, missing)
    }

    /// How long to wait for a message before other work is due. `None` means indefinitely.
    fn timeout(&self) -> Option<Duration> {
        if self.shared.failure.get().is_some() {
            return None;
        }
        // Undone requests return to the queue without a message.
        if self.can_start_batch() {
            let left = |delay: &Delay| delay.deadline.saturating_duration_since(Instant::now());
            return Some(self.delay.as_ref().map_or(Duration::ZERO, left));
        }
        let sweep = self.has_sweep().then(|| self.sweep_pause());
        let until = |at: Instant| {
            let left = at.saturating_duration_since(Instant::now());
            left.max(Duration::from_millis(1))
        };
        let resend = self.resend.map(|resend| until(resend.at));
        let checkpoint = self.checkpoint_after.map(until);
        let expiry = self.shared.expiry.lock().next().map(|at| {
            let left = at.saturating_duration_since(self.shared.now());
            left.clamp(Duration::from_millis(1), LEASE_TICK)
        });
        let room = (!matches!(self.room, Room::Unmeasured | Room::Enough)).then_some(ROOM_TICK);
        let waits = [sweep, resend, checkpoint, expiry, room];
        waits.into_iter().flatten().min()
    }

    fn can_start_batch(&self) -> bool {
        !self.queue.is_empty() && self.window.has_capacity() && self.room != Room::Awaited
    }

    fn is_finished(&self) -> bool {
        self.closing.is_some()
            && self.queue.is_empty()
            && self.window.is_empty()
            && !self.is_checkpointing
    }

    fn refuse_queued(&mut self) {
        // Dropping a sender wakes its caller with an error.
        self.defragment_next.clear();
        if let Some(role) = &mut self.role {
            role.abandon();
        }
        for waiting in self.queue.drain(..) {
            if let Err(error) = self.shared.check_running() {
                waiting.refuse(error);
            }
        }
    }

    /// Shuts down, once nothing is in flight.
    fn finish(mut self) {
        // Readers must see that the store has stopped before another process can write. If it has
        // failed already, that reason is kept.
        let _earlier = self.shared.failure.set("the store was closed".to_owned());
        self.shared.engine.close();
        for message in self.shared.inbox.close() {
            self.receive(message);
        }
        self.refuse_queued();
        self.shared.log.notify_every_watcher();
        if let Some(residence) = &self.shared.residence {
            residence.stop();
        }
        for done in self.closing.into_iter().flatten() {
            // The caller may have stopped waiting.
            let _gone = done.send(());
        }
    }
}
