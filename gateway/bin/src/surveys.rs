//! Remembers which resources the objects of a kind own, so that a series of deletions lists every
//! resource only once. No I/O.
//!
//! Data never depends on a survey's age: each search lists it and its owners again, and an owner of
//! another kind ends the survey.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::error::SaveError;
use crate::object::Resource;
use crate::recent::{Key, Recent};

/// Kinds, in each namespace, whose objects are being deleted. A survey names a few resources.
const SURVEYS_MAX: usize = 4096;

const VALID_FOR: Duration = Duration::from_secs(60);

/// Some controllers delete cluster-scoped objects all day, and each survey reads the whole cluster.
const CHURN_VALID_FOR: Duration = Duration::from_secs(10 * 60);

/// An owner that was younger than this may have got its first dependents after the survey.
const OWNER_AGE_MIN: Duration = Duration::from_secs(5);

/// The result of one search of all resources.
#[derive(Clone)]
pub(crate) struct Survey {
    /// When it began, since the Unix epoch.
    pub(crate) time: Duration,
    /// Those that had a descendant of any object of the kind, and those of `owner_kinds`.
    pub(crate) resources: Vec<Resource>,
    /// The kinds that owned an object of `resources`.
    pub(crate) owner_kinds: HashSet<Key>,
    /// Why there may be more.
    pub(crate) failure: Option<SaveError>,
}

impl Survey {
    /// Whether it applies to an owner that was `created` then.
    pub(crate) fn covers(&self, created: Duration, is_churn: bool, now: Duration) -> bool {
        let age = now.abs_diff(self.time);
        match is_churn {
            true => age < CHURN_VALID_FOR,
            false => age < VALID_FOR && created.saturating_add(OWNER_AGE_MIN) <= self.time,
        }
    }
}

/// Locked during a survey, so that concurrent deletions share it.
type Slot = Arc<tokio::sync::Mutex<Option<Survey>>>;

pub(crate) struct Surveys(Mutex<Recent<Slot>>);

impl Surveys {
    pub(crate) fn new() -> Self {
        Surveys(Mutex::new(Recent::new(SURVEYS_MAX, CHURN_VALID_FOR)))
    }

    pub(crate) fn slot(&self, subject: impl std::hash::Hash, now: Duration) -> Slot {
        let (key, mut slots) = (Key::of(subject), self.0.lock());
        let slot = slots.get(key).cloned().unwrap_or_default();
        slots.insert(key, Arc::clone(&slot), now);
        slot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_survey_covers_older_owners_for_a_minute_and_churn_for_ten() {
        let at = Duration::from_secs;
        let survey = Survey {
            time: at(1000),
            resources: Vec::new(),
            owner_kinds: HashSet::new(),
            failure: None,
        };
        assert!(survey.covers(at(900), false, at(1059)));
        assert!(!survey.covers(at(900), false, at(1060)));
        assert!(!survey.covers(at(999), false, at(1001)));
        assert!(survey.covers(at(1500), true, at(1599)));
        assert!(!survey.covers(at(900), true, at(1600)));
    }
}
