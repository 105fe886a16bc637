//! Handles the outcome of a batch: publishes it, undoes it, resends it, or stops the store.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::batch::{BATCH_BYTES, BATCH_REQUESTS};
use super::delay::Delay;
use super::window::{BatchedPut, InFlight, NextStep, Phase};
use super::{Resend, Sequencer};
use crate::changelog::log::Chunk;
use crate::engine::{AppendOutcome, Batch, Location};
use crate::faults::{Fault, Step, injected, reached};
use crate::inbox::Message;
use crate::inbox::request::{Answer, Decided, Request};
use crate::shared::Shared;
use crate::state::State;
use crate::stats::add;
use crate::{Error, Revision};

/// The first delay before an uncertain batch is resent. It doubles each time.
const RESEND_PAUSE: Duration = Duration::from_millis(10);
/// The longest delay, and so the time to notice that an engine is back.
const RESEND_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The sequencer syncs a batch of up to this many requests itself, which saves two context
/// switches. With more, it is better to fill the next batch meanwhile.
const INLINE_SYNC_REQUESTS: usize = 4;
/// A larger write takes longer than those context switches.
const INLINE_SYNC_BYTES: usize = 64 << 10;
/// The delay before retrying a lease expiry that did not fit on the disk.
const EXPIRE_PAUSE: Duration = Duration::from_secs(1);

/// Reports an append's outcome to the sequencer. If it is dropped first, because the engine
/// panicked, it reports a failure.
struct PendingAppend {
    /// Taken when the outcome is reported.
    shared: Option<Arc<Shared>>,
    token: u64,
}

impl PendingAppend {
    fn respond(&mut self, outcome: AppendOutcome, place: Option<Location>) {
        if let Some(shared) = self.shared.take() {
            let message = Message::Outcome(self.token, outcome, place);
            shared.inbox.send(message);
        }
    }
}

impl Drop for PendingAppend {
    fn drop(&mut self) {
        let reason = "the engine let an append go without saying what became of it".to_owned();
        self.respond(AppendOutcome::Failed { reason }, None);
    }
}

impl Sequencer {
    pub(super) fn send_new(
        &mut self,
        batch: Batch,
        chunk: Option<Chunk>,
        puts: Vec<BatchedPut>,
        decided: Vec<Decided>,
    ) {
        self.bytes_since_checkpoint += batch.payload.len() as u64;
        let is_small =
            decided.len() <= INLINE_SYNC_REQUESTS && batch.payload.len() <= INLINE_SYNC_BYTES;
        let now = if is_small && self.window.is_empty() && self.queue.is_empty() {
            // Wake those who already have their results, before blocking on the disk.
            self.wake_list.wake_all();
            self.shared.engine.append_now(self.epoch, &batch)
        } else {
            None
        };
        let (token, place, phase) = match now {
            Some((outcome, place)) => (self.next_token(), place, Phase::Known(outcome)),
            None => (self.append(batch.clone()), None, Phase::Sent),
        };
        self.window.batches.push_back(InFlight {
            token,
            sent: Instant::now(),
            batch,
            state: self.state.clone(),
            chunk,
            puts,
            place,
            decided,
            phase,
            was_uncertain: false,
        });
    }

    fn next_token(&mut self) -> u64 {
        self.token += 1;
        self.token
    }

    fn append(&mut self, batch: Batch) -> u64 {
        let token = self.next_token();
        let mut pending = PendingAppend {
            shared: Some(Arc::clone(&self.shared)),
            token,
        };
        let done = move |outcome, place| pending.respond(outcome, place);
        let engine = &self.shared.engine;
        engine.append_placed(self.epoch, batch, Box::new(done));
        token
    }

