//! What survives a restart: totals, history and baselines of the clients with details.
//!
//! Later releases must keep reading every version; `state-v1.json` is the test for this one.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::client::{Client, Detail, Mean};
use super::counts::Counts;
use super::engine::{DETAILED_MAX, Engine};
use super::forecast::DailyPeaks;
use super::history::History;

const VERSION: u32 = 1;

/// Why a saved state cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum StateError {
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
    #[error("it has version {0}, and this release reads version {VERSION}")]
    Version(u32),
}

#[derive(Serialize, Deserialize)]
pub(super) struct State {
    version: u32,
    history: History,
    days: DailyPeaks,
    clients: Vec<SavedClient>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SavedClient {
    name: Arc<str>,
    first_seen: u64,
    last_seen: u64,
    weight: f64,
    totals: Counts,
    mean: Mean,
    history: History,
}

impl State {
    pub(super) fn of(engine: &mut Engine) -> Self {
        engine.advance_histories();
        let save = |client: &Client| {
            Some(SavedClient {
                history: client.detail.as_ref()?.timeline.history.clone(),
                name: Arc::clone(&client.name),
                first_seen: client.first_seen,
                last_seen: client.last_seen,
                weight: client.weight,
                totals: client.meter.totals,
                mean: client.mean,
            })
        };
        State {
            version: VERSION,
            history: engine.total.timeline.history.clone(),
            days: engine.total.days.clone(),
            clients: engine.clients.iter().filter_map(save).collect(),
        }
    }

    pub(super) fn parse(bytes: &[u8]) -> Result<Self, StateError> {
        #[derive(Deserialize)]
        struct Header {
            version: u32,
        }
        let Header { version } = serde_json::from_slice(bytes)?;
        if version != VERSION {
            return Err(StateError::Version(version));
        }
        Ok(serde_json::from_slice(bytes)?)
    }

    pub(super) fn restore(self, engine: &mut Engine, now: u64) {
        engine.total.timeline.history = self.history;
        engine.total.days = self.days;
        for saved in self.clients.into_iter().take(DETAILED_MAX) {
            let mut client = Client::new(saved.name, now);
            client.first_seen = saved.first_seen;
            client.last_seen = saved.last_seen;
            client.weight = saved.weight;
            client.meter.totals = saved.totals;
            client.mean = saved.mean;
            client.detail = Some(Detail::new(saved.history));
            engine.add(client);
        }
        engine.first_second = now;
        engine.resume(now);
        let is_initial = !engine.find_baselines();
        for client in &mut engine.clients {
            client.is_initial = is_initial;
        }
    }
}
