//! The log thread, which makes all queued batches durable with one write and one sync.
//!
//! ```text
//! queue -> validate -> frame (up to 1 MiB) -> new segment if full -> write -> sync -> callbacks
//! ```
//!
//! There is no timer: a group is whatever arrived during the previous sync. A failed write or sync
//! stops all writing, because the state of the disk is then unknown. A full disk is detected when a
//! segment is allocated, before any of the batch is written.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::SyncSender;
use std::time::Instant;

use parking_lot::Mutex;

use super::super::queue::Queue;
use super::super::{AppendDoneWithLocation, AppendOutcome, Batch, Epoch, Location, Source, failed};
use super::files::{File, Files, Lock};
use super::frame::{self, Builder, Kind, Position};
use super::segment::{self, BatchRevisions, Info};
use super::{Shared, is_out_of_space, spare};
use crate::Revision;
use crate::faults::{self, Fault, injected};

/// The limit for one write. Beyond it, a longer write costs more than another sync.
const GROUP_BYTES: u64 = 1 << 20;
/// The largest batch payload: above the store's own limit, and far below the frame's `u32`.
const BATCH_BYTES_MAX: usize = 256 << 20;

/// A request to the log thread.
pub(super) enum Request {
    /// Recovery has finished, and appends may follow.
    Begin(Box<Open>),
    Append {
        epoch: Epoch,
        batch: Batch,
        done: AppendDoneWithLocation,
    },
    Resume(Epoch),
    Close(SyncSender<()>),
}

/// The state of the log writer.
pub(super) struct Log {
    shared: Arc<Shared>,
    state: State,
    frame: Builder,
    /// One for each batch in the frame.
    callbacks: VecDeque<Callback>,
}

/// Receives the outcome of one batch.
struct Callback {
    done: AppendDoneWithLocation,
    /// The offset of the batch's payload in the frame.
    at: u64,
}

enum State {
    /// Recovery has not finished.
    Waiting,
    /// Accepting appends.
    Open(Box<Open>),
    /// Every later append gets this outcome.
    Stopped(AppendOutcome),
}

/// A writable log.
pub(super) struct Open {
    epoch: Epoch,
    lock: Arc<dyn Lock>,
    /// The last durable revision.
    tail: Option<Revision>,
    /// The segment being written, or `None` before the first append.
    active: Option<Active>,
    /// The newest segment found by recovery, which is never appended to again.
    newest: Option<Info>,
    /// Set from `NoSpace` until the log is resumed.
    is_out_of_disk: bool,
}

struct Active {
    file: Arc<dyn File>,
    /// The same file, for reading evicted values.
    source: Arc<Source>,
    info: Info,
    salt: u32,
    ordinal: u64,
    /// The file's length.
    capacity: u64,
}

/// The failure reason after a panic.
const PANICKED: &str = "the log's thread panicked";

/// Serves the queue until it is stopped. A panic is handled like a failed write: the log stops and
/// the callbacks get the failure. In a release build, it aborts the process instead.
pub(super) fn run(log: &Mutex<Log>, queue: &Queue<Request>) {
    let mut work = VecDeque::new();
    while queue.take(&mut work) {
        let mut log = log.lock();
        let handle_next = catch_unwind(AssertUnwindSafe(|| log.handle_next(&mut work)));
        if handle_next.is_err() {
            let outcome = log.stop(failed(PANICKED));
            while let Some(Callback { done, .. }) = log.callbacks.pop_front() {
                done(outcome.clone(), None);
            }
        }
    }
}

