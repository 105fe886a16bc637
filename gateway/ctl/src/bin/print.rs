//! The output of `sluice bin list` and `sluice bin show`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use jiff::Timestamp;
use serde_json::{Value, json};
use sluice_core::text::printable;

use super::batch::Entry;
use super::list::{Batch, BinState};
use crate::output::{OutputFormat, note, structured, table};

/// Keeps a row on one line.
const KINDS_SHOWN: usize = 4;
const NAMES_SHOWN: usize = 3;

pub(super) fn no_batches(state: BinState, is_filtered: bool) -> &'static str {
    match state {
        BinState::Off => {
            "The recycle bin is off, so deletions are not saved. `sluice enforce bin` turns it on.\n"
        }
        BinState::On if is_filtered => "No batch matches.\n",
        BinState::On => "The recycle bin is empty.\n",
        BinState::Unknown if is_filtered => "No batch matches, or the recycle bin is off.\n",
        BinState::Unknown => "The recycle bin is empty or off.\n",
    }
}

pub(super) fn batch_table(items: &[Batch]) -> String {
    let row = |it: &Batch| {
        let objects = match it.not_saved {
            0 => it.objects.to_string(),
            missing => format!("{} ({missing} not saved)", it.objects),
        };
        let agent = it.user_agent.split(' ').next().unwrap_or_default();
        [
            it.id.clone(),
            seconds(&it.time),
            it.cluster.clone(),
            caller(&it.user, it.impersonator.as_deref()),
            agent.to_owned(),
            objects,
            kinds(&it.kinds),
            names(&it.names),
            it.replica.clone().unwrap_or_default(),
        ]
    };
    let has_replicas = items.iter().any(|it| it.replica.is_some());
    let replica = if has_replicas { "REPLICA" } else { "" };
    let head = [
        "ID", "TIME", "CLUSTER", "USER", "AGENT", "OBJECTS", "KINDS", "NAMES", replica,
    ];
    table(head, &items.iter().map(row).collect::<Vec<_>>())
}

fn caller(user: &str, impersonator: Option<&str>) -> String {
    impersonator.map_or_else(|| user.to_owned(), |it| format!("{it} as {user}"))
}

fn names(all: &[String]) -> String {
    let shown = all.iter().take(NAMES_SHOWN).map(String::as_str);
    let more = (all.len() > NAMES_SHOWN).then_some("...");
    Vec::from_iter(shown.chain(more)).join(", ")
}

/// A namespace or CRD explains the rest of its batch, so it is first.
fn kinds(counts: &BTreeMap<String, u64>) -> String {
    let mut all: Vec<_> = counts.iter().collect();
    all.sort_by_key(|(kind, count)| {
        let is_container = matches!(kind.as_str(), "Namespace" | "CustomResourceDefinition");
        Reverse((is_container, **count))
    });
    let shown = all.iter().take(KINDS_SHOWN);
    let mut parts: Vec<_> = shown.map(|(kind, n)| format!("{n} {kind}")).collect();
    if all.len() > KINDS_SHOWN {
        parts.push("...".to_owned());
    }
    parts.join(", ")
}

fn seconds(time: &str) -> String {
    let parsed = time.parse::<Timestamp>();
    parsed.map_or_else(|_| time.to_owned(), |it| format!("{it:.0}"))
}

pub(super) fn objects(entries: &[Entry], format: OutputFormat) -> String {
    if format == OutputFormat::Table {
        let row = |Entry { key, record }: &Entry| {
            let missing = record.not_saved.as_ref().map(|why| format!("no: {why}"));
            [
                key.kind.clone(),
                key.namespace.clone(),
                key.name.clone(),
                caller(&record.user, record.impersonator.as_deref()),
                seconds(&record.time),
                missing.unwrap_or_else(|| "yes".to_owned()),
            ]
        };
        let head = ["KIND", "NAMESPACE", "NAME", "USER", "TIME", "SAVED"];
        return table(head, &entries.iter().map(row).collect::<Vec<_>>());
    }
    for Entry { key, record } in entries {
        if let Some(why) = &record.not_saved {
            note(printable(&format!("{key} was not saved: {why}")));
        }
    }
    let items: Vec<Value> = entries.iter().filter_map(Entry::object).collect();
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
    structured(format, &list).unwrap_or_default()
}
