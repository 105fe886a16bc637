//! The checks behind `/livez`, `/readyz` and `/health`.
//!
//! Liveness only requires that reads work, because a restart does not fix a full disk. Readiness
//! also requires that the store accepts writes and is not draining.

use super::alarms;
use super::proto::etcdserverpb::AlarmType;
use super::shared::Shared;
use crate::KeyRange;
use crate::read::{Projection, Range};

const DATA_CORRUPTION: &str = "data_corruption";
const LOCAL_READ: &str = "serializable_read";
const READ: &str = "linearizable_read";
const NON_LEARNER: &str = "non_learner";
const LIVE: [&str; 1] = [LOCAL_READ];
const READY: [&str; 4] = [DATA_CORRUPTION, LOCAL_READ, READ, NON_LEARNER];

/// Why a check failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckError {
    #[error("alarm activated: CORRUPT")]
    Corrupt,
    #[error("draining")]
    Draining,
    /// The store has failed, or its replica cannot serve.
    #[error("{reason}")]
    Unavailable { reason: String },
    #[error(transparent)]
    Read(#[from] crate::Error),
}

/// A set of checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Probe {
    Live,
    Ready,
}

impl Probe {
    pub(crate) fn path(self) -> &'static str {
        match self {
            Probe::Live => "/livez",
            Probe::Ready => "/readyz",
        }
    }

    /// The names of its checks, in the order they run.
    pub(crate) fn checks(self) -> &'static [&'static str] {
        match self {
            Probe::Live => &LIVE,
            Probe::Ready => &READY,
        }
    }
}

/// Runs a check by name, and counts the result.
///
/// # Errors
/// The reason for the failure.
pub(crate) fn check(shared: &Shared, probe: Probe, name: &'static str) -> Result<(), CheckError> {
    let outcome = match name {
        DATA_CORRUPTION => corruption(shared),
        LOCAL_READ => local_read(shared),
        READ => read(shared),
        // There are no learners, so that check always passes.
        _ => Ok(()),
    };
    shared.counters.checked(probe, name, outcome.is_ok());
    outcome
}

fn corruption(shared: &Shared) -> Result<(), CheckError> {
    let all = alarms::list(shared);
    let is_corrupt = all.iter().any(|one| one.alarm() == AlarmType::Corrupt);
    if is_corrupt {
        return Err(CheckError::Corrupt);
    }
    Ok(())
}

/// Checks that the local state can be read.
pub(crate) fn local_read(shared: &Shared) -> Result<(), CheckError> {
    let query = Range {
        limit: Some(1),
        projection: Projection::KeysOnly,
        ..Range::of(KeyRange::All)
    };
    shared.store.range(&query)?;
    Ok(())
}

/// Checks that the store is readable, current and accepting writes.
pub(crate) fn read(shared: &Shared) -> Result<(), CheckError> {
    if shared.stopping.is_cancelled() {
        return Err(CheckError::Draining);
    }
    match shared.unready_reason() {
        Some(reason) => Err(CheckError::Unavailable { reason }),
        None => local_read(shared),
    }
}