impl Log {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Log {
            shared,
            state: State::Waiting,
            frame: Builder::default(),
            callbacks: VecDeque::new(),
        }
    }

    /// Appends a batch on the caller's thread. Returns `None` if the log is not accepting appends.
    /// A panic stops the log, as on the log thread.
    pub(super) fn append_now(
        &mut self,
        epoch: Epoch,
        batch: &Batch,
    ) -> Option<(AppendOutcome, Option<Location>)> {
        let is_open = matches!(&self.state, State::Open(open) if !open.is_out_of_disk);
        if !is_open {
            return None;
        }
        if let Some(outcome) = self.validate(epoch, batch, self.tail()) {
            return Some((outcome, None));
        }
        let written = catch_unwind(AssertUnwindSafe(|| {
            self.frame.begin();
            let at = self.frame.push(batch);
            let (outcome, frame) = self.write(BatchRevisions::of(batch));
            (outcome, frame.map(|frame| frame.after(at)))
        }));
        Some(written.unwrap_or_else(|_panic| (self.stop(failed(PANICKED)), None)))
    }

    fn handle_next(&mut self, work: &mut VecDeque<Request>) {
        match work.pop_front() {
            Some(Request::Begin(open)) => self.state = State::Open(open),
            Some(Request::Append { epoch, batch, done }) => {
                match self.validate(epoch, &batch, self.tail()) {
                    Some(outcome) => done(outcome, None),
                    None => self.commit(batch, done, work),
                }
            }
            Some(Request::Resume(epoch)) => self.resume(epoch),
            Some(Request::Close(closed)) => {
                self.close();
                // The caller may have stopped waiting.
                let _ = closed.send(());
            }
            None => {}
        }
    }

    fn resume(&mut self, epoch: Epoch) {
        if let State::Open(open) = &mut self.state
            && open.epoch == epoch
        {
            open.is_out_of_disk = false;
        }
    }

    fn tail(&self) -> Option<Revision> {
        match &self.state {
            State::Open(open) => open.tail(&self.shared),
            _ => None,
        }
    }

    /// Returns the outcome of a batch that must not be written after `tail`, or `None` if it may
    /// be.
    fn validate(
        &mut self,
        epoch: Epoch,
        batch: &Batch,
        tail: Option<Revision>,
    ) -> Option<AppendOutcome> {
        let open = match &self.state {
            State::Stopped(outcome) => return Some(outcome.clone()),
            State::Waiting => return Some(failed("nothing was recovered yet")),
            State::Open(open) => open,
        };
        if epoch < open.epoch {
            return Some(AppendOutcome::Fenced);
        }
        if open.is_out_of_disk {
            return Some(AppendOutcome::NoSpace);
        }
        let problem = if epoch > open.epoch {
            "the epoch is not one that was handed out"
        } else if tail.is_some_and(|tail| tail != batch.previous) && !is_chain_broken() {
            "the batch does not follow the last one"
        } else if batch.last < batch.previous {
            "the batch ends before it begins"
        } else if batch.payload.len() > BATCH_BYTES_MAX {
            "the batch is too large"
        } else {
            return None;
        };
        Some(self.stop(failed(problem)))
    }

    /// Writes a batch together with those queued behind it. Each is dropped once copied, so that
    /// its sender can reuse the buffer when the callback runs.
    fn commit(&mut self, first: Batch, done: AppendDoneWithLocation, work: &mut VecDeque<Request>) {
        self.frame.begin();
        let at = self.frame.push(&first);
        self.callbacks.push_back(Callback { done, at });
        let mut end = BatchRevisions::of(&first);
        drop(first);
        while let Some(Request::Append { epoch, batch, .. }) = work.front() {
            let bytes = self.frame.frame_bytes() + frame::batch_bytes(batch) as u64;
            let follows =
                self.is_current(*epoch) && batch.previous == end.last && batch.last >= end.last;
            // A batch that does not follow stays queued, and `validate` decides its outcome.
            if bytes > GROUP_BYTES || !follows {
                break;
            }
            let at = self.frame.push(batch);
            end = BatchRevisions::of(batch);
            if let Some(Request::Append { done, .. }) = work.pop_front() {
                self.callbacks.push_back(Callback { done, at });
            }
        }
        let (outcome, frame) = self.write(end);
        while let Some(Callback { done, at }) = self.callbacks.pop_front() {
            done(outcome.clone(), frame.as_ref().map(|frame| frame.after(at)));
        }
    }

    fn is_current(&self, epoch: Epoch) -> bool {
        matches!(&self.state, State::Open(open) if open.epoch == epoch)
    }

    /// Writes and syncs the frame, and returns its location. `end` holds the revisions of its last
    /// batch.
    fn write(&mut self, end: BatchRevisions) -> (AppendOutcome, Option<Location>) {
        let State::Open(open) = &mut self.state else {
            return (failed("the log is not open"), None);
        };
        let outcome = match open.write(&self.shared, &mut self.frame, Kind::Batches) {
            Ok(frame) => {
                open.tail = Some(end.last);
                if let Some(active) = &mut open.active {
                    active.info.last_batch = Some(end);
                }
                self.shared.durable.store(end.last.get(), Ordering::Release);
                return (AppendOutcome::Durable, frame);
            }
            Err(WriteError::NoSpace) => {
                let bytes = self.shared.segment_bytes;
                tracing::warn!(
                    bytes,
                    "no space for another log segment, writes are refused"
                );
                open.is_out_of_disk = true;
                AppendOutcome::NoSpace
            }
            Err(WriteError::Fenced) => self.stop(AppendOutcome::Fenced),
            Err(WriteError::Failed(error)) => {
                let place = self.shared.files.place().display();
                let reason = format!("the log in {place} cannot be written: {error}");
                tracing::error!(reason, "writes are disabled; fix the disk and restart");
                self.stop(AppendOutcome::Failed { reason })
            }
        };
        (outcome, None)
    }

    fn stop(&mut self, outcome: AppendOutcome) -> AppendOutcome {
        *self.shared.stopped.lock() = Some(match &outcome {
            AppendOutcome::Failed { reason } => reason.clone(),
            _ => "another process has locked the data directory".to_owned(),
        });
        self.state = State::Stopped(outcome.clone());
        outcome
    }

    /// Marks the end of the log, so that recovery can distinguish a corrupt last frame from a torn
    /// one.
    fn close(&mut self) {
        if let State::Open(open) = &mut self.state
            && open.active.is_some()
        {
            self.frame.begin();
            if let Err(error) = open.write(&self.shared, &mut self.frame, Kind::Closed) {
                tracing::warn!(?error, "the log could not be marked as closed");
            }
        }
        if !matches!(self.state, State::Stopped(_)) {
            self.stop(failed("the engine is closed"));
        }
    }
}

