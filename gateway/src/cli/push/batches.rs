//! Copies the batches of a removed replica's recycle bin to another replica.
//!
//! A bin's directory is its only index, so a running gateway finds the files by itself. The
//! originals are only read.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use indicatif::BinaryBytes;
use serde_json::Value;
use sluice_config::{RecycleBin, RecycleBinMode, RuleSet, Sourced};
use sluice_core::runtime::clock;
use sluice_ctl::AdminClientError;
use sluice_recycle_bin::Store;

use super::POLL_INTERVAL;
use super::plan::Plan;
use super::transfer::TransferError;
use crate::cli::fleet::Replica;
use crate::direct_api::{items, strings, text};

/// Takes the directory of all bins, and prints `SECONDS BYTES ./CLUSTER/BATCH-PART.jsonl` for each
/// deletion that was saved to its end. It fails if it may not look.
const LIST: &str = r#"path=$1
until [ -e "$path" ]; do path=$(dirname "$path"); done
cd "$path"
[ "$path" = "$1" ] || exit 0
find . >/dev/null
LC_ALL=C grep -rlZ --include="*.jsonl" "^{\"end\":" . | xargs -0r stat -c "%Y %s %n""#;

/// A gateway may rest between two scans of a large bin.
const LISTED_TIMEOUT: Duration = Duration::from_secs(30);

/// A batch that expires within this time may be gone before it is seen at the other replica.
const EXPIRY_MARGIN: Duration = Duration::from_secs(600);

/// A file takes whole blocks of a bin's size.
const BLOCK_BYTES: u64 = 4096;

/// Enough to see what is at stake. `sluice bin list --server` has the others.
const BATCHES_SHOWN: usize = 10;

/// Why the batches cannot be moved.
#[derive(Debug, thiserror::Error)]
pub(super) enum MoveError {
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error("its gateway lists batches that are not in {}", .0.display())]
    Elsewhere(PathBuf),
    #[error("no other replica responds")]
    NoTarget,
    #[error(
        "the bin of {cluster} on {target} would hold {}, and may then evict batches; raise its maxSize by half or more",
        BinaryBytes(*bytes)
    )]
    NoRoom {
        cluster: String,
        target: String,
        bytes: u64,
    },
    #[error("{0} has the files, but does not list the batches {1}")]
    NotListed(String, String),
    #[error(transparent)]
    Admin(#[from] AdminClientError),
}

#[derive(Default)]
struct Batch {
    cluster: String,
    bytes: u64,
    /// When its last deletion was saved, since the epoch.
    saved_at: Duration,
}

/// The batches on one host's disk, by their IDs.
pub(super) struct Share(BTreeMap<String, Batch>);

/// The bin that applies to a cluster, unless that is off.
pub(super) fn active_bin<'a>(rules: &'a RuleSet, cluster: &str) -> Option<&'a Sourced<RecycleBin>> {
    let named = |name: &str| rules.bins.iter().find(|bin| *bin.spec.cluster == name);
    let bin = named(cluster).or_else(|| named("*"));
    bin.filter(|bin| bin.spec.mode != RecycleBinMode::Off)
}

/// A replica's own list of its batches.
pub(super) async fn listed(replica: &Replica) -> Result<Vec<Value>, AdminClientError> {
    let list = replica.get("/admin/v1/bin").await?;
    Ok(items(&list, "/items").to_vec())
}

/// The first few batches of a list, each on a line of its own.
pub(super) fn describe(batches: &[Value]) -> String {
    let line = |batch: &Value| {
        let [id, time, user] = ["/id", "/time", "/user"].map(|field| text(batch, field));
        format!(
            "\n{id} {time} {user} {}",
            strings(batch, "/names").join(",")
        )
    };
    let mut lines: String = batches.iter().take(BATCHES_SHOWN).map(line).collect();
    if batches.len() > BATCHES_SHOWN {
        lines += &format!("\nand {} more", batches.len() - BATCHES_SHOWN);
    }
    lines
}

impl Share {
    pub(super) async fn read(source: &Plan<'_>) -> Result<Self, MoveError> {
        let bins = Store::parent_directory(&source.state_dir(&source.before));
        let printed = source.transfer.shell(LIST, std::slice::from_ref(&bins))?;
        let mut share = Share(BTreeMap::new());
        for line in printed.lines() {
            share.add(line);
        }
        // A container may have its state at another path than its host.
        if share.0.is_empty()
            && listed(source.replica)
                .await
                .is_ok_and(|all| !all.is_empty())
        {
            return Err(MoveError::Elsewhere(bins));
        }
        Ok(share)
    }

