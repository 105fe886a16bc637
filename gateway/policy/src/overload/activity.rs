//! Tells a running request that an apiserver works on from one that only waits.
//!
//! A request only waits if it has been silent while the apiserver responded to probes. What it waits
//! for does not matter. Such a request gives its seats back, and a list takes them again with its
//! next data. A waiting list may still hold its objects in the apiserver's memory, so
//! [`WaitingLists`] bounds those.

use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::HashMap;

use super::body::Progress;
use super::probes::Evidence;

/// A list that has waited for its client at this many ticks in a row is not loading the apiserver.
const STALLED_TICKS: u32 = 8;

/// A small request queues for the CPU a few times where a probe does once, but not this often.
const PROBE_MULTIPLE: u32 = 20;

/// A large list is silent while its objects are collected, and that is work.
const LARGE_SILENCE: Duration = Duration::from_millis(500);

/// The cost of the large lists of one group that may wait at each endpoint: 150 MB of responses, or
/// 15 lists of unknown size.
const WAITING_COST_MAX: u64 = 1_500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Working,
    WaitsAtApiserver,
    WaitsForClient,
}

#[derive(Debug)]
pub(super) struct Activity {
    /// Set once the response of a list is being sent.
    pub(super) progress: Option<Arc<Progress>>,
    silent_since: Instant,
    only_waits: bool,
    stalled_ticks: u32,
}

impl Activity {
    pub(super) fn new(now: Instant) -> Self {
        Activity {
            progress: None,
            silent_since: now,
            only_waits: false,
            stalled_ticks: 0,
        }
    }

    /// To be called at each tick, with the probes of the request's endpoint.
    pub(super) fn update(
        &mut self,
        evidence: Option<Evidence>,
        is_large: bool,
        now: Instant,
    ) -> Phase {
        if let Some(progress) = &self.progress {
            let is_stalled = progress.waits_for_client();
            self.stalled_ticks = if is_stalled {
                self.stalled_ticks + 1
            } else {
                0
            };
            if progress.take_has_moved() || is_stalled {
                (self.silent_since, self.only_waits) = (now, false);
            }
        }
        self.only_waits |= evidence.is_some_and(|it| self.is_shown_to_wait(it, is_large));
        if self.only_waits {
            Phase::WaitsAtApiserver
        } else if self.stalled_ticks >= STALLED_TICKS {
            Phase::WaitsForClient
        } else {
            Phase::Working
        }
    }

    fn is_shown_to_wait(&self, probes: Evidence, is_large: bool) -> bool {
        let silence = probes
            .last_sent
            .saturating_duration_since(self.silent_since);
        probes.first_sent >= self.silent_since
            && if is_large {
                // Its own work may be what slows the probes down, however long it takes.
                !probes.has_slow && silence >= LARGE_SILENCE
            } else {
                silence >= PROBE_MULTIPLE * probes.slowest
            }
    }
}

/// The cost of the large lists that wait at the apiservers, by group: a resource in one version and
/// lane. Once a group is full its further lists stay in the queue, and no other request is affected.
/// It is rebuilt at each tick from the running requests.
#[derive(Debug, Default)]
pub(super) struct WaitingLists {
    costs: HashMap<u64, u64>,
    cost_max: u64,
}

impl WaitingLists {
    pub(super) fn new(endpoints: usize) -> Self {
        WaitingLists {
            costs: HashMap::default(),
            cost_max: WAITING_COST_MAX * endpoints as u64,
        }
    }

    pub(super) fn add(&mut self, group: u64, cost: u64) {
        // The initial limit admits two lists of any size, so one alone must not fill the group.
        *self.costs.entry(group).or_default() += cost.min(WAITING_COST_MAX / 2);
    }

    pub(super) fn is_full(&self, group: u64) -> bool {
        self.costs
            .get(&group)
            .is_some_and(|it| *it >= self.cost_max)
    }
}