    /// Handles outcomes in order, until the oldest batch waits for the engine again.
    pub(super) fn handle_outcomes(&mut self) {
        loop {
            match self.window.next_step() {
                NextStep::Wait => return,
                NextStep::Publish => {
                    if let Some(oldest) = self.window.pop() {
                        self.delay = self.delay_after(&oldest);
                        self.publish(oldest);
                    }
                    self.resend = None;
                }
                NextStep::Undo => self.undo(),
                // A replica only gives up the lead. If the batch was written after all, the replica
                // reads it back as a follower.
                NextStep::Stop(reason) if self.role.is_some() => {
                    self.set_leading(false);
                    self.abandon_window(&reason);
                }
                NextStep::Stop(reason) => self.stop(reason),
                // Closing waits for the batches in flight, so resending could delay it forever.
                NextStep::Unknown(reason) if self.closing.is_some() => self.stop(reason),
                NextStep::Unknown(reason) => {
                    tracing::warn!(reason, "outcome of a batch is unknown; retrying");
                    add(&self.shared.counters.uncertain, 1);
                    self.window.mark_all_uncertain();
                    let pause = self.resend.map_or(RESEND_PAUSE, |last| last.pause * 2);
                    let pause = pause.min(RESEND_PAUSE_MAX);
                    let at = Instant::now() + pause;
                    self.resend = Some(Resend { at, pause });
                }
                NextStep::Resend => {
                    if self.resend.is_some_and(|resend| Instant::now() < resend.at) {
                        return;
                    }
                    self.send_head_again();
                }
            }
        }
    }

    /// Only a shared log is worth a delay, and only after a batch that was not full.
    fn delay_after(&self, oldest: &InFlight) -> Option<Delay> {
        let limit = self.shared.replication.as_ref()?.batch_delay();
        let concurrency = oldest.decided.len() + self.queue.len();
        let is_full = oldest.batch.payload.len() >= BATCH_BYTES || concurrency >= BATCH_REQUESTS;
        Delay::after(concurrency, limit, Instant::now()).filter(|_| !is_full)
    }

    fn send_head_again(&mut self) {
        let Some(batch) = self
            .window
            .batches
            .front()
            .map(|oldest| oldest.batch.clone())
        else {
            return;
        };
        let token = self.append(batch);
        if let Some(oldest) = self.window.batches.front_mut() {
            oldest.token = token;
            oldest.phase = Phase::Sent;
        }
    }

    /// Makes a durable batch visible, then responds. The order matters: the change log first, then
    /// the state, and only then the watchers and callers.
    pub(super) fn publish(&mut self, oldest: InFlight) {
        reached(Step::Durable);
        add(&self.shared.counters.batches, 1);
        if let Some(payload) = oldest.place {
            for put in &oldest.puts {
                put.record.move_to(payload.after(put.offset));
            }
        }
        self.spares.give(oldest.batch.payload);
        let mask = oldest.chunk.as_ref().map_or(0, |chunk| chunk.mask);
        if let Some(chunk) = oldest.chunk {
            self.shared.log.push(chunk);
        }
        let compact_revision = self.shared.view.load().compact_revision;
        if oldest.state.compact_revision > compact_revision {
            reached(Step::CompactionDurable);
            self.shared
                .log
                .mark_compacted(compact_revision, oldest.state.compact_revision);
        }
        let is_new = oldest.state.revision > self.visible;
        self.visible = oldest.state.revision;
        self.show(oldest.state);
        reached(Step::Shown);
        self.shared.counters.commits.add(oldest.sent.elapsed());
        self.begin_and_end_leases(&oldest.decided);
        if is_new {
            self.shared.newest.send_replace(self.visible);
            self.shared.log.notify(mask);
        }
        for mut decided in oldest.decided {
            if injected(Fault::BatchRevision) {
                decided.set_revision(self.visible);
            }
            decided.respond(&mut self.wake_list);
        }
        self.deliver_results();
        reached(Step::Answered);
    }

