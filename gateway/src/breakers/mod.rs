//! Breakers that operators set: applied here, saved in `stateDir`, and shared with other replicas.
//!
//! [`Manual`] holds the records. Requests never read them: they meet the breakers in [`LiveState`],
//! and the endpoint percentages in their cluster. Breakers that the process trips by itself have no
//! record, and stay local. Bounds: the open breakers that [`LiveState`] allows, and those of `record`.

mod file;
mod record;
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
use sluice_policy::flow::{BreakerFault, BreakerTerms, Heartbeats, LiveState};
use sluice_ratelimit::{Percent, Ramp};
use tokio::sync::{Notify, watch};

use file::File;
use record::Record;

pub(crate) use record::{Action, DecodeError, Records, Target, millis};

/// How long a change waits for the store before it is reported as not shared yet.
const SHARING_MAX: Duration = Duration::from_secs(2);

/// A longer reason is cut: it is stored on every replica and sent with every rejection.
const REASON_BYTES_MAX: usize = 1024;

/// See the module.
pub(crate) struct Manual {
    live: Arc<LiveState>,
    state: Mutex<State>,
    file: Option<File>,
    is_failing_to_save: AtomicBool,
    pub(crate) sharing: Option<Sharing>,
}

#[derive(Default)]
struct State {
    records: Records,
    /// Counts the changes made in this process.
    changes: u64,
    /// For each open breaker of a rule or cluster, from when a missing target closes it.
    orphan_after: BTreeMap<(Target, String), Instant>,
    has_reconciled: bool,
}

/// The link to the task that talks to the store.
#[derive(Default)]
pub(crate) struct Sharing {
    /// Wakes the task after a change.
    pub(crate) changed: Notify,
    /// The count of changes that the store has; `None` while it is unreachable.
    pub(crate) stored: watch::Sender<Option<u64>>,
}

/// How far a change got beyond this process.
#[derive(Debug, Default)]
pub(crate) struct Kept {
    pub(crate) saved: bool,
    pub(crate) shared: bool,
    pub(crate) warnings: Vec<String>,
}

impl Manual {
    /// Neither saved nor shared.
    pub(crate) fn in_memory(live: &Arc<LiveState>) -> Self {
        Manual {
            live: Arc::clone(live),
            state: Mutex::default(),
            file: None,
            is_failing_to_save: AtomicBool::new(false),
            sharing: None,
        }
    }

    /// Restores the breakers saved in `state_dir`. Blocking; writes nothing.
    pub(crate) fn open(
        live: &Arc<LiveState>,
        state_dir: Option<&Path>,
        is_shared: bool,
    ) -> Result<Arc<Self>, (PathBuf, io::Error)> {
        let manual = Manual {
            file: state_dir.map(File::new),
            sharing: is_shared.then(Sharing::default),
            ..Manual::in_memory(live)
        };
        if let Some(file) = &manual.file {
            manual.merge(&file.load().map_err(|error| (file.path.clone(), error))?);
        }
        Ok(Arc::new(manual))
    }

    /// Applies an operator's change in this process. Follow it with [`Manual::keep`].
    pub(crate) fn change(
        &self,
        scope: Target,
        name: &str,
        action: Action,
        terms: &BreakerTerms,
    ) -> Result<(), BreakerFault> {
        let mut state = self.state.lock();
        let record = state.next_record(scope, name, action, terms);
        self.apply(&record, Duration::ZERO)?;
        state.add(&record);
        let key = (scope, record.name);
        state.orphan_after.insert(key, clock::now());
        Ok(())
    }

    /// The terms of a breaker that is not closed.
    pub(crate) fn terms(&self, scope: Target, name: &str) -> Option<BreakerTerms> {
        if let Some(scope) = scope.scope() {
            return self.live.breakers().terms(scope, name, clock::now());
        }
        let state = self.state.lock();
        let record = state.records.get(scope, name)?;
        record.phase(clock::wall()).map(|_| record.terms())
    }

    /// Applies those of `others` that are newer. Returns all records, and the count of this
    /// process's changes that they include.
    pub(crate) fn merge(&self, others: &Records) -> (Records, u64) {
        let (mut state, wall) = (self.state.lock(), clock::wall());
        // Resets first, so that there is room for the trips.
        let (closed, open): (Vec<_>, Vec<_>) =
            others.iter().partition(|it| it.phase(wall).is_none());
        for record in closed {
            let known = state.records.get(record.scope, &record.name);
            let was_open = known.is_some_and(|it| it.phase(wall).is_some());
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
    pub(crate) async fn keep(self: &Arc<Self>) -> Kept {
        let (saved, shared) = tokio::join!(self.save(), self.share());
        let mut warnings = Vec::new();
        if let Err(error) = &saved {
            warnings.push(format!(
                "the change is active but not saved yet, so a restart would undo it: {error}"
            ));
        }
        if self.sharing.is_some() && !shared {
            warnings.push(
                "the change is active on this replica only, until the store of globalLimits can be \
                 written; repeat it on the other replicas"
                    .to_owned(),
            );
        }
        if self.file.is_none() && self.sharing.is_none() {
            warnings.push("a restart closes all breakers; set stateDir to keep them".to_owned());
        }
        Kept {
            saved: self.file.is_some() && saved.is_ok(),
            shared,
            warnings,
        }
    }

    /// Merges with the file, and writes it if it is behind.
    pub(crate) async fn save(self: &Arc<Self>) -> io::Result<()> {
        if self.file.is_none() {
            return Ok(());
        }
        let manual = Arc::clone(self);
        let sync = move || match &manual.file {
            Some(file) => file.sync(|saved| manual.merge(saved).0),
            None => Ok(()),
        };
        let saved = tokio::task::spawn_blocking(sync).await?;
        let was_failing = self
            .is_failing_to_save
            .swap(saved.is_err(), Ordering::Relaxed);
        if let (Err(error), false) = (&saved, was_failing) {
            tracing::error!(%error, "cannot save breakers in stateDir; a restart would lose changes");
        }
        saved
    }

    async fn share(&self) -> bool {
        let Some(sharing) = &self.sharing else {
            return false;
        };
        let wanted = Some(self.state.lock().changes);
        let mut stored = sharing.stored.subscribe();
        sharing.changed.notify_one();
        let waiting = async { stored.wait_for(|it| *it >= wanted).await.is_ok() };
        tokio::time::timeout(SHARING_MAX, waiting).await == Ok(true)
    }

    fn apply(&self, record: &Record, age: Duration) -> Result<(), BreakerFault> {
        let Some(scope) = record.scope.scope() else {
            return Ok(());
        };
        let (breakers, name, now) = (self.live.breakers(), &record.name, clock::now());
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
        let breakers = self.live.breakers();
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
    let (scope, name, action) = (record.scope.as_str(), &record.name, record.action);
    let (by, reason) = (&record.by, &record.reason);
    match applied {
        Ok(()) | Err(BreakerFault::Closed { .. }) => {
            tracing::info!(scope, ?name, ?action, ?by, ?reason, "breaker updated");
        }
        Err(error) => tracing::error!(scope, ?name, %error, "cannot apply a stored breaker"),
    }
}