/// Some injected bugs break the revision chain. They must reach the history checker that they test.
fn is_chain_broken() -> bool {
    injected(Fault::RevisionReused) || injected(Fault::LostCompareTakes)
}

/// Why a frame is not durable.
#[derive(Debug)]
enum WriteError {
    NoSpace,
    Fenced,
    Failed(io::Error),
}

impl Open {
    pub(super) fn new(
        epoch: Epoch,
        lock: Arc<dyn Lock>,
        tail: Option<Revision>,
        newest: Option<Info>,
    ) -> Self {
        Open {
            epoch,
            lock,
            tail,
            active: None,
            newest,
            is_out_of_disk: false,
        }
    }

    /// The last durable revision, which is the checkpoint's if the log is empty.
    fn tail(&self, shared: &Shared) -> Option<Revision> {
        let durable = Revision::new(shared.durable.load(Ordering::Acquire));
        self.tail
            .or_else(|| (durable > Revision::ZERO).then_some(durable))
    }

    fn write(
        &mut self,
        shared: &Shared,
        frame: &mut Builder,
        kind: Kind,
    ) -> Result<Option<Location>, WriteError> {
        if !self.lock.is_current().map_err(WriteError::Failed)? {
            return Err(WriteError::Fenced);
        }
        let bytes = frame.frame_bytes();
        let has_space = |active: &Active| active.info.end + bytes <= active.capacity;
        if !self.active.as_ref().is_some_and(has_space) {
            // The marker is optional, and not worth a new segment.
            if kind == Kind::Closed {
                return Ok(None);
            }
            self.next_segment(shared, bytes).map_err(|error| {
                if is_out_of_space(&error) {
                    WriteError::NoSpace
                } else {
                    WriteError::Failed(error)
                }
            })?;
        }
        let Some(active) = &mut self.active else {
            return Err(WriteError::Failed(io::ErrorKind::NotFound.into()));
        };
        let position = Position {
            sequence: active.info.sequence,
            salt: active.salt,
            ordinal: active.ordinal,
        };
        let frame = frame.seal(kind, position);
        let end = active.info.end;
        let written = match faults::held_back(frame, end) {
            Some((earlier, at)) => active.file.write_at(&earlier, at),
            None => active.file.write_at(frame, end),
        };
        written.map_err(WriteError::Failed)?;
        let begun = Instant::now();
        active.file.sync().map_err(WriteError::Failed)?;
        shared.syncs.add(begun.elapsed());
        // A process that has taken over the directory may not have read this frame.
        if !self.lock.is_current().map_err(WriteError::Failed)? {
            return Err(WriteError::Fenced);
        }
        let written = Location {
            source: Arc::clone(&active.source),
            offset: active.info.end,
        };
        active.info.end += bytes;
        active.ordinal += 1;
        shared.log_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(Some(written))
    }

