//! Breakers that operators set: applied here, saved in `stateDir`, and shared with other replicas.
//!
//! [`Manual`] holds the records. Requests never read them: they meet the breakers in [`Breakers`],
//! and the endpoint percentages in their cluster. Breakers that the process trips by itself have no
//! record, and stay local. Bounds: the open breakers that [`Breakers`] allows, and those of `record`.

mod replaced;
mod targets;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sluice_core::runtime::clock;
use sluice_core::runtime::disk::DiskThread;
use sluice_ratelimit::{Percent, Ramp};

use super::file::File;
use super::record::{Action, BreakerId, Record, Records, Target, millis};
use super::sharing::Sharing;
use super::{BreakerError, BreakerFault, BreakerTerms, Breakers, Heartbeats};
pub use targets::Drained;

/// How often changes from other replicas are saved, and a failed save is retried.
const SAVE_EVERY: Duration = Duration::from_millis(500);

/// A longer reason is cut: it is stored on every replica and sent with every rejection.
const REASON_BYTES_MAX: usize = 1024;

/// The changes that operators have made to breakers.
pub struct Manual {
    breakers: Arc<Breakers>,
    state: Mutex<State>,
    file: Option<File>,
    disk: DiskThread,
    is_failing_to_save: AtomicBool,
    pub(super) sharing: Option<Sharing>,
}

#[derive(Default)]
struct State {
    records: Records,
    /// Counts the changes made in this process.
    changes: u64,
    /// When each open breaker of a missing rule or cluster closes.
    orphan_after: BTreeMap<BreakerId, Instant>,
}

/// How far a change got beyond this process.
#[derive(Debug, Default)]
pub struct PersistStatus {
    /// It is in the file in `stateDir`.
    pub saved: bool,
    /// It is in the store that replicas share.
    pub shared: bool,
    /// What the operator should know.
    pub warnings: Vec<Warning>,
}

/// Why a change may not last, or not apply everywhere.
#[derive(Debug, thiserror::Error)]
pub enum Warning {
    /// The file could not be written.
    #[error("the change is active but not saved yet, so a restart would undo it: {0}")]
    NotSaved(io::Error),
    /// The store could not be written in time.
    #[error(
        "the change is active on this replica only, until the store of globalLimits can be \
         written; repeat it on the other replicas"
    )]
    NotShared,
    /// There is neither a file nor a store.
    #[error("a restart closes all breakers; set stateDir to keep them")]
    InMemoryOnly,
}

/// The saved breakers cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot restore breakers from {}: {source}", path.display())]
pub struct RestoreError {
    /// The file.
    pub path: PathBuf,
    /// What is wrong with it.
    pub source: io::Error,
}

impl Manual {
    /// Neither saved nor shared.
    #[must_use]
    pub(crate) fn in_memory(breakers: Arc<Breakers>) -> Self {
        Manual {
            breakers,
            state: Mutex::default(),
            file: None,
            disk: DiskThread::default(),
            is_failing_to_save: AtomicBool::new(false),
            sharing: None,
        }
    }

    /// Restores the breakers saved in `state_dir`. Blocking; writes nothing.
    ///
    /// # Errors
    /// The file is damaged, unreadable, or from a later release.
    pub fn open(
        breakers: Arc<Breakers>,
        state_dir: Option<&Path>,
        is_shared: bool,
    ) -> Result<Arc<Self>, RestoreError> {
        let manual = Manual {
            file: state_dir.map(File::new),
            sharing: is_shared.then(Sharing::default),
            ..Manual::in_memory(breakers)
        };
        if let Some(file) = &manual.file {
            manual.merge(&file.load().map_err(|source| RestoreError {
                path: file.path.clone(),
                source,
            })?);
        }
        Ok(Arc::new(manual))
    }

    /// Applies an operator's change in this process. Follow it with [`Manual::keep`].
    ///
    /// # Errors
    /// The name is invalid, too many breakers are open, or a closed one is reset.
    pub fn change(
        &self,
        scope: Target,
        name: &str,
        action: Action,
        terms: &BreakerTerms,
    ) -> Result<(), BreakerFault> {
        self.change_locked(&mut self.state.lock(), scope, name, action, terms)
    }

