//! The sequencer of a replicated store: it applies the leader's batches, or leads.
//!
//! The role changes in place, so readers and watchers do not notice an election.

use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::time::Instant;

use super::Sequencer;
use super::window::{InFlight, Phase};
use crate::change::{Change, ChangeEvent};
use crate::changelog::log::{Chunk, Stored};
use crate::codec::{self, Entry};
use crate::engine::{AppendOutcome, Batch, Epoch};
use crate::inbox::request::{Answer, Decided, Reply, Request};
use crate::lease::expiry::Expiry;
use crate::recovery::memory::LoadingMemory;
use crate::recovery::{self, Loading};
use crate::state::State;
use crate::txn::evaluate::delete_key;
use crate::{Error, Record, Revision};

/// What the replication layer tells the sequencer.
pub(crate) enum Command {
    /// Apply the next batches of the log.
    Apply(Vec<Batch>),
    /// Replace the state with a newer one, which ends at this position.
    Reload {
        loading: Box<Loading>,
        memory: LoadingMemory,
        position: u64,
    },
    Lead(Epoch),
    /// Start no more batches, and reply when none is in flight.
    Resign,
    /// Reply when the outcomes reported so far are visible.
    Flush,
    Fail(String),
}

/// A command, and the channel for its result.
pub(crate) struct QueuedCommand {
    pub(crate) command: Command,
    pub(crate) reply: Reply<()>,
}

/// The sequencer's state as a replica.
pub(crate) struct Role {
    commands: Receiver<QueuedCommand>,
    /// Commands announced through the inbox, which orders them with the outcomes of appends.
    pub(super) announced: usize,
    is_leading: bool,
    resigning: Vec<Reply<()>>,
}

impl Role {
    pub(crate) fn follower(commands: Receiver<QueuedCommand>) -> Self {
        Role {
            commands,
            announced: 0,
            is_leading: false,
            resigning: Vec::new(),
        }
    }

    fn next(&mut self) -> Option<QueuedCommand> {
        self.announced = self.announced.checked_sub(1)?;
        self.commands.try_recv().ok()
    }

    /// Drops what waits; the senders then report why the store stopped.
    pub(super) fn abandon(&mut self) {
        self.resigning.clear();
        while self.next().is_some() {}
    }
}

impl Sequencer {
    pub(super) fn is_follower(&self) -> bool {
        self.role.as_ref().is_some_and(|role| !role.is_leading)
    }

    /// Runs the announced commands.
    pub(super) fn run_commands(&mut self) {
        while !self.shared.has_failed()
            && let Some(QueuedCommand { command, reply }) = self.role.as_mut().and_then(Role::next)
        {
            let result = match command {
                Command::Apply(batches) => batches.into_iter().try_for_each(|it| self.apply(it)),
                Command::Reload {
                    loading,
                    memory,
                    position,
                } => self.reload(*loading, memory, position),
                Command::Lead(epoch) => {
                    self.epoch = epoch;
                    self.set_leading(true);
                    Ok(())
                }
                Command::Resign => {
                    self.set_leading(false);
                    if let Some(role) = &mut self.role {
                        role.resigning.push(reply);
                    }
                    continue;
                }
                Command::Flush => Ok(()),
                Command::Fail(reason) => {
                    self.stop(reason);
                    Ok(())
                }
            };
            if let Err(error) = &result {
                self.stop(error.to_string());
            }
            drop(reply.send(result));
        }
        if let Some(role) = &mut self.role
            && !role.resigning.is_empty()
            && self.window.is_empty()
        {
            let replies = std::mem::take(&mut role.resigning);
            // The last batch may have granted leases.
            self.set_leading(false);
            for reply in replies {
                drop(reply.send(Ok(())));
            }
        }
    }

