//! Compares each watch with the ledger.
//!
//! The order of the checks matters. A duplicate event is also out of order, for example, and is
//! reported only as a duplicate.

use std::collections::HashSet;

use super::compaction::Compactions;
use super::guarantee::{Guarantee, Report};
use super::ledger::Ledger;
use super::record::{Event, History, WatchLog, WatchResponse};

pub(super) fn check(history: &History, ledger: &Ledger, report: &mut Report) {
    let compactions = Compactions::of(history);
    for log in &history.watches {
        // A watch that was never created has no guarantees.
        let Some(first) = log.first() else { continue };
        let mut checker = WatchChecker {
            log,
            first,
            ledger,
            compactions: &compactions,
            report: &mut *report,
            last: 0,
            progress: 0,
            seen: HashSet::new(),
            received: Vec::new(),
            open_fragment: None,
        };
        for response in &log.responses {
            checker.response(response);
        }
        checker.check_complete();
    }
}

struct WatchChecker<'a> {
    log: &'a WatchLog,
    /// The first revision that it must deliver.
    first: i64,
    ledger: &'a Ledger,
    compactions: &'a Compactions<'a>,
    report: &'a mut Report,
    /// The revision of the last event.
    last: i64,
    /// The revision of the last progress notification.
    progress: i64,
    seen: HashSet<(i64, &'a str)>,
    /// The events that passed the filter, start and duplicate checks, in arrival order.
    received: Vec<&'a Event>,
    /// The last revision of the previous response, if that was a fragment.
    open_fragment: Option<i64>,
}

impl<'a> WatchChecker<'a> {
    fn add(&mut self, guarantee: Guarantee, what: &str) {
        self.report.add(guarantee, format!("{}: {what}", self.log));
    }

    fn response(&mut self, response: &'a WatchResponse) {
        let before = self.last;
        for event in &response.events {
            self.event(event, response, before);
        }
        self.open_fragment = response.fragment.then_some(self.last);
        if response.is_progress() {
            self.check_progress(response.revision);
        }
        let compacted = response.compact_revision;
        if response.canceled && compacted > 0 {
            // The cancellation is valid only if such a compaction was sent, and the watch was
            // behind it.
            let highest = self.compactions.possible_at(response.at);
            let next = self.first.max(self.last.max(self.progress) + 1);
            if compacted > highest || next >= compacted {
                let what = format!(
                    "canceled for compaction to {compacted}, but it was at {next} and the compact revision is at most {highest}"
                );
                self.add(Guarantee::CompactionFloor, &what);
            }
        }
    }

    fn check_progress(&mut self, revision: i64) {
        // Compare with the requested start, not with `first`: a watch without a start revision may
        // get progress at the revision of its creation.
        if revision < self.log.start {
            let what = format!("progress at {revision}, before its start revision");
            self.add(Guarantee::WatchBookmarkable, &what);
        } else if revision < self.progress || revision < self.last {
            let what = format!(
                "progress at {revision} after {} and an event at {}",
                self.progress, self.last
            );
            self.add(Guarantee::WatchBookmarkable, &what);
        } else if revision > self.ledger.last() {
            let what = format!(
                "progress at {revision}, and the history ends at {}",
                self.ledger.last()
            );
            self.add(Guarantee::WatchBookmarkable, &what);
        }
        self.progress = self.progress.max(revision);
    }

    fn event(&mut self, event: &'a Event, response: &WatchResponse, before: i64) {
        let revision = event.kv.modified;
        if !self.log.wants(event) {
            self.add(
                Guarantee::WatchFilter,
                &format!("{event} does not match the watch"),
            );
            return;
        }
        if revision < self.first {
            let what = format!("{event} is before its start revision {}", self.first);
            self.add(Guarantee::WatchResumable, &what);
            return;
        }
        if !self.seen.insert((revision, event.kv.key.as_str())) {
            self.add(Guarantee::WatchUnique, &format!("{event} arrived twice"));
            return;
        }
        if revision < self.last {
            let what = format!("{event} arrived after an event at {}", self.last);
            self.add(Guarantee::WatchOrdered, &what);
        }
        if revision <= self.progress {
            let what = format!("{event} arrived after progress at {}", self.progress);
            self.add(Guarantee::WatchBookmarkable, &what);
        }
        if revision == before && self.open_fragment != Some(revision) {
            let what = format!("{event} arrived separately from the rest of its revision");
            self.add(Guarantee::WatchAtomic, &what);
        }
        self.last = self.last.max(revision);
        self.received.push(event);
        self.check_content(event, response);
    }