    /// Trips a breaker for `lasting` or until it is reset, and returns a warning if that replaces
    /// another trip. Follow it with [`Manual::keep`].
    ///
    /// # Errors
    /// The name is invalid, or too many breakers are open.
    pub fn trip(
        &self,
        scope: Target,
        name: &str,
        lasting: Option<Duration>,
        terms: &BreakerTerms,
    ) -> Result<Option<String>, BreakerFault> {
        // The lock is held throughout, so that of two trips at once the later names the earlier.
        let mut state = self.state.lock();
        let replaced = self.replaced(&state, scope, name);
        self.change_locked(&mut state, scope, name, Action::trip(lasting), terms)?;
        Ok(replaced.and_then(|it| it.warning(terms, lasting)))
    }

    /// Starts the ramp of a breaker that is not closed, with the terms that it has. Follow it with
    /// [`Manual::keep`].
    ///
    /// # Errors
    /// The breaker is closed. A ramp would then reject requests that pass now.
    pub fn ramp(
        &self,
        scope: Target,
        name: &str,
        ramp: Ramp,
        by: &str,
    ) -> Result<(), BreakerError> {
        // The lock is held throughout, so that no reset comes between the check and the change.
        let mut state = self.state.lock();
        let terms = self.terms_locked(&state, scope, name);
        let mut terms = terms.ok_or_else(|| BreakerError::closed(scope, name))?;
        terms.take_over(by);
        Ok(self.change_locked(&mut state, scope, name, Action::ramp(ramp), &terms)?)
    }

    fn change_locked(
        &self,
        state: &mut State,
        scope: Target,
        name: &str,
        action: Action,
        terms: &BreakerTerms,
    ) -> Result<(), BreakerFault> {
        let record = state.next_record(scope, name, action, terms);
        self.apply(&record, Duration::ZERO)?;
        state.add(&record);
        let name = record.name;
        state.orphan_after.remove(&BreakerId { scope, name });
        Ok(())
    }

    /// The terms of a breaker that is not closed.
    #[must_use]
    pub(super) fn terms(&self, scope: Target, name: &str) -> Option<BreakerTerms> {
        self.terms_locked(&self.state.lock(), scope, name)
    }

    fn terms_locked(&self, state: &State, scope: Target, name: &str) -> Option<BreakerTerms> {
        if let Some(scope) = scope.scope() {
            return self.breakers.terms(scope, name, clock::now());
        }
        let record = state.records.get(scope, name)?;
        record.phase(clock::wall()).map(|_| record.terms())
    }

    /// Applies those of `others` that are newer. Returns all records, and the count of this
    /// process's changes that they include.
    pub(super) fn merge(&self, others: &Records) -> (Records, u64) {
        let mut state = self.state.lock();
        let wall = clock::wall();
        // The number of open breakers is limited, so resets are applied before trips.
        let (closed, open): (Vec<_>, Vec<_>) =
            others.iter().partition(|it| it.phase(wall).is_none());
        for record in closed {
            let known = state.records.get(record.scope, &record.name);
            let was_open = known.is_some_and(|it| it.phase(wall).is_some());
            // The record is kept in any case, so that an older trip cannot come back. It closes
            // only a breaker that another record opened: an automatic breaker has no record.
            if state.records.keep_newer(record) && was_open {
                log(record, self.close(record));
            }
        }
        for record in open {
            if state.records.keep_newer(record) {
                log(record, self.apply(record, record.age(wall)));
            }
        }
        state.records.prune(wall);
        (state.records.clone(), state.changes)
    }

    /// Saves and shares the changes so far, and reports what failed. Both are retried later.
    pub async fn keep(self: &Arc<Self>) -> PersistStatus {
        let (saved, shared) = tokio::join!(self.save(), self.share());
        let mut warnings = Vec::new();
        let is_saved = self.file.is_some() && saved.is_ok();
        warnings.extend(saved.err().map(Warning::NotSaved));
        if self.sharing.is_some() && !shared {
            warnings.push(Warning::NotShared);
        }
        if self.file.is_none() && self.sharing.is_none() {
            warnings.push(Warning::InMemoryOnly);
        }
        PersistStatus {
            saved: is_saved,
            shared,
            warnings,
        }
    }