    /// Closes the active segment if segment `next` exists despite an error. Its header fixes where
    /// this one ends, so recovery would ignore further frames here.
    fn close_if_superseded(&mut self, shared: &Shared, next: u64) {
        let opened = shared.files.open(&segment::name(next));
        let is_absent = opened.is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        if let Some(active) = self.active.as_mut().filter(|_| !is_absent) {
            active.capacity = active.info.end;
        }
    }

    /// Starts a segment with space for `bytes`. A failure before the rename changes nothing.
    fn next_segment(&mut self, shared: &Shared, bytes: u64) -> io::Result<()> {
        let before = self
            .active
            .as_ref()
            .map(|active| active.info)
            .or(self.newest);
        let capacity = shared.segment_bytes.max(segment::FRAMES_AT + bytes);
        let header = segment::Header {
            salt: shared.files.salt(),
            sequence: before.map_or(1, |info| info.sequence + 1),
            epoch: self.epoch.0,
            base: self.tail(shared).unwrap_or(Revision::ZERO),
            previous_end: before.map_or(0, |info| info.end),
        };
        let made = make_segment_or_use_reserve(shared, &header, capacity, bytes);
        let (file, capacity) =
            made.inspect_err(|_| self.close_if_superseded(shared, header.sequence))?;
        if self.active.is_none() {
            truncate_previous_segment(shared, self.newest);
        }
        let info = Info {
            sequence: header.sequence,
            base: header.base,
            end: segment::FRAMES_AT,
            last_batch: None,
        };
        let file: Arc<dyn File> = Arc::from(file);
        let path = shared.files.place().join(segment::name(info.sequence));
        let source = Source::new(path, Arc::clone(&file));
        shared.catalog.lock().begin_segment(before, info, &source);
        self.active = Some(Active {
            file,
            source,
            info,
            salt: header.salt,
            ordinal: 0,
            capacity,
        });
        Ok(())
    }
}

/// Returns a new segment and its capacity. On a full disk it uses the reserve, but only if that was
/// already known, because the store then sends only requests that free space.
fn make_segment_or_use_reserve(
    shared: &Shared,
    header: &segment::Header,
    capacity: u64,
    bytes: u64,
) -> io::Result<(Box<dyn File>, u64)> {
    let error = match make_segment(shared, header, capacity) {
        Ok(file) => return Ok((file, capacity)),
        Err(error) => error,
    };
    let reserve = shared.spares.reserve_bytes;
    let fits = segment::FRAMES_AT + bytes <= reserve;
    if !is_out_of_space(&error)
        || !shared.spares.mark_short()
        || !fits
        || !shared.spares.take_reserve()
    {
        return Err(error);
    }
    let files = &*shared.files;
    let file = files.open(spare::RESERVE)?;
    begin_segment(files, &*file, header, spare::RESERVE)?;
    tracing::warn!("the log is using its reserved space, for deletes and compaction only");
    Ok((file, reserve))
}

/// Syncs the header, then durably renames the file.
fn begin_segment(
    files: &dyn Files,
    file: &dyn File,
    header: &segment::Header,
    temporary: &str,
) -> io::Result<()> {
    file.write_at(&header.encode(), 0)?;
    file.sync()?;
    files.rename(temporary, &segment::name(header.sequence))?;
    files.sync_names()
}

/// Creates a fully allocated segment, from a spare if there is one.
fn make_segment(
    shared: &Shared,
    header: &segment::Header,
    capacity: u64,
) -> io::Result<Box<dyn File>> {
    let files = &*shared.files;
    let is_standard_size = capacity == shared.segment_bytes;
    let spare = is_standard_size.then(|| shared.spares.take()).flatten();
    let temporary = spare.as_deref().unwrap_or(spare::TEMPORARY);
    let make = || {
        let file = if spare.is_some() {
            files.open(temporary)?
        } else {
            let file = files.create(temporary)?;
            file.reserve(capacity)?;
            file
        };
        begin_segment(files, &*file, header, temporary)?;
        Ok(file)
    };
    let made = make();
    if made.is_err() {
        // Release the space. If this fails, the next recovery removes the file.
        let _ = files.remove(temporary);
    }
    made
}

/// Frees the unused end of the previous process's last segment.
fn truncate_previous_segment(shared: &Shared, newest: Option<Info>) {
    let Some(info) = newest else { return };
    let name = segment::name(info.sequence);
    if let Err(error) = shared
        .files
        .open(&name)
        .and_then(|file| file.truncate(info.end))
    {
        tracing::debug!(%error, segment = name, "cannot release the unused end of a segment");
    }
}