    /// A line that is not that of a deletion's file adds nothing.
    fn add(&mut self, line: &str) -> Option<()> {
        let (seconds, rest) = line.split_once(' ')?;
        let (bytes, path) = rest.split_once(" ./")?;
        let (cluster, file) = path.split_once('/')?;
        let (id, _) = file.split_once('-')?;
        let saved_at = Duration::from_secs(seconds.parse().ok()?);
        let bytes: u64 = bytes.parse().ok()?;
        let batch = self.0.entry(id.to_owned()).or_default();
        cluster.clone_into(&mut batch.cluster);
        batch.bytes += bytes.next_multiple_of(BLOCK_BYTES);
        batch.saved_at = batch.saved_at.max(saved_at);
        Some(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Such as `2 batches`.
    pub(super) fn count(&self) -> String {
        match self.0.len() {
            1 => "1 batch".to_owned(),
            count => format!("{count} batches"),
        }
    }

    /// As [`describe`], with only the IDs.
    pub(super) fn describe(&self) -> String {
        describe(&Vec::from_iter(
            self.0.keys().map(|id| serde_json::json!({"id": id})),
        ))
    }

    /// Whether no class of callers would lose a batch at the target.
    pub(super) fn check_room(&self, target: &Target<'_>, rules: &RuleSet) -> Result<(), MoveError> {
        let clusters = BTreeSet::from_iter(self.0.values().map(|batch| &batch.cluster));
        for cluster in clusters {
            let moved = self.0.values().filter(|batch| batch.cluster == *cluster);
            // An earlier push may have copied some.
            let own = target.batches.iter().filter(|batch| {
                text(batch, "/cluster") == cluster && !self.0.contains_key(text(batch, "/id"))
            });
            let bytes = moved
                .map(|batch| batch.bytes)
                .chain(own.map(bytes_of))
                .sum();
            // People's deletions may fill three quarters.
            if active_bin(rules, cluster)
                .is_some_and(|bin| bytes > bin.spec.max_size.bytes() / 4 * 3)
            {
                return Err(MoveError::NoRoom {
                    cluster: cluster.clone(),
                    target: target.plan.replica.name.clone(),
                    bytes,
                });
            }
        }
        Ok(())
    }

    /// Succeeds once the target's gateway lists each batch that a bin with these rules keeps.
    pub(super) async fn copy(
        &self,
        source: &Plan<'_>,
        target: &Plan<'_>,
        rules: &RuleSet,
    ) -> Result<(), MoveError> {
        let bins = Store::parent_directory(&source.state_dir(&source.before));
        let transfer = &source.transfer;
        transfer.copy_directory(&bins, &target.transfer, &target.state_dir(&target.after))?;
        let is_kept = |batch: &Batch| {
            let age = clock::wall().saturating_sub(batch.saved_at);
            let keep_for = active_bin(rules, &batch.cluster).map(|bin| bin.spec.keep_for.get());
            keep_for.is_some_and(|keep_for| age + EXPIRY_MARGIN < keep_for)
        };
        let kept = self.0.iter().filter(|(_, batch)| is_kept(batch));
        let mut missing = BTreeSet::from_iter(kept.map(|(id, _)| id.as_str()));
        let began = clock::now();
        loop {
            for batch in listed(target.replica).await? {
                missing.remove(text(&batch, "/id"));
            }
            if missing.is_empty() {
                return Ok(());
            }
            if clock::since(began) >= LISTED_TIMEOUT {
                let ids = Vec::from_iter(missing.into_iter().take(BATCHES_SHOWN)).join(", ");
                return Err(MoveError::NotListed(target.replica.name.clone(), ids));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn bytes_of(batch: &Value) -> u64 {
    batch.get("bytes").and_then(Value::as_u64).unwrap_or(0)
}

/// The replica that gets the batches.
pub(super) struct Target<'a> {
    pub(super) plan: &'a Plan<'a>,
    batches: Vec<Value>,
}

impl<'a> Target<'a> {
    /// The one with the emptiest bin, among those that respond or that this push starts.
    pub(super) async fn choose(plans: &'a [Plan<'a>]) -> Result<Self, MoveError> {
        let mut candidates = Vec::new();
        for plan in plans {
            let is_new = plan.installation.is_some() && !plan.was_responding;
            let batches = listed(plan.replica).await.ok();
            let batches = batches.or_else(|| is_new.then(Vec::new));
            candidates.extend(batches.map(|batches| Target { plan, batches }));
        }
        let used = |target: &Target<'_>| target.batches.iter().map(bytes_of).sum::<u64>();
        let emptiest = candidates.into_iter().min_by_key(used);
        emptiest.ok_or(MoveError::NoTarget)
    }
}