    /// Merges with the file, and writes it if it is behind.
    ///
    /// # Errors
    /// The file cannot be read or written. This is also logged.
    pub async fn save(self: &Arc<Self>) -> io::Result<()> {
        let Some(file) = self.file.clone() else {
            return Ok(());
        };
        let manual = Arc::clone(self);
        let sync = move || {
            file.sync(|saved| {
                let (merged, _) = manual.merge(saved);
                merged
            })
        };
        let manual = Arc::clone(self);
        let saved = tokio::task::spawn_blocking(move || manual.disk.run(sync)).await?;
        let was_failing = self
            .is_failing_to_save
            .swap(saved.is_err(), Ordering::Relaxed);
        if let (Err(error), false) = (&saved, was_failing) {
            tracing::error!(%error, "cannot save breakers in stateDir; a restart would lose changes");
        }
        saved
    }

    /// Saves the changes of other replicas, and retries a failed save, until it is dropped.
    pub async fn save_periodically(self: Arc<Self>) {
        loop {
            // It logs its own failure.
            let _ = self.save().await;
            tokio::time::sleep(SAVE_EVERY).await;
        }
    }

    async fn share(&self) -> bool {
        let changes = self.state.lock().changes;
        match &self.sharing {
            Some(sharing) => sharing.wait_until_stored(changes).await,
            None => false,
        }
    }

    fn apply(&self, record: &Record, age: Duration) -> Result<(), BreakerFault> {
        let Some(scope) = record.scope.scope() else {
            return Ok(());
        };
        let breakers = &self.breakers;
        let name = &record.name;
        let now = clock::now();
        // The change is backdated, so that a restored or shared breaker ends when the original
        // does.
        let since = now.checked_sub(age).unwrap_or(now);
        match record.action {
            Action::Trip { duration_ms } => {
                let lasting = duration_ms.map(Duration::from_millis);
                breakers.open(scope, name, &record.terms(), lasting, since)
            }
            Action::Ramp { from, over_ms } => {
                let ramp = Ramp {
                    from: Percent::new(from).unwrap_or(Percent::ALL),
                    over: Duration::from_millis(over_ms),
                };
                breakers.open_ramp(scope, name, &record.terms(), ramp, since)
            }
            Action::Reset => breakers.reset(scope, name),
        }
    }

    fn close(&self, record: &Record) -> Result<(), BreakerFault> {
        let breakers = &self.breakers;
        let scope = record.scope.scope();
        scope.map_or(Ok(()), |scope| breakers.reset(scope, &record.name))
    }
}

impl State {
    fn next_record(
        &self,
        scope: Target,
        name: &str,
        action: Action,
        terms: &BreakerTerms,
    ) -> Record {
        let at_ms = millis(clock::wall());
        let before = self.records.get(scope, name).map_or(0, |it| it.version);
        let mut reason = terms.reason.clone();
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
        Record {
            // The previous record may come from a clock that is ahead, and this change must still
            // win the merge.
            version: at_ms.max(before.saturating_add(1)),
            scope,
            name: name.to_owned(),
            at_ms,
            action,
            reason,
            by: terms.by.clone(),
            stop_heartbeats: terms.heartbeats == Heartbeats::Stop,
            filter: terms.filter.clone(),
        }
    }

    fn add(&mut self, record: &Record) {
        self.records.keep_newer(record);
        self.records.prune(clock::wall());
        self.changes += 1;
    }
}

/// Logs a change that did not come through this process's admin API.
fn log(record: &Record, applied: Result<(), BreakerFault>) {
    let scope = record.scope.as_str();
    let name = &record.name;
    let action = record.action;
    let by = &record.by;
    let reason = &record.reason;
    match applied {
        Ok(()) | Err(BreakerFault::Closed { .. }) => {
            tracing::info!(scope, ?name, ?action, ?by, ?reason, "breaker updated");
        }
        Err(error) => tracing::error!(scope, ?name, %error, "cannot apply a stored breaker"),
    }
}
