//! Checks that restored workloads can start. An apiserver accepts a workload whose pods cannot.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};
use serde_json::Value;
use sluice_kube::fields::{is_terminating, items, text};

use super::batch::Key;
use super::plan::{DEPLOYMENT, Plan, REPLICA_SET, STATEFUL_SET, Step};
use super::prepare::Skip;
use super::report::{Item, Note, Report, RestoreOutcome};
use super::rollout::{has_pods, has_replicas};
use super::session::Session;
use super::step::CONCURRENCY;

fn is_back(item: &Item) -> bool {
    matches!(
        item.outcome,
        RestoreOutcome::Restored | RestoreOutcome::Skipped(Skip::Exists)
    )
}

fn add_note(report: &mut Report, key: &Key, note: Note) {
    let item = report.items.get_mut(key);
    if let Some(item) = item.filter(|it| !it.notes.contains(&note)) {
        item.notes.push(note);
    }
}

/// Notes what pods need that is neither in the plan nor in the cluster.
pub(super) async fn note_missing(session: &Session<'_>, plan: &Plan, report: &mut Report) {
    let mut users = BTreeMap::new();
    for step in plan.steps() {
        let key = &step.entry.key;
        let is_back = report.items.get(key).is_some_and(is_back);
        for reference in &step.references {
            if is_back && reference.is_required && !plan.keys.contains(&reference.key) {
                let new = || (reference.path(), Vec::new());
                let (_, keys) = users.entry(&reference.key).or_insert_with(new);
                keys.push(key);
            }
        }
    }
    let reads = users
        .into_iter()
        .map(|(used, (path, users))| async move { (used, users, session.get(path).await) });
    let mut reads = stream::iter(reads).buffered(CONCURRENCY);
    while let Some((used, users, live)) = reads.next().await {
        // The user may lack the right to read it, which says nothing about the object.
        if live.is_ok_and(|it| it.as_ref().is_none_or(is_terminating)) {
            for key in users {
                add_note(report, key, Note::Lacks(used.clone()));
            }
        }
    }
}

/// Waits until each workload that had pods has one again. Admission may reject them now, as it
/// does after a quota or a Pod Security level was tightened.
pub(super) async fn wait_for_pods(session: &Session<'_>, plan: &Plan, report: &mut Report) {
    let is_awaited = |step: &&Step| {
        let key = &step.entry.key;
        let item = report.items.get(&step.entry.key);
        matches!(key.group_kind(), DEPLOYMENT | REPLICA_SET | STATEFUL_SET)
            && step.revision_of.is_none()
            && item.is_some_and(|it| is_back(it) && !it.needs_attention())
            && step.entry.object().is_some_and(|it| has_pods(&it))
    };
    let mut awaited: Vec<&Step> = plan.steps().filter(is_awaited).collect();
    session.made_progress();
    loop {
        let reads = awaited.iter().map(|&step| async move {
            let live = session.get(step.entry.path()).await.ok()??;
            (has_replicas(&live) && !has_pods(&live)).then(|| (step, Note::NoPods(cause(&live))))
        });
        let without: Vec<_> = stream::iter(reads).buffered(CONCURRENCY).collect().await;
        let without: Vec<_> = without.into_iter().flatten().collect();
        if without.len() < awaited.len() {
            session.made_progress();
        }
        let Some((step, note)) = without.first() else {
            return;
        };
        if !session.wait(&format!("{}: {note}", step.entry.key)).await {
            for (step, note) in without {
                add_note(report, &step.entry.key, note);
            }
            return;
        }
        awaited = without.into_iter().map(|it| it.0).collect();
    }
}

fn cause(workload: &Value) -> String {
    let mut conditions = items(workload, "/status/conditions").iter();
    let failure = conditions.find(|it| text(it, "/type") == "ReplicaFailure");
    let message = failure.map_or("see `kubectl describe`", |it| text(it, "/message"));
    message.to_owned()
}
