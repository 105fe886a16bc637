//! Which batches and objects a restore takes, and which others it names.

use super::*;
use crate::bin::list::{BinState, List};
use crate::bin::neighbors::{DeletionTimes, Neighbors};

#[test]
fn a_hook_is_skipped_if_all_its_phases_are_of_a_deletion() {
    let helm = "helm.sh/hook";
    let argo = "argocd.argoproj.io/hook";
    for (annotations, is_skipped) in [
        (json!({helm: "pre-delete"}), true),
        (json!({helm: "Pre-Delete, post-delete,"}), true),
        (json!({argo: "PreDelete,PostDelete"}), true),
        (json!({helm: "post-delete", argo: "Skip"}), true),
        (json!({helm: "pre-install,pre-delete"}), false),
        (json!({argo: "PreSync, PostDelete"}), false),
        (json!({helm: ""}), false),
        (json!({"helm.sh/hook-delete-policy": "pre-delete"}), false),
    ] {
        let job = json!({"metadata": {"annotations": annotations}});
        let skip = plan(&[line("batch/Job/n/erase", &[], job)], &[]).waves[0][0].skip;
        let expected = is_skipped.then_some(Skip::DeletionHook);
        assert_eq!(skip, expected, "{annotations}");
    }
}

#[test]
fn a_deletion_hook_and_what_it_owns_come_back_only_by_name() {
    let hook = json!({"metadata": {"annotations": {"helm.sh/hook": "pre-delete"}}, "status": {}});
    let lines = [
        line("a.io/Run/n/erase", &[], hook),
        line("a.io/Run/n/step", &["a.io/v1 Run erase"], json!({})),
        line("batch/Job/n/job", &["a.io/v1 Run step"], json!({})),
        line("/Secret/n/key", &["a.io/v1 Run erase"], json!({})),
    ];
    let restored = |plan: Plan| {
        let steps = plan.steps().filter(|step| step.skip.is_none());
        Vec::from_iter(steps.map(|step| step.entry.key.name.as_str())).join(" ")
    };
    let whole = plan(&lines, &[]);
    assert!(Choices::default().undecided_kinds(&whole).is_empty());
    assert_eq!(restored(whole), "key");
    assert_eq!(restored(plan(&lines, &["Namespace/n"])), "key");
    let args = KindArgs {
        include_kind: vec!["Run".to_owned()],
        ..KindArgs::default()
    };
    let choices = Choices::from_flags(&args, &entries(&lines)).unwrap();
    assert_eq!(restored(Plan::new(entries(&lines), &[], &choices)), "key");
    let named = plan(&lines, &["Namespace/n", "Run/erase"]);
    assert_eq!(restored(named), "key erase step job");
}

#[test]
fn filters_select_only_from_a_whole_list_and_one_cluster() {
    let select = |clusters: &[&str], replica: Value| {
        let items = Vec::from_iter(clusters.iter().map(|name| json!({"cluster": name})));
        let list = List::parse(json!({"items": items, "replicas": [replica]})).unwrap();
        list.into_selection().map(|batches| batches.len())
    };
    let up = || json!({"name": "a"});
    let down = json!({"name": "a", "error": "refused"});
    assert!(matches!(select(&["prod", "prod"], up()), Ok(2)));
    assert!(matches!(select(&[], up()), Err(BinError::NoBatch)));
    let mixed = select(&["prod", "test"], up());
    assert!(matches!(mixed, Err(BinError::SeveralClusters(_))));
    let partial = select(&["prod"], down);
    assert!(matches!(partial, Err(BinError::PartialList(_))));
}

#[test]
fn the_bin_is_called_off_only_if_every_replica_says_so() {
    for (enabled, expected) in [
        (&[Some(false), Some(false)][..], "The recycle bin is off,"),
        (&[Some(false), Some(true), None], "No batch matches.\n"),
        (&[Some(false), None], "No batch matches, or"),
        (&[], "No batch matches, or"),
    ] {
        let text = crate::bin::print::no_batches(BinState::of(enabled), true);
        assert!(text.starts_with(expected), "{text}");
    }
}

#[test]
fn neighbors_are_sought_around_the_real_callers_deletions() {
    let deletion = |second: i64, user: &str, impersonator: Option<&str>| {
        let mut deletion = line("/ConfigMap/n/a", &[], json!({}));
        deletion["time"] = json!(jiff::Timestamp::from_second(second).unwrap().to_string());
        deletion["user"] = json!(user);
        deletion["impersonator"] = json!(impersonator);
        deletion
    };
    let times = DeletionTimes::of(&entries(&[
        deletion(9000, "jane", None),
        deletion(1000, "jane", None),
        deletion(1500, "root", Some("jane")),
        deletion(5000, "jane", Some("bob")),
    ]));
    assert_eq!(times.periods("jane"), [700..=1800, 8700..=9300]);
    assert!(times.periods("root").is_empty());
}

#[test]
fn many_or_unknown_neighbors_are_reported_and_no_failure() {
    let items = Vec::from_iter((0..12).map(|n| json!({"id": format!("batch{n}")})));
    let report = Report {
        neighbors: Neighbors {
            batches: List::parse(json!({"items": items})).unwrap().items,
            error: Some("replica a is not included".to_owned()),
        },
        ..Report::default()
    };
    let text = report.text();
    for part in ["batch9", "and 2 more", "other batches: replica a"] {
        assert!(text.contains(part), "{text}");
    }
    assert_eq!(report.json()["neighbors"][11], "batch11");
    assert!(!report.needs_attention());
}
