//! The profile of one client: a small record for all, and details for the heavier ones.

use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::sync::Arc;

use foldhash::quality::RandomState;
use serde::{Deserialize, Serialize};

use super::anomaly::{Excess, Flag, LINGER};
use super::counts::{Counts, Meter, Step, WINDOW};
use super::engine::Settings;
use super::history::{HOUR, History, Level};
use super::pods::Pods;
use super::report::Basis;
use super::row::{Period, Row, RowKey, Sources, cut};
use super::sample::{Phase, Sample};
use super::timeline::Timeline;

/// The garbage collector lists and watches every resource, of which a large cluster has hundreds.
const ROWS_MAX: usize = 1024;
const AGENTS_MAX: usize = 8;

/// More than a gateway serves. A log can name any number.
const CLUSTERS_MAX: usize = 512;

/// How long a client must have been seen before its mean is a baseline.
const OBSERVED_MIN: f32 = 60.0;

/// How long an abnormal load lasts before it is learned as normal.
const ACCEPTED_AFTER: u64 = HOUR;

/// The same for a client that appeared before anybody had a baseline. When a gateway first starts,
/// or a log begins, its heaviest client is flagged for what is probably its ordinary load.
const INITIAL_ACCEPTED_AFTER: u64 = 600;

/// The mean follows a load that rises slowly. So a load is also compared with the mean of between
/// one and two such periods ago, and a client is new for two of them.
const LOOK_BACK: u64 = 900;

/// A load of so many times the usual one may be the start of a flood.
const ELEVATED_FACTOR: f32 = 2.0;

/// A client's mean load at two earlier times.
#[derive(Clone, Copy)]
struct Earlier {
    older: f32,
    newer: f32,
    newer_at: u64,
}

/// The mean of about the last hour, without the times in which the client was flagged.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Mean {
    level: Level,
    seconds: f32,
    /// The first second that is not included yet.
    #[serde(skip)]
    pub(super) next: u64,
}

impl Mean {
    /// Includes the idle time before `second`.
    pub(super) fn idle_until(&mut self, second: u64) {
        let idle = second.saturating_sub(self.next) as f32;
        self.next = self.next.max(second);
        if idle > 0.0 {
            // The mean is arithmetic until it covers an hour, and exponential after that.
            let filling = idle.min(HOUR as f32 - self.seconds).max(0.0);
            let kept =
                self.seconds / (self.seconds + filling) * ((filling - idle) / HOUR as f32).exp();
            self.level.rate *= kept;
            self.level.load *= kept;
            self.seconds = (self.seconds + idle).min(HOUR as f32);
        }
    }

    fn add(&mut self, second: u64, step: Step) {
        if second < self.next {
            return;
        }
        self.idle_until(second);
        self.next = second + 1;
        self.seconds = (self.seconds + 1.0).min(HOUR as f32);
        self.level.rate += (step.requests - self.level.rate) / self.seconds;
        self.level.load += (step.load - self.level.load) / self.seconds;
    }
}

#[derive(Default)]
pub(super) struct Client {
    pub(super) name: Arc<str>,
    pub(super) meter: Meter,
    pub(super) mean: Mean,
    earlier: Option<Earlier>,
    /// It appeared recently, among clients that were known already.
    pub(super) is_new: bool,
    /// It appeared before any client had a baseline.
    pub(super) is_initial: bool,
    pub(super) first_seen: u64,
    pub(super) last_seen: u64,
    /// The load so far, fading over hours. It decides what is evicted.
    pub(super) weight: f64,
    /// Whether the engine closes its seconds.
    pub(super) is_active: bool,
    pub(super) flag: Option<Box<Flag>>,
    pub(super) detail: Option<Box<Detail>>,
}

type Rows = HashMap<u64, Box<Row>, RandomState>;

#[derive(Default)]
pub(super) struct Detail {
    /// By the hash of the key, so that a lookup builds no strings.
    pub(super) rows: Rows,
    /// The most recently used comes first.
    pub(super) agents: Vec<Agent>,
    pub(super) sources: Sources,
    pub(super) pods: Pods,
    pub(super) clusters: HashMap<Box<str>, Box<Meter>, RandomState>,
    stored: Period,
    pub(super) timeline: Timeline,
}

/// A user agent of a client.
pub(super) struct Agent {
    pub(super) name: Box<str>,
    pub(super) requests: u64,
}

