//! The shared handle to the profiles, and the audit sink that feeds them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::engine::{Counters, Engine, Settings};
use super::history::Periods;
use super::pending;
use super::query::Query;
use super::report::{ClientDetail, ClientList, RowDetail, Traffic};
use super::sample::Sample;
use super::state::State;
use crate::audit::{AdminChange, Event, Pending, Recorder, Sink};

/// The profiles; cheap to clone. Every `now` is time since the Unix epoch.
#[derive(Clone, Default)]
pub struct Profiles {
    engine: Arc<Mutex<Engine>>,
    pending: Arc<Pending>,
}

/// The rows of clients, by user name.
pub type RowsByClient = BTreeMap<String, Vec<RowDetail>>;

/// Takes audit events into the profiles.
pub struct ProfileSink(Profiles);

impl Profiles {
    /// No profiles yet.
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        let profiles = Profiles::default();
        profiles.engine.lock().settings = settings;
        profiles
    }

    /// What takes events into them.
    #[must_use]
    pub fn sink(&self) -> ProfileSink {
        ProfileSink(self.clone())
    }

    /// Adds a request.
    pub fn record(&self, sample: &Sample<'_>) {
        self.engine.lock().record(sample);
    }

    /// Lets time pass without a request, so that series go on and flags end.
    pub fn tick(&self, now: Duration) {
        let mut engine = self.engine.lock();
        engine.tick(now.as_secs());
        pending::count(&self.pending, &mut engine);
    }

    /// Also counts what `recorder` has no event for, such as the bytes of open watches. The caller
    /// must then call [`Profiles::tick`] regularly.
    pub fn follow(&self, recorder: &Recorder) {
        recorder.report_to(&self.pending);
    }

    fn query<T>(&self, now: Duration, ask: impl FnOnce(Query<'_>) -> T) -> T {
        let engine = self.engine.lock();
        ask(Query {
            engine: &engine,
            now,
        })
    }

    /// The figures for metrics.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.query(Duration::ZERO, |it| it.counters())
    }

    /// The rows of every client that has details.
    #[must_use]
    pub fn rows_by_client(&self, now: Duration) -> RowsByClient {
        self.query(now, |it| it.rows_by_client())
    }

    /// The heaviest clients.
    #[must_use]
    pub fn clients(&self, now: Duration, limit: usize) -> ClientList {
        self.query(now, |it| it.clients(limit, Periods::All))
    }

    /// As [`Profiles::clients`], but peaks leave out the periods in which a client was flagged.
    #[must_use]
    pub fn clients_without_floods(&self, now: Duration, limit: usize) -> ClientList {
        self.query(now, |it| it.clients(limit, Periods::Unflagged))
    }

    /// One client in depth.
    #[must_use]
    pub fn client(&self, now: Duration, name: &str) -> Option<ClientDetail> {
        self.query(now, |it| it.client(name))
    }

    /// The user names of the nodes that have sent a request `within` this time.
    #[must_use]
    pub fn recent_nodes(&self, now: Duration, within: Duration) -> Vec<String> {
        self.query(now, |query| query.recent_nodes(within))
    }

    /// All clients together.
    #[must_use]
    pub fn traffic(&self, now: Duration) -> Traffic {
        self.query(now, |it| it.traffic())
    }

    /// Encodes what should survive a restart.
    #[must_use]
    pub fn save(&self) -> Vec<u8> {
        let state = State::of(&mut self.engine.lock());
        serde_json::to_vec(&state).expect("all keys are strings")
    }

    /// Loads the result of [`Profiles::save`] into profiles that are still empty.
    ///
    /// # Errors
    /// Why it cannot be read. Nothing has changed then.
    pub fn restore(&self, saved: &[u8], now: Duration) -> Result<(), String> {
        let state = State::parse(saved).map_err(|error| error.to_string())?;
        state.restore(&mut self.engine.lock(), now.as_secs());
        Ok(())
    }
}

impl Sink for ProfileSink {
    fn event(&mut self, event: &Event) {
        if let Some(sample) = Sample::of_event(event) {
            self.0.record(&sample);
        }
    }

    fn admin(&mut self, _change: &AdminChange) {}

    fn flush(&mut self) {}
}
