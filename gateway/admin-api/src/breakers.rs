//! The response of `GET /admin/v1/breakers`.

#![expect(missing_docs, reason = "the names are those of the JSON fields")]

use serde::{Deserialize, Serialize};
use sluice_policy::breakers::{BreakerFilter, BreakerRow};

/// What a trip does with node heartbeats and leader election.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum HeartbeatsWord {
    #[default]
    Spare,
    Stop,
}

/// An item of the list.
#[derive(Debug, Serialize, Deserialize)]
pub struct BreakerItem {
    #[serde(flatten)]
    pub row: BreakerRow,
    #[serde(flatten)]
    pub filter: BreakerFilter,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heartbeats: Option<HeartbeatsWord>,
}

impl BreakerItem {
    /// Its filter in a line; empty if it has none.
    pub fn filter_text(&self) -> String {
        let stops_heartbeats = self.heartbeats == Some(HeartbeatsWord::Stop);
        self.filter.describe(stops_heartbeats)
    }

    pub(crate) fn spares_heartbeats(&self) -> bool {
        self.row.scope != "endpoint" && self.heartbeats != Some(HeartbeatsWord::Stop)
    }
}