/// How a client's flag changed in a second.
pub(super) enum Change {
    Raised,
    Cleared(Box<Flag>),
}

impl Client {
    pub(super) fn new(name: Arc<str>, second: u64) -> Self {
        Client {
            name,
            mean: Mean {
                next: second,
                ..Mean::default()
            },
            first_seen: second,
            last_seen: second,
            ..Client::default()
        }
    }

    /// How much it is worth keeping. A client that is busy now counts as if it had been for hours.
    pub(super) fn score(&self, second: u64) -> f64 {
        const BUSY_LOAD: f32 = 25.0;
        const HOURS: f64 = 10.0;
        let load = self.meter.sum(second).load;
        let busy = if load >= BUSY_LOAD {
            f64::from(load)
        } else {
            0.0
        };
        self.weight + busy / WINDOW as f64 * HOURS * HOUR as f64 + self.meter.open_watches as f64
    }

    pub(super) fn baseline(&self, now: u64) -> Option<(Basis, Level)> {
        let weekly = self
            .detail
            .as_ref()
            .and_then(|it| it.timeline.history.baseline(now));
        weekly
            .map(|level| (Basis::HourOfWeek, level))
            .or_else(|| Some((Basis::Recent, self.recent(now)?)))
    }

    fn recent(&self, now: u64) -> Option<Level> {
        let mut mean = self.mean;
        mean.idle_until(now.saturating_sub(WINDOW + 1));
        (mean.seconds >= OBSERVED_MIN).then_some(mean.level)
    }

    /// The load that `second` is compared with.
    fn usual_load(&mut self, second: u64) -> Option<f32> {
        let recent = self.recent(second).map(|Level { load, .. }| {
            let first = Earlier {
                older: load,
                newer: load,
                newer_at: second,
            };
            let earlier = self.earlier.get_or_insert(first);
            if self.flag.is_none() && second.abs_diff(earlier.newer_at) >= LOOK_BACK {
                *earlier = Earlier {
                    older: earlier.newer,
                    ..first
                };
            }
            load.min(earlier.older)
        });
        let weekly = self
            .detail
            .as_ref()
            .and_then(|detail| detail.timeline.history.baseline(second));
        // Load that has become normal in the last hour is not abnormal for its hour of the week.
        weekly
            .map(|level| level.load)
            .into_iter()
            .chain(recent)
            .reduce(f32::max)
    }

    /// Accounts for a finished second, in whose window all clients made `total_load`.
    pub(super) fn close_second(
        &mut self,
        second: u64,
        total_load: f32,
        settings: &Settings,
    ) -> Option<Change> {
        let baseline = self.baseline(second).map(|(_, level)| level.load);
        if let Some(detail) = &mut self.detail {
            detail.timeline.close_second(&self.meter, second);
            detail.timeline.history.current.baseline = baseline;
        }
        let usual = self.usual_load(second);
        self.is_new &= self.flag.is_some() || second.abs_diff(self.first_seen) < 2 * LOOK_BACK;
        let find = |usual| Excess::find(&self.meter, second, usual, total_load, settings);
        let excess = find(usual).or_else(|| self.is_new.then(|| find(None)).flatten());
        let change = match excess {
            Some(excess) => self.raise(excess, second),
            None => {
                let is_over = |flag: &mut Box<Flag>| second.abs_diff(flag.last_abnormal) >= LINGER;
                self.flag.take_if(is_over).map(Change::Cleared)
            }
        };
        if let Some(detail) = &mut self.detail {
            let history = &mut detail.timeline.history;
            let load = self.meter.sum(second).load / WINDOW as f32;
            match &change {
                Some(Change::Raised) => history.discard_recent_peaks(second),
                // The flag has ended but the load has not, as when others' load hides it.
                Some(Change::Cleared(flag)) if load >= flag.peak / 2.0 => history.accept(second),
                _ => {}
            }
            history.set_elevated(usual.is_some_and(|usual| load > usual * ELEVATED_FACTOR));
        }
        let is_early = self.is_initial && baseline.is_none() && settings.accepts_initial_load_early;
        let accepted_after = if is_early {
            INITIAL_ACCEPTED_AFTER
        } else {
            ACCEPTED_AFTER
        };
        self.learn(second, accepted_after);
        change
    }

