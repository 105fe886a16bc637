//! Guards. CEL expressions and time zones are checked when the gateway compiles them.

use std::collections::{HashMap, HashSet};

use crate::diagnostic::Diagnostic;
use crate::guards::{ChangeWindow, DeletionLimit, Guard, Guards};
use crate::load::RuleSet;
use crate::located::Located;
use crate::selector::{Part, ResourceName, Terms};
use crate::suggest::nearest;

use super::cluster::{check_known, first_at};
use super::rate::check_list;
use super::{LOCAL_CLUSTER, Report, check_name, unmatchable};

/// A limit remembers each deletion of its period.
const DELETIONS_MAX: u32 = 100_000;

/// The fields of a container. A misspelled one would never change, and so guard nothing.
const CONTAINER_FIELDS: &str = "args command env envFrom image imagePullPolicy lifecycle \
    livenessProbe ports readinessProbe resizePolicy resources restartPolicy securityContext \
    startupProbe volumeDevices volumeMounts workingDir";

pub(super) fn check_all(rules: &RuleSet, is_whole: bool, errors: &mut Vec<Diagnostic>) {
    let mut names = HashMap::new();
    for guards in &rules.guards {
        let report = &mut Report::new(&guards.source, errors);
        let name = &guards.metadata.name;
        if let Some(first) = names.insert(name.as_str(), guards) {
            let message = format!("Guards `{}` is defined twice", **name);
            report.error(name.at, message, &first_at(first, &first.metadata.name));
        }
        let cluster = &guards.spec.cluster;
        if cluster.as_str() == LOCAL_CLUSTER {
            let message = "guards do not apply to the embedded API server";
            report.upstream_only(rules, cluster.at, message, "name an UpstreamCluster");
        } else if is_whole && **cluster != "*" {
            let advice = "write a cluster's name, or \"*\" for all";
            check_known(cluster, rules, advice, report);
        }
        check(guards, report);
    }
}

fn check(object: &Guards, report: &mut Report<'_>) {
    check_name(&object.metadata.name, report);
    let guards = &object.spec.guards;
    if guards.is_empty() {
        report.error(
            guards.at,
            "no guards",
            "give at least one, or remove the object",
        );
    }
    let mut seen = HashSet::new();
    for guard in guards.iter() {
        let name = &guard.name;
        check_name(name, report);
        if !seen.insert(name.as_str()) {
            report.error(
                name.at,
                format!("guard `{}` is given twice", **name),
                "rename one",
            );
        }
        check_type(guard, report);
        check_match(guard, report);
    }
}

fn check_type(guard: &Guard, report: &mut Report<'_>) {
    let name = &guard.name;
    match guard.types().count() {
        0 => {
            let help = "add one, such as `cascadingDelete: {}`, with the braces";
            report.error(name.at, format!("guard `{}` has no type", **name), help);
        }
        1 => {}
        _ => {
            let message = format!("guard `{}` has more than one type", **name);
            report.error(name.at, message, "write a guard for each");
        }
    }
    if let Some(limit) = &guard.deletion_limit {
        check_limit(limit, report);
    }
    if let Some(window) = &guard.change_window {
        check_window(window, report);
    }
    if let Some(cel) = &guard.cel {
        if cel.operations.is_empty() {
            report.error(
                cel.operations.at,
                "`operations` is empty",
                "list update, delete or both",
            );
        }
        if !guard
            .matches
            .resources
            .as_ref()
            .is_some_and(|it| includes_any(it))
        {
            let message = format!("guard `{}` does not say what its expression is for", **name);
            report.error(name.at, message, "list resources in `match.resources`");
        }
    }
}

fn includes_any(terms: &Terms<ResourceName>) -> bool {
    terms.iter().any(|it| !it.excludes)
}

