//! Keeps writes from filling an apiserver's memory.
//!
//! The caller supplies readings of each apiserver. `limit` finds the free memory in one, and `ring`
//! the state of a resource's watch cache. `apiserver` decides from both whether a write of this
//! gateway's `load` has room. `budget` queues the others fairly between `clients`, and `charge`
//! follows one write.

mod apiserver;
mod budget;
mod charge;
mod clients;
mod limit;
mod load;
mod ring;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sluice_core::mode::Mode;

use super::Overload;
pub(super) use budget::Budget;
pub use charge::MemoryCharge;
pub use limit::MemoryLimit;

/// The `apiserverMemory` of an `OverloadPolicy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemorySettings {
    /// Every apiserver's limit in bytes, instead of that of its mirror pod.
    pub limit: Option<u64>,
    /// Whether writes are held back, or only counted.
    pub mode: Mode,
}

impl Default for MemorySettings {
    fn default() -> Self {
        MemorySettings {
            limit: None,
            mode: Mode::Observe,
        }
    }
}

/// The memory of a cluster's apiservers.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct MemoryStatus {
    /// Whether writes are held back: `enforce`, `observe` or `off`.
    pub mode: String,
    /// The apiservers whose limit is known.
    pub apiservers: Vec<ApiserverMemory>,
    /// The heaviest clients that were held back in the last minute, or would be in observe mode.
    pub held_clients: Vec<String>,
    /// The number of all such clients.
    pub held_count: u64,
    /// Writes that have had to wait so far.
    pub delayed: u64,
    /// Writes rejected so far.
    pub rejected: u64,
    /// Writes that would have had to wait, in observe mode.
    pub would_hold: u64,
}

impl MemoryStatus {
    /// Whether a client is held back.
    #[must_use]
    pub fn needs_attention(&self) -> bool {
        self.held_count > 0
    }
}

/// The memory of one apiserver.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ApiserverMemory {
    /// Its URL.
    pub endpoint: String,
    /// The memory at which it is killed.
    pub limit_bytes: u64,
    /// The memory in use; null without a recent reading.
    pub used_bytes: Option<u64>,
    /// Why the last reading failed.
    pub error: Option<String>,
}

/// What an apiserver's metrics say about its memory, in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryReading {
    /// The resident size of the process.
    pub resident: u64,
    /// The size to which the heap grows before the next collection ends.
    pub next_gc: u64,
    /// `GOMEMLIMIT`, which is huge unless it is set.
    pub go_limit: Option<u64>,
    /// What the last collection has left of the heap.
    pub live_heap: Option<u64>,
    /// The size of etcd's database.
    pub database: Option<u64>,
    /// The number of versions that the watch cache has ever received, by `resource[.group]`.
    pub versions: BTreeMap<String, u64>,
    /// The number of versions that it keeps, likewise.
    pub capacities: BTreeMap<String, u64>,
    /// The number of objects, likewise.
    pub objects: BTreeMap<String, u64>,
}

impl Overload {
    /// The endpoints whose memory to read now; to be called after each [`Overload::tick`]. `scraped`
    /// is one whose metrics are about to be read anyway. The caller must pass each result to
    /// [`Overload::record_memory`].
    #[must_use]
    pub fn start_memory_readings(&self, scraped: Option<&str>, now: Instant) -> Vec<Arc<str>> {
        self.memory.lock().start_readings(scraped, now)
    }

    /// Takes the memory of `endpoint`, or why it cannot be read.
    pub fn record_memory(
        &self,
        endpoint: &str,
        reading: Result<MemoryReading, impl std::error::Error>,
        now: Instant,
    ) {
        let reading = reading.map_err(|error| error.to_string());
        let mut budget = self.memory.lock();
        let apiserver = budget.apiservers.get(endpoint);
        let was_readable = apiserver.is_some_and(|apiserver| apiserver.error.is_none());
        let new_error = reading.as_ref().err().filter(|_| was_readable).cloned();
        budget.finish_reading(endpoint, reading, now);
        drop(budget);
        if let Some(error) = new_error {
            let cluster = &*self.cluster;
            tracing::warn!(
                cluster,
                endpoint,
                error,
                "cannot read an apiserver's memory"
            );
        }
    }

    /// The heavily written resources whose served versions to count now, as `resource[.group]`; to be
    /// called when a reading starts. The caller passes each count to
    /// [`Overload::record_served_versions`].
    #[must_use]
    pub fn start_version_lookups(&self, now: Instant) -> Vec<Arc<str>> {
        self.memory.lock().start_lookups(now)
    }

    /// Takes the number of versions in which `resource` is served.
    pub fn record_served_versions(&self, resource: &str, versions: u64) {
        if let Some(load) = self.memory.lock().loads.get_mut(resource) {
            load.served_versions = versions;
        }
    }

    /// Takes the `--request-timeout` in an apiserver's `/flagz`; `None` for the default or less.
    pub fn record_request_timeout(&self, timeout: Option<Duration>) {
        self.memory.lock().timeout_of_flagz = timeout;
    }

    pub(super) fn memory_status(&self, now: Instant) -> MemoryStatus {
        self.memory.lock().status(now)
    }
}
