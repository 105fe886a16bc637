//! The output of `sluice bin list` and `sluice bin show`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};

use super::batch::Entry;
use crate::cli::output::{OutputFormat, printable, structured, table};

/// Keeps a row on one line.
const KINDS_SHOWN: usize = 4;

#[derive(Deserialize)]
struct List {
    items: Vec<Batch>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Batch {
    id: String,
    cluster: String,
    user: String,
    user_agent: String,
    time: String,
    objects: u64,
    kinds: BTreeMap<String, u64>,
    not_saved: u64,
    replica: Option<String>,
}

pub(super) fn batches(list: Value) -> Result<String, serde_json::Error> {
    let List { items } = serde_json::from_value(list)?;
    if items.is_empty() {
        return Ok("The recycle bin is empty.\n".to_owned());
    }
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
            it.user.clone(),
            agent.to_owned(),
            objects,
            kinds(&it.kinds),
            it.replica.clone().unwrap_or_default(),
        ]
    };
    let has_replicas = items.iter().any(|it| it.replica.is_some());
    let replica = if has_replicas { "REPLICA" } else { "" };
    let head = [
        "ID", "TIME", "CLUSTER", "USER", "AGENT", "OBJECTS", "KINDS", replica,
    ];
    Ok(table(head, &items.iter().map(row).collect::<Vec<_>>()))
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
                record.user.clone(),
                seconds(&record.time),
                missing.unwrap_or_else(|| "yes".to_owned()),
            ]
        };
        let head = ["KIND", "NAMESPACE", "NAME", "USER", "TIME", "SAVED"];
        return table(head, &entries.iter().map(row).collect::<Vec<_>>());
    }
    for Entry { key, record } in entries {
        if let Some(why) = &record.not_saved {
            eprintln!("{}", printable(&format!("{key} was not saved: {why}")));
        }
    }
    let items: Vec<Value> = entries.iter().filter_map(Entry::object).collect();
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
    structured(format, &list).unwrap_or_default()
}
