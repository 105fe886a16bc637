//! The list of batches, and the filters that select from it.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::Value;
use sluice_admin_api::replicas::missing;
use sluice_core::client_names::expand;

use super::BinError;
use super::batch::BIN;
use crate::admin_client::with_query;
use crate::fleet::Fleet;

/// Keeps a URI within the 16 KiB that HTTP/2 allows for a request's headers.
const IDS_PER_REQUEST: usize = 200;

#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct Filter {
    /// Only batches with this namespace, or an object in it.
    #[arg(short, long)]
    pub(super) namespace: Option<String>,
    /// Only batches with an object of this kind or resource.
    #[arg(long)]
    pub(super) kind: Option<String>,
    /// Only batches with an object of this name.
    #[arg(long)]
    pub(super) name: Option<String>,
    /// Only batches of this user, also under impersonation.
    #[arg(long)]
    pub(super) user: Option<String>,
    /// Only batches with a deletion since this time or age, such as 2026-03-01T14:00:00Z or 2h.
    #[arg(long, value_name = "TIME")]
    pub(super) since: Option<String>,
    /// Only batches with a deletion until this time or age.
    #[arg(long, value_name = "TIME")]
    pub(super) until: Option<String>,
}

impl Filter {
    /// The values that are given, by the name of their flag and query parameter.
    fn values(&self) -> Vec<(&'static str, String)> {
        let all = [
            ("namespace", self.namespace.clone()),
            ("kind", self.kind.clone()),
            ("name", self.name.clone()),
            ("user", self.user.as_deref().map(expand)),
            ("since", self.since.clone()),
            ("until", self.until.clone()),
        ];
        let given = all.map(|(key, value)| Some((key, value?)));
        given.into_iter().flatten().collect()
    }

    pub(super) fn path(&self) -> String {
        let values = self.values();
        with_query(BIN, values.iter().map(|(key, value)| (*key, &**value)))
    }

    /// The batches to restore, newest first.
    pub(super) async fn select(&self, fleet: &Fleet) -> Result<Vec<Batch>, BinError> {
        // An empty value matches everything, so an unset shell variable would restore the whole bin.
        if let Some((flag, _)) = self.values().iter().find(|(_, value)| value.is_empty()) {
            return Err(BinError::EmptyFilter(flag));
        }
        let path = self.path();
        match List::read(fleet, &path).await?.into_selection() {
            Err(BinError::NoBatch) if BinState::read(fleet, &path).await == BinState::Off => {
                Err(BinError::Off)
            }
            selection => selection,
        }
    }
}

/// Whether the recycle bin is on at any replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BinState {
    On,
    Off,
    /// A replica has not responded, or is of a release that does not say.
    Unknown,
}

impl BinState {
    /// Asks each replica for the list at `path`, which should be one that is known to be empty.
    pub(super) async fn read(fleet: &Fleet, path: &str) -> Self {
        let replicas = fleet.replicas().await;
        let lists = join_all(replicas.iter().map(|replica| replica.get(path))).await;
        let is_enabled = |list: Result<Value, _>| list.ok()?.get("enabled")?.as_bool();
        BinState::of(&Vec::from_iter(lists.into_iter().map(is_enabled)))
    }

    pub(super) fn of(enabled: &[Option<bool>]) -> Self {
        if enabled.contains(&Some(true)) {
            BinState::On
        } else if enabled.is_empty() || enabled.contains(&None) {
            BinState::Unknown
        } else {
            BinState::Off
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Batch {
    pub(super) id: String,
    pub(super) cluster: String,
    pub(super) user: String,
    pub(super) impersonator: Option<String>,
    pub(super) user_agent: String,
    /// Of its first deletion.
    pub(super) time: String,
    pub(super) objects: u64,
    pub(super) kinds: BTreeMap<String, u64>,
    pub(super) not_saved: u64,
    pub(super) names: Vec<String>,
    pub(super) replica: Option<String>,
}

impl Batch {
    /// Who really sent its first deletion.
    pub(super) fn caller(&self) -> &str {
        self.impersonator.as_deref().unwrap_or(&self.user)
    }
}

/// A response of all replicas.
#[derive(Default, Deserialize)]
pub(super) struct List {
    pub(super) items: Vec<Batch>,
    /// A sentence for each replica that has not responded.
    #[serde(skip)]
    pub(super) missing: Vec<String>,
}

impl List {
    pub(super) fn parse(response: Value) -> Result<Self, BinError> {
        let missing = missing(&response);
        let List { items, .. } = serde_json::from_value(response).map_err(BinError::List)?;
        Ok(List { items, missing })
    }

    pub(super) async fn read(fleet: &Fleet, path: &str) -> Result<Self, BinError> {
        List::parse(fleet.read(path).await?)
    }

    /// The batches with these IDs.
    pub(super) async fn of_ids(fleet: &Fleet, ids: &[String]) -> Result<Self, BinError> {
        let ids = Vec::from_iter(BTreeSet::from_iter(ids.iter().map(String::as_str)));
        let mut all = List::default();
        for ids in ids.chunks(IDS_PER_REQUEST) {
            let path = with_query(BIN, [("ids", ids.join(",").as_str())]);
            let mut list = List::read(fleet, &path).await?;
            // Replicas of 0.2.0 ignore the parameter.
            list.items.retain(|batch| ids.contains(&batch.id.as_str()));
            all.items.append(&mut list.items);
            all.missing.append(&mut list.missing);
        }
        all.missing.sort();
        all.missing.dedup();
        Ok(all)
    }

    /// Its batches, if they are known to be all, and belong into one cluster.
    pub(super) fn into_selection(self) -> Result<Vec<Batch>, BinError> {
        if !self.missing.is_empty() {
            return Err(BinError::PartialList(self.missing));
        }
        let clusters = BTreeSet::from_iter(self.items.iter().map(|batch| batch.cluster.clone()));
        match clusters.len() {
            0 => Err(BinError::NoBatch),
            1 => Ok(self.items),
            _ => Err(BinError::SeveralClusters(Vec::from_iter(clusters))),
        }
    }
}
