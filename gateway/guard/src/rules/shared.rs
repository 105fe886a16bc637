//! The part of a ledger that replicas share, and its stored form.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::ledger::{LoadError, Receipt, check_version, millis};
use super::limit::{Abandoned, Limit};
use super::overrides::{Override, Overrides, TooManyOverrides};

const FORMAT_VERSION: u32 = 1;

/// Half of what an apiserver allows for the annotations of an object.
pub(super) const BYTES_MAX: usize = 128 << 10;

/// The longest that a list of objects is stored. Fewer are kept if they do not fit.
const LISTED_MAX: usize = 1000;

/// The keys of admin requests that are remembered. A command reaches all replicas within seconds.
const KEYS_MAX: usize = 64;

/// Deletion counts, latches and overrides.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SharedState {
    version: u32,
    /// Chosen when the state is created. A replica that knew another one adds what it knew.
    pub(super) id: String,
    /// Grows with each write, so that an apiserver takes none for a no-op.
    pub(super) serial: u64,
    pub(super) limits: BTreeMap<String, Limit>,
    pub(super) overrides: Overrides,
    keys: VecDeque<String>,
}

/// What a reset found.
pub(crate) struct Reset {
    pub(crate) was_latched: bool,
    pub(crate) abandoned: Vec<Abandoned>,
}

impl SharedState {
    pub(crate) fn new(id: u64) -> Self {
        SharedState {
            version: FORMAT_VERSION,
            id: format!("{id:016x}"),
            ..SharedState::default()
        }
    }

    pub(crate) fn decode(text: &str) -> Result<Self, LoadError> {
        check_version(text.as_bytes(), FORMAT_VERSION)?;
        Ok(serde_json::from_str(text)?)
    }

    /// The next version to store. It drops detail until it fits, but never a count or a latch.
    /// `None` if even those do not fit.
    pub(crate) fn encode(&mut self, now: Duration) -> Option<String> {
        self.serial = self.serial.wrapping_add(1);
        let mut listed = LISTED_MAX;
        while listed > 0 {
            for limit in self.limits.values_mut() {
                limit.shorten(listed, millis(now));
            }
            self.overrides.shorten(listed);
            let text = serde_json::to_string(self).expect("all keys are strings");
            if text.len() <= BYTES_MAX {
                return Some(text);
            }
            listed = listed * 3 / 4;
        }
        None
    }

    pub(crate) fn expire(&mut self, now: Duration) {
        let now = millis(now);
        self.limits.values_mut().for_each(|it| it.prune(now));
        self.limits.retain(|_, limit| !limit.is_empty());
        self.overrides.expire(now);
    }

    /// Gives back what a request was charged.
    pub(crate) fn refund(&mut self, receipt: &Receipt) {
        receipt.refund(&mut self.limits, &mut self.overrides);
    }

    /// Adds an override, once for each key.
    pub(crate) fn grant(&mut self, key: &str, grant: Override) -> Result<(), TooManyOverrides> {
        let key = format!("override {key}");
        if !self.keys.contains(&key) {
            self.overrides.renew(grant)?;
            self.remember(key);
        }
        Ok(())
    }

    /// Resets a limit, once for each key. `None` for a repeat.
    pub(super) fn reset(&mut self, key: &str, guard: &str, now: u64) -> Option<Reset> {
        let key = format!("reset {guard} {key}");
        if self.keys.contains(&key) {
            return None;
        }
        self.remember(key);
        let limit = self.limits.entry(guard.to_owned()).or_default();
        limit.reset_ms = now;
        Some(Reset {
            was_latched: limit.reset().is_some(),
            abandoned: std::mem::take(&mut limit.abandoned),
        })
    }

    fn remember(&mut self, key: String) {
        self.keys.push_back(key);
        self.keys.drain(..self.keys.len().saturating_sub(KEYS_MAX));
    }
}
