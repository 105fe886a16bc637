//! What a restore did with each object.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde_json::{Value, json};

use super::batch::Key;
use super::prepare::Skip;
use crate::cli::output::printable;

/// For each reason; `-o json` names all objects.
const NAMES_SHOWN: usize = 10;

const LOSSES: &str = "\
Restored objects have new UIDs, so tokens of a restored service account are no longer valid.
The bin holds no volume data: what was reclaimed does not come back.
";

/// How a restored object differs from the saved one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Note {
    #[error("has a new cluster IP, because {0} is not available")]
    NewIp(String),
    #[error("has a new node port, because {0} is not available")]
    NewPort(u64),
    #[error("gets a new token; the old one stays invalid")]
    NewToken,
    #[error("runs from the beginning")]
    JobRestarts,
    #[error("has lost its reference to the owner {0}, which no longer exists")]
    OwnerGone(String),
    #[error("was not deleted yet, and now refers to its restored owner")]
    Adopted,
    #[error("a controller had created it empty, and the saved settings were added")]
    AccountFilled,
    #[error("its volume {0} is gone with its data; the claim gets a new, empty volume")]
    VolumeGone(String),
    #[error("its volume {0} is gone; the claim is pending until it exists again")]
    VolumeAwaited(String),
    #[error("its reclaim policy is not Retain, so its data may be gone")]
    MaybeReclaimed,
    #[error("this Helm revision is marked {0} again")]
    Release(&'static str),
    #[error("this Helm record cannot be read and stays `uninstalling`; run `helm rollback`")]
    UnknownRelease,
}

/// Why an object was not restored.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("it was not saved: {0}")]
    NotSaved(String),
    #[error("it needs {0}, which could not be restored")]
    Needs(Key),
    #[error("it is still being deleted; check its finalizers, or raise --timeout")]
    Terminating,
    #[error("it was deleted again during the restore")]
    Vanished,
    #[error("it exists, but was not established in time; check its conditions")]
    NotEstablished,
    #[error("its volume {0} belongs to another claim")]
    VolumeTaken(String),
    #[error(
        "its volume {0} is being deleted or reclaimed; wait until it is gone, or set its reclaim \
         policy to Retain"
    )]
    VolumeReclaiming(String),
    #[error("it was created, but is not complete: {0}")]
    Unfinished(Box<Failure>),
    #[error(transparent)]
    Api(#[from] sluice_kube::Error),
}

#[derive(Debug)]
pub(super) enum Outcome {
    Restored,
    Skipped(Skip),
    Failed(Failure),
}

/// The result for one object.
#[derive(Debug)]
pub(super) struct Item {
    pub(super) outcome: Outcome,
    /// The UID that the object has now, if it exists.
    pub(super) uid: Option<String>,
    pub(super) notes: Vec<Note>,
}

impl Item {
    fn result(&self) -> (&'static str, Option<String>) {
        match &self.outcome {
            Outcome::Restored => ("restored", None),
            Outcome::Skipped(why) => ("skipped", Some(why.to_string())),
            Outcome::Failed(why) => ("failed", Some(why.to_string())),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) is_dry_run: bool,
    pub(super) items: BTreeMap<Key, Item>,
}

impl Report {
    fn count(&self, result: &str) -> usize {
        let all = self.items.values();
        all.filter(|it| it.result().0 == result).count()
    }

    pub(super) fn failures(&self) -> usize {
        self.count("failed")
    }

    pub(super) fn json(&self) -> Value {
        let item = |(key, item): (&Key, &Item)| {
            let (result, reason) = item.result();
            let notes: Vec<_> = item.notes.iter().map(Note::to_string).collect();
            json!({
                "group": key.group, "kind": key.kind, "namespace": key.namespace, "name": key.name,
                "result": result, "reason": reason, "notes": notes,
            })
        };
        json!({
            "dryRun": self.is_dry_run,
            "restored": self.count("restored"),
            "skipped": self.count("skipped"),
            "failed": self.failures(),
            "items": self.items.iter().map(item).collect::<Vec<_>>(),
        })
    }

    pub(super) fn text(&self) -> String {
        let [mut restored, mut skipped, mut failed, mut notes] = [const { Groups::new() }; 4];
        for (key, item) in &self.items {
            let (groups, title) = match &item.outcome {
                Outcome::Restored => (&mut restored, String::new()),
                Outcome::Skipped(why) => (&mut skipped, why.to_string()),
                Outcome::Failed(why) => (&mut failed, why.to_string()),
            };
            groups.entry(title).or_default().push(key);
            for note in &item.notes {
                notes.entry(note.to_string()).or_default().push(key);
            }
        }
        let [done, left, undone] = match self.is_dry_run {
            true => ["Would restore", "Would skip", "Cannot restore"],
            false => ["Restored", "Skipped", "Could not restore"],
        };
        let mut out = format!("{done}: {}\n", self.count("restored"));
        if let Some(keys) = restored.get("") {
            let _ = writeln!(out, "  {}", kinds(keys.iter().copied()));
        }
        let _ = writeln!(out, "{left}: {}", self.count("skipped"));
        write_groups(&mut out, &skipped);
        let _ = writeln!(out, "{undone}: {}", self.failures());
        write_groups(&mut out, &failed);
        if !notes.is_empty() {
            out.push_str("Notes:\n");
            write_groups(&mut out, &notes);
        }
        if !restored.is_empty() {
            out.push_str(LOSSES);
        }
        out
    }
}

/// Objects by reason.
type Groups<'a> = BTreeMap<String, Vec<&'a Key>>;

fn write_groups(out: &mut String, groups: &Groups<'_>) {
    for (reason, keys) in groups {
        for key in keys.iter().take(NAMES_SHOWN) {
            let _ = writeln!(out, "  {}", printable(&format!("{key}: {reason}")));
        }
        if let Some(rest @ 1..) = keys.len().checked_sub(NAMES_SHOWN) {
            let _ = writeln!(out, "  ... and {rest} more; -o json lists all");
        }
    }
}

/// Such as `2 ConfigMap, 1 Service`.
pub(super) fn kinds<'a>(keys: impl Iterator<Item = &'a Key>) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for key in keys {
        *counts.entry(&key.kind).or_default() += 1;
    }
    let parts = counts.iter().map(|(kind, n)| format!("{n} {kind}"));
    printable(&parts.collect::<Vec<_>>().join(", "))
}