    fn check_content(&mut self, event: &Event, response: &WatchResponse) {
        let entry = self.ledger.at(event.kv.modified);
        let expected =
            entry.and_then(|entry| entry.events.iter().find(|one| one.kv.key == event.kv.key));
        let Some(expected) = expected else {
            self.add(Guarantee::WatchReliable, &format!("{event} never happened"));
            return;
        };
        let kv = &event.kv;
        let expected_kv = &expected.kv;
        let is_same = event.is_delete == expected.is_delete
            && kv.value == expected_kv.value
            && kv.lease == expected_kv.lease;
        if !is_same {
            self.add(
                Guarantee::WatchReliable,
                &format!("{event} should be {expected}"),
            );
        } else if (kv.create, kv.version) != (expected_kv.create, expected_kv.version) {
            self.add(
                Guarantee::WatchCreate,
                &format!("{event} should be {expected}"),
            );
        }
        self.check_previous(event, expected, response);
    }

    fn check_previous(&mut self, event: &Event, expected: &Event, response: &WatchResponse) {
        let revision = event.kv.modified;
        let what = |why: &str| {
            let delivered = event.prev.as_ref().map(ToString::to_string);
            let known = expected.prev.as_ref().map(ToString::to_string);
            format!("{event} has the previous value {delivered:?}, {why} {known:?}")
        };
        match (&event.prev, &expected.prev) {
            (Some(_), _) if !self.log.prev_kv => {
                self.add(
                    Guarantee::WatchPrevKv,
                    &what("which was not requested; the ledger has"),
                );
            }
            // etcd has no previous value at or below the revision that was compacted when the watch
            // started.
            (Some(_), _) if revision <= self.compactions.certain_at(self.log.opened) => {
                self.add(
                    Guarantee::WatchPrevKv,
                    &what("which was already compacted; the ledger has"),
                );
            }
            (Some(delivered), Some(known)) if delivered == known => {}
            (Some(_), _) => self.add(Guarantee::WatchPrevKv, &what("but the ledger has")),
            (None, Some(_))
                if self.log.prev_kv && revision > self.compactions.possible_at(response.at) =>
            {
                self.add(Guarantee::WatchPrevKv, &what("but the ledger has"));
            }
            (None, _) => {}
        }
    }

    /// Checks that all matching events arrived, up to the last revision that the watch must have
    /// reached.
    fn check_complete(&mut self) {
        let reached = self.last.max(self.progress);
        let end = reached.max(self.log.owed_until);
        let mut received = self.received.iter().peekable();
        let entries = self.ledger.entries.iter();
        let required = entries.filter(|entry| (self.first..=end).contains(&entry.revision));
        let required = required
            .flat_map(|entry| &entry.events)
            .filter(|event| self.log.wants(event));
        let mut missing = Vec::new();
        let mut swapped = None;
        for event in required {
            let is_match =
                |one: &&&Event| one.kv.modified == event.kv.modified && one.kv.key == event.kv.key;
            if received.next_if(|one| is_match(one)).is_some() {
                continue;
            }
            if self
                .seen
                .contains(&(event.kv.modified, event.kv.key.as_str()))
            {
                // The event arrived, but out of order.
                swapped.get_or_insert(event);
                while received
                    .next_if(|one| one.kv.modified <= event.kv.modified)
                    .is_some()
                {}
            } else {
                missing.push(event);
            }
        }
        let first_received = self
            .received
            .first()
            .map_or(i64::MAX, |event| event.kv.modified);
        if let Some(event) = swapped {
            self.add(
                Guarantee::WatchOrdered,
                &format!("{event} arrived out of order"),
            );
        }
        for event in missing {
            let (guarantee, what) = if event.kv.modified > reached {
                (Guarantee::WatchReliable, "is still missing at the end")
            } else if event.kv.modified < first_received {
                (Guarantee::WatchResumable, "is missing at the start")
            } else {
                (Guarantee::WatchReliable, "is missing")
            };
            self.add(
                guarantee,
                &format!("{event} {what}; the watch reached {reached}"),
            );
        }
    }
}