    /// Updates the mean, unless the client has been flagged for less than `accepted_after` seconds.
    fn learn(&mut self, second: u64, accepted_after: u64) {
        // Learning lags by a window, so that the start of a flood is not learned before it is seen.
        let learned = second.saturating_sub(WINDOW);
        match &self.flag {
            Some(flag) if second.saturating_sub(flag.anomaly.since) < accepted_after => {
                self.mean.next = self.mean.next.max(learned + 1);
            }
            Some(_) => {
                let rates = self.meter.sum(second).per(WINDOW as f32);
                self.earlier = None;
                self.is_new = false;
                self.mean = Mean {
                    level: Level {
                        rate: rates.requests,
                        load: rates.load,
                    },
                    seconds: OBSERVED_MIN,
                    next: learned + 1,
                };
                if let Some(detail) = &mut self.detail {
                    detail.timeline.history.accept(second);
                }
            }
            None => self.mean.add(learned, self.meter.at(learned)),
        }
    }

    fn raise(&mut self, excess: Excess, second: u64) -> Option<Change> {
        let rows = self.detail.iter().flat_map(|it| it.rows.values());
        let load = |row: &Row| row.meter.sum(second).load;
        let heaviest = || {
            rows.map(|row| &**row)
                .max_by(|a, b| load(a).total_cmp(&load(b)).then(b.name().cmp(&a.name())))
        };
        let Some(flag) = &mut self.flag else {
            self.flag = Some(Box::new(Flag {
                anomaly: excess.describe(heaviest(), second),
                peak: excess.load,
                last_abnormal: second,
            }));
            return Some(Change::Raised);
        };
        flag.last_abnormal = second;
        // The reason keeps describing the flood while it fades.
        if excess.load >= flag.peak * 0.9 {
            flag.anomaly = excess.describe(heaviest(), flag.anomaly.since);
            flag.peak = flag.peak.max(excess.load);
        }
        None
    }
}

impl Detail {
    pub(super) fn new(history: History) -> Box<Self> {
        let mut detail = Box::<Self>::default();
        detail.timeline.history = history;
        detail
    }

    pub(super) fn observe(
        &mut self,
        sample: &Sample<'_>,
        second: u64,
        totals: Counts,
        step: Step,
        is_flagged: bool,
    ) {
        let row = row_of(&mut self.rows, RowKey::of(sample));
        row.meter.add(second, totals, step);
        row.observe(sample, second, &mut self.sources);
        if step.requests > 0.0 && !sample.outcome.is_rejected {
            let mut counts = row.count_peak(sample.info, second);
            if counts.writes > 0 {
                let bytes = u32::try_from(totals.stored).unwrap_or(u32::MAX);
                counts.stored_bytes = self.stored.add(second, bytes);
            }
            self.timeline.history.add_peaks(second, counts, is_flagged);
        }
        if let Some(meter) = self.cluster_meter(cut(sample.cluster)) {
            meter.add(second, totals, step);
            sample.track_watch(&mut meter.open_watches);
        }
        if sample.phase != Phase::End {
            self.count_agent(cut(sample.agent));
            self.pods.count(sample);
        }
    }

    fn cluster_meter(&mut self, name: &str) -> Option<&mut Meter> {
        if !name.is_empty()
            && self.clusters.len() < CLUSTERS_MAX
            && !self.clusters.contains_key(name)
        {
            self.clusters.insert(name.into(), Box::default());
        }
        self.clusters.get_mut(name).map(Box::as_mut)
    }

    fn count_agent(&mut self, agent: &str) {
        let known = self.agents.iter().position(|known| *known.name == *agent);
        let at = known.unwrap_or_else(|| {
            if self.agents.len() >= AGENTS_MAX {
                self.agents
                    .sort_by_key(|known| std::cmp::Reverse(known.requests));
                self.agents.pop();
            }
            self.agents.push(Agent {
                name: agent.into(),
                requests: 0,
            });
            self.agents.len() - 1
        });
        self.agents.swap(0, at);
        if let Some(latest) = self.agents.first_mut() {
            latest.requests += 1;
        }
    }
}

pub(super) fn row_of<'a>(rows: &'a mut Rows, mut key: RowKey<'_>) -> &'a mut Row {
    let mut hash = rows.hasher().hash_one(key);
    if rows.len() >= ROWS_MAX && !rows.contains_key(&hash) {
        key = RowKey::any(key.verb);
        hash = rows.hasher().hash_one(key);
    }
    rows.entry(hash).or_insert_with(|| Box::new(Row::new(key)))
}