    /// Wakes the readers of the results, or delivers them inline if the sequencer is idle.
    fn deliver_results(&mut self) {
        let is_busy = !self.window.is_empty() || !self.queue.is_empty();
        if is_busy || !self.shared.inbox.is_empty() {
            self.wake_list.wake_all();
        } else {
            self.wake_list.deliver_inline();
        }
    }

    /// Publishes a state to readers, and drops the changes that the sweep has passed.
    pub(super) fn show(&mut self, state: State) {
        let least = state.swept.revision.min(state.compact_revision);
        let is_lower = self.shared.view.load().swept.revision < least;
        self.shared.view.store(Arc::new(state));
        if is_lower {
            self.shared.log.drop_below(least);
        }
    }

    fn begin_and_end_leases(&self, decided: &[Decided]) {
        let mut expiry = None;
        for decided in decided {
            match (&decided.waiting.request, &decided.answer) {
                (Request::Grant(..), Answer::Granted(id, ttl)) => {
                    let now = self.shared.now();
                    let expiry = expiry.get_or_insert_with(|| self.shared.expiry.lock());
                    expiry.grant(*id, *ttl, now);
                }
                (request @ (Request::Revoke(id, _) | Request::Expire(id, _)), _) => {
                    if matches!(request, Request::Expire(..)) {
                        add(&self.shared.counters.expired, 1);
                    }
                    let expiry = expiry.get_or_insert_with(|| self.shared.expiry.lock());
                    // The ID may belong to a newer lease by now, whose deadline must stay.
                    if self.shared.view.load().lease(*id).is_none() {
                        expiry.forget(*id);
                    }
                }
                _ => {}
            }
        }
    }

    /// Reverts to the visible state after `NoSpace`, so that the same revisions are assigned again.
    /// Requests that add data fail, and the others are retried once.
    fn undo(&mut self) {
        self.state = State::clone(&self.shared.view());
        // The discarded state may have been swept further than the visible one.
        self.swept_for = Revision::ZERO;
        self.was_short_of_space = true;
        let undone = self.window.drain();
        add(&self.shared.counters.undone, undone.len());
        self.shared.engine.resume(self.epoch);
        let mut again = Vec::new();
        for decided in undone.into_iter().flat_map(|batch| batch.decided) {
            let mut waiting = decided.waiting;
            // An expiry has no caller who could retry it, so it is scheduled again.
            if let Request::Expire(id, _) = waiting.request {
                let until = self.shared.now() + EXPIRE_PAUSE;
                self.shared.expiry.lock().postpone(id, until);
            } else if decided.grows || waiting.is_second_try {
                waiting.refuse(Error::NoSpace);
            } else {
                waiting.is_second_try = true;
                again.push(waiting);
            }
        }
        // Put them ahead of newer requests, in their original order.
        for waiting in again.into_iter().rev() {
            self.queue.push_front(waiting);
        }
    }

    /// Stops all writes. Batches in flight may or may not be stored.
    pub(super) fn stop(&mut self, reason: String) {
        tracing::error!(reason, "the store no longer accepts writes");
        let _earlier = self.shared.failure.set(reason.clone());
        self.abandon_window(&reason);
        self.shared.log.notify_every_watcher();
    }

    /// Fails the batches in flight, and reverts to the visible state.
    fn abandon_window(&mut self, reason: &str) {
        let mut is_lost = false;
        for batch in self.window.drain() {
            let is_fenced = batch.phase == Phase::Known(AppendOutcome::Fenced);
            // A fenced batch was certainly not written, unless an earlier attempt was uncertain.
            is_lost |= is_fenced && !batch.was_uncertain;
            for decided in batch.decided {
                let reason = reason.to_owned();
                decided.waiting.refuse(if is_lost {
                    Error::Stopped { reason }
                } else {
                    Error::Uncertain { reason }
                });
            }
        }
        self.state = State::clone(&self.shared.view());
        self.swept_for = Revision::ZERO;
        self.resend = None;
    }
}