    /// Only a leader has lease deadlines. They restart at an election, so no lease expires early.
    pub(super) fn set_leading(&mut self, is_leading: bool) {
        let mut expiry = self.shared.expiry.lock();
        *expiry = Expiry::default();
        if is_leading {
            let now = self.shared.now();
            for (id, lease) in self.state.leases() {
                expiry.grant(id, lease.ttl, now);
            }
        }
        // A follower writes no checkpoint that would clear this.
        *self.shared.counters.checkpoint_error.lock() = None;
        self.shared.is_leading.store(is_leading, Ordering::Release);
        if let Some(role) = &mut self.role {
            role.is_leading = is_leading;
        }
    }

    /// Returns queued requests to their callers, who send them to the leader.
    pub(super) fn return_queued(&mut self) {
        self.defragment_next.clear();
        for waiting in self.queue.drain(..) {
            let answer = match waiting.request {
                // `Cold` returns the transaction unexecuted. With no values to load, the caller
                // routes it again at once.
                Request::Txn(..) => Answer::Cold(Vec::new()),
                _ => Answer::Refused(Error::Stopped {
                    reason: "this replica is not the leader".to_owned(),
                }),
            };
            let decided = Decided {
                waiting,
                answer,
                grows: false,
            };
            decided.respond(&mut self.wake_list);
        }
        self.wake_list.wake_all();
    }

    fn apply(&mut self, batch: Batch) -> Result<(), Error> {
        let before = self.state.revision;
        let mut changes = Vec::new();
        codec::decode(&batch.payload, |entry, _offset| {
            changes.extend(replay(&mut self.state, entry)?.map(Stored::new));
            Ok(())
        })?;
        if (batch.previous, batch.last) != (before, self.state.revision) {
            return Err(Error::Corrupt {
                reason: format!(
                    "a batch from revision {} to {} follows revision {before} in the log; restore from a backup",
                    batch.previous, batch.last
                ),
            });
        }
        self.state.position += 1;
        self.publish(InFlight {
            token: 0,
            sent: Instant::now(),
            batch,
            state: self.state.clone(),
            chunk: Chunk::new(changes),
            puts: Vec::new(),
            place: None,
            decided: Vec::new(),
            phase: Phase::Known(AppendOutcome::Durable),
            was_uncertain: false,
        });
        Ok(())
    }

    /// Watchers continue across a reload, unless the changes they missed have been compacted.
    fn reload(
        &mut self,
        loading: Loading,
        memory: LoadingMemory,
        position: u64,
    ) -> Result<(), Error> {
        let found = loading.finish();
        let log = &self.shared.log;
        let compact_revision = found.state.compact_revision;
        log.pack_through(Revision::MAX);
        recovery::extend_log(&found, log, self.visible)?;
        if compact_revision > self.visible.next() {
            // Changes that this replica never saw have been compacted. Their keys are unknown, so
            // any watcher may have missed one.
            log.mark_all_compacted(compact_revision.prev());
        } else {
            log.mark_compacted(self.shared.view.load().compact_revision, compact_revision);
        }
        self.state = found.state;
        self.state.position = position;
        self.visible = self.state.revision;
        self.swept_for = compact_revision;
        // The visible state counts from here on.
        drop(memory);
        self.show(self.state.clone());
        self.shared.newest.send_replace(self.visible);
        self.shared.log.notify_every_watcher();
        Ok(())
    }
}

/// Applies one entry, and returns the event that the leader's watchers got for it.
fn replay(state: &mut State, entry: Entry<'_>) -> Result<Option<ChangeEvent>, Error> {
    match entry {
        Entry::Put(fields) => {
            state.step_to(fields.mod_revision)?;
            let record = Record::of(&fields);
            let (_, previous) = state.put(fields.key, |_| record.clone());
            let change = Change::Put(record);
            Ok(Some(ChangeEvent { change, previous }))
        }
        Entry::Delete { key, revision } => {
            state.step_to(revision)?;
            Ok(delete_key(state, key, revision))
        }
        other => state.replay(other, None, Revision::ZERO).map(|_| None),
    }
}