fn check_match(guard: &Guard, report: &mut Report<'_>) {
    let matches = &guard.matches;
    check_list("users", matches.users.as_ref(), report);
    check_list("groups", matches.groups.as_ref(), report);
    check_list("namespaces", matches.namespaces.as_ref(), report);
    check_list("names", matches.names.as_ref(), report);
    if let Some(resources) = &matches.resources {
        if guard.deletion_limit.is_some() {
            let message = "a deletionLimit has its own `resources`";
            report.error(resources.at, message, "remove `match.resources`");
        } else if guard.explicit_pod_deletion.is_some() || guard.disruption_budget.is_some() {
            let message = "this guard applies to pods only";
            report.error(resources.at, message, "remove `match.resources`");
        } else if guard.fence_before_delete.is_some() {
            for term in resources.iter() {
                if term.excludes
                    || !matches!(
                        term.pattern.to_string().trim_end_matches('.'),
                        "pods" | "nodes"
                    )
                {
                    let message = "this guard applies to pods and nodes only";
                    report.error(term.at, message, "list `pods`, `nodes` or both");
                }
            }
        }
        check_resources(resources, report);
    }
    if let Some(labels) = &matches.labels {
        if labels.is_empty() {
            let help = "list key=value pairs, or set `allObjects: true`";
            report.error(labels.at, "`labels` is empty", help);
        } else if *matches.all_objects {
            report.error(
                labels.at,
                "`labels` contradicts `allObjects`",
                "keep one of them",
            );
        }
    }
}

/// A guard that never matches gives false safety, so these are errors and not warnings.
fn check_resources(resources: &Located<Terms<ResourceName>>, report: &mut Report<'_>) {
    check_list("resources", Some(resources), report);
    for term in resources.iter() {
        let written = term.pattern.to_string();
        let is_never_guarded = matches!(
            written.as_str(),
            "leases" | "leases.coordination.k8s.io" | "events" | "events." | "events.events.k8s.io"
        );
        if matches!(&term.pattern.subresource, Part::Is(it) if !it.is_empty()) {
            let help = "name the resource: a guard covers its subresources";
            report.error(term.at, format!("`{written}` is a subresource"), help);
        } else if is_never_guarded && !term.excludes {
            report.error(
                term.at,
                format!("`{written}` are never guarded"),
                "remove the entry",
            );
        } else if let Some((message, help)) = unmatchable::resource(&written) {
            report.error(term.at, message, &help);
        }
    }
}

fn check_limit(limit: &DeletionLimit, report: &mut Report<'_>) {
    check_resources(&limit.resources, report);
    if !limit.resources.is_empty() && !includes_any(&limit.resources) {
        let message = "`resources` only excludes";
        report.error(limit.resources.at, message, "list the resources to count");
    }
    report.not_zero("per", &limit.per);
    report.not_zero("peakWindow", &limit.peak_window);
    if limit.max.get().get() > DELETIONS_MAX {
        let message = format!("max is above {DELETIONS_MAX}");
        report.error(limit.max.at, message, "lower it, and shorten `per`");
    }
    if let Some(percent) = &limit.keep_percent
        && !(1..=99).contains(&percent.value)
    {
        report.error(
            percent.at,
            "keepPercent is out of range",
            "write 1 to 99, or leave it out",
        );
    }
}

fn check_window(schedule: &ChangeWindow, report: &mut Report<'_>) {
    if schedule.fields.is_empty() {
        report.error(
            schedule.fields.at,
            "`fields` is empty",
            "list fields such as image and env",
        );
    }
    for field in schedule.fields.iter() {
        let is_valid = if field.contains('.') {
            let is_key = |key: &str| {
                !key.is_empty()
                    && key
                        .chars()
                        .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
            };
            field
                .strip_prefix('.')
                .unwrap_or(field)
                .split('.')
                .all(is_key)
        } else {
            CONTAINER_FIELDS.split(' ').any(|it| it == field.as_str())
        };
        if !is_valid {
            let help = nearest(field, CONTAINER_FIELDS.split(' ')).map_or_else(
                || {
                    "write a container field such as image, or a path such as spec.replicas"
                        .to_owned()
                },
                |near| format!("did you mean `{near}`?"),
            );
            report.error(field.at, format!("`{}` is not a field", **field), &help);
        }
    }
    if schedule.windows.is_empty() {
        report.error(
            schedule.windows.at,
            "`windows` is empty",
            "give at least one",
        );
    }
    for window in schedule.windows.iter() {
        if let Some(days) = window.days.as_ref().filter(|it| it.is_empty()) {
            report.error(
                days.at,
                "`days` is empty",
                "list days, or leave it out for every day",
            );
        }
        if window.from == window.to {
            let message = "the window closes when it opens";
            report.error(
                window.to.at,
                message,
                "write 00:00 and 24:00 for a whole day",
            );
        }
    }
}
