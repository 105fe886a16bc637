//! Validates rate rules. The `shadow` module finds unreachable ones.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use crate::diagnostic::Diagnostic;
use crate::load::{RuleSet, Sourced};
use crate::located::Located;
use crate::rate::{KeyField, Match, Mode, RateRule, RateRules};
use crate::selector::{Covers, Terms, VerbName};
use crate::suggest::nearest;
use crate::units::TimeSpan;

use super::cluster::{check_known, first_at};
use super::{LOCAL_CLUSTER, Report, check_name};

pub(super) fn check(rates: &RateRules, report: &mut Report<'_>) {
    check_name(&rates.metadata.name, report);
    let rules = &rates.spec.rules;
    if rules.is_empty() {
        report.error(
            rules.at,
            "no rules",
            "give at least one, or remove the object",
        );
    }
    let mut seen: HashSet<&str> = HashSet::new();
    for rule in rules.iter() {
        check_name(&rule.name, report);
        if !seen.insert(&rule.name) {
            let message = format!("rule `{}` is given twice", *rule.name);
            report.error(
                rule.name.at,
                message,
                "rename one: the name identifies a rule's state across reloads",
            );
        }
        check_limits(rule, report);
        check_continue(rule, report);
        check_send_to(rule, report);
        check_match(&rule.matches, rule, report);
    }
    check_shares(rules, report);
}

fn check_limits(rule: &RateRule, report: &mut Report<'_>) {
    let name = &rule.name;
    let has_limit = rule.has_limit();
    check_refusal(rule, has_limit, report);
    if *rule.exempt && has_limit {
        let help = "keep `exempt` or the limits";
        report.error(
            rule.exempt.at,
            format!("rule `{}` is exempt and has a limit", **name),
            help,
        );
    }
    if *rule.exempt && rule.mode == Mode::Observe {
        let message = format!("rule `{}` is exempt: there is nothing to observe", **name);
        report.error(rule.exempt.at, message, "remove `mode`");
    }
    if !*rule.exempt && !has_limit && rule.refuse.is_none() && rule.send_to.is_empty() {
        let help = "give `rate`, `cost`, `bytes`, `storedBytes`, `inFlight` or `longRunning`, or set `exempt: true`, `refuse` or `sendTo`";
        report.error(name.at, format!("rule `{}` has no limit", **name), help);
    }
    for (field, limit) in [("bytes", &rule.bytes), ("storedBytes", &rule.stored_bytes)] {
        if let Some(limit) = limit.as_ref().filter(|limit| limit.per_second.bytes() == 0) {
            let help = "write a size such as 10Mi, or use `refuse`";
            report.error(
                limit.per_second.at,
                format!("{field}.perSecond is zero"),
                help,
            );
        }
    }
    for key in rule.limit_keys() {
        check_key(key, report);
    }
    if let Some(rate) = &rule.rate
        && *rate.global
        && rate.burst.is_some_and(|burst| burst < rate.default_burst())
    {
        let message = format!("rule `{}` is global with a burst below perSecond", **name);
        let help =
            "raise `burst`: requests admitted by other replicas are deducted from it in batches";
        report.error(rate.global.at, message, help);
    }
    if let Some(rate) = &rule.rate
        && let Some(wait) = rate.wait.as_ref().filter(|wait| !wait.get().is_zero())
    {
        check_wait("rate.wait", wait, report);
        if *rate.global {
            let message = format!("rule `{}` is global and cannot have `wait`", **name);
            report.error(wait.at, message, "remove `wait` or `global`");
        }
    }
    check_queues(rule, report);
}

fn check_continue(rule: &RateRule, report: &mut Report<'_>) {
    let Some(continues) = &rule.continues else {
        return;
    };
    let problem = if continues.value && *rule.exempt {
        "is exempt from later rules, so it cannot continue"
    } else if continues.value && rule.refuse.is_some() {
        "refuses its requests, so it cannot continue"
    } else if !continues.value && rule.only_routes() {
        "has only `sendTo`, so it always continues"
    } else {
        return;
    };
    let message = format!("rule `{}` {problem}", *rule.name);
    report.error(continues.at, message, "remove `continue`");
}

/// Rejects global rates, for a gateway without `globalLimits`.
pub(super) fn check_none_global(rates: &RateRules, report: &mut Report<'_>) {
    for rule in rates.spec.rules.iter() {
        if let Some(rate) = rule.rate.as_ref().filter(|rate| *rate.global) {
            let name = &*rule.name;
            let message = format!(
                "rule `{name}` is global, but the configuration file has no `globalLimits`"
            );
            let help = "add it to the configuration file and restart, or remove `global`";
            report.error(rate.global.at, message, help);
        }
    }
}

/// The longest wait in a queue. Clients time out after about as long.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The longest queue. Waiting requests keep their headers in memory, a few dozen megabytes in
/// total.
const QUEUE_MAX: u32 = 10_000;

/// Checks a queue's mode, length and wait.
fn check_queues(rule: &RateRule, report: &mut Report<'_>) {
    let Some(queue) = rule.in_flight.as_ref().and_then(|it| it.queue.as_ref()) else {
        return;
    };
    if rule.mode == Mode::Observe {
        let message = format!(
            "rule `{}` is in observe mode and cannot have a queue",
            *rule.name
        );
        report.error(queue.at, message, "remove `queue`, or let the rule enforce");
    }
    check_wait("wait", &queue.wait, report);
    if queue.max.get().get() > QUEUE_MAX {
        let message = format!("queue.max is above {QUEUE_MAX}");
        report.error(
            queue.max.at,
            message,
            "lower it: rejected clients retry by themselves",
        );
    }
}

pub(super) fn check_wait(field: &str, wait: &Located<TimeSpan>, report: &mut Report<'_>) {
    report.not_zero(field, wait);
    if wait.get() > WAIT_MAX {
        let message = format!("{field} is longer than {WAIT_MAX:?}");
        report.error(wait.at, message, "shorten it: clients time out before then");
    }
}

/// Each rejection repeats the message, and clients log it.
const MESSAGE_BYTES_MAX: usize = 500;

fn check_send_to(rule: &RateRule, report: &mut Report<'_>) {
    let name = &rule.name;
    if !rule.send_to.is_empty() && rule.mode == Mode::Observe {
        let message = format!(
            "rule `{}` is in observe mode and cannot have `sendTo`",
            **name
        );
        report.error(
            rule.send_to.at,
            message,
            "remove `sendTo`, or let the rule enforce",
        );
    }
    let mut seen: Vec<&str> = Vec::new();
    for send in rule.send_to.iter() {
        let subset = &send.subset;
        if seen.contains(&subset.as_str()) {
            let message = format!("subset `{}` is given twice", **subset);
            report.error(subset.at, message, "use a weight instead");
        }
        seen.push(subset.as_str());
    }
}

/// Checks that every cluster that a rule applies to has the subsets that it routes to.
fn check_subsets(rates: &Sourced<RateRules>, rules: &RuleSet, report: &mut Report<'_>) {
    let cluster = &rates.spec.cluster;
    let sends = rates.spec.rules.iter().flat_map(|rule| rule.send_to.iter());
    for send in sends {
        let subset = &send.subset;
        if cluster.as_str() == LOCAL_CLUSTER {
            let message = "`sendTo`, but the embedded API server has no endpoints";
            report.error(subset.at, message, "remove it");
            continue;
        }
        let targets = rules.clusters.iter().filter(|target| {
            matches!(cluster.as_str(), "*") || target.metadata.name.as_str() == cluster.as_str()
        });
        // A rule for all clusters does not require the subset of the embedded API server.
        for target in targets.filter(|it| *it.metadata.name != LOCAL_CLUSTER) {
            let mut names = target.spec.subsets.iter().map(|it| it.name.as_str());
            if names.any(|name| name == subset.as_str()) {
                continue;
            }
            let owner = &*target.metadata.name;
            let message = format!("cluster `{owner}` has no subset `{}`", **subset);
            let names = target.spec.subsets.iter().map(|it| it.name.as_str());
            let help = nearest(subset, names).map_or_else(
                || "add it to `spec.subsets` of the cluster".to_owned(),
                |near| format!("did you mean `{near}`?"),
            );
            report.error(subset.at, message, &help);
        }
    }
}

/// Checks `refuse`, `message` and `share` against the rule's limits.
fn check_refusal(rule: &RateRule, has_limit: bool, report: &mut Report<'_>) {
    let name = &*rule.name;
    if let Some(refuse) = &rule.refuse
        && (has_limit || *rule.exempt)
    {
        let message = format!("rule `{name}` combines `refuse` with `exempt` or a limit");
        report.error(refuse.at, message, "keep one of them");
    }
    if let Some(message) = &rule.message {
        if rule.refuse.is_none() && !has_limit {
            let error = format!("rule `{name}` has a `message` but no limit or `refuse`");
            report.error(message.at, error, "remove it: only a rejection shows it");
        } else if message.len() > MESSAGE_BYTES_MAX {
            let error = format!("the message is longer than {MESSAGE_BYTES_MAX} bytes");
            report.error(message.at, error, "shorten it, or link to a page");
        }
    }
    if let Some(share) = &rule.share {
        check_name(share, report);
        if !has_limit {
            let message = format!("rule `{name}` has no limit to share");
            report.error(share.at, message, "remove `share`, or give a limit");
        }
    }
}

/// Checks that rules with the same `share` have equal limits.
fn check_shares(rules: &[RateRule], report: &mut Report<'_>) {
    let mut first: HashMap<&str, &RateRule> = HashMap::new();
    for rule in rules {
        let Some(share) = &rule.share else { continue };
        let other = *first.entry(share.as_str()).or_insert(rule);
        let is_same = other.rate == rule.rate
            && other.cost == rule.cost
            && other.bytes == rule.bytes
            && other.stored_bytes == rule.stored_bytes
            && other.in_flight == rule.in_flight
            && other.long_running == rule.long_running;
        if !is_same {
            let message = format!(
                "rules `{}` and `{}` share `{}` and have different limits",
                *other.name, *rule.name, **share
            );
            report.error(share.at, message, "write the same limits in both");
        }
    }
}

fn check_key(key: &Located<Vec<KeyField>>, report: &mut Report<'_>) {
    let mut seen: Vec<KeyField> = Vec::new();
    for field in key.iter() {
        if seen.contains(field) {
            report.error(
                key.at,
                format!("key field `{}` is given twice", field.as_str()),
                "",
            );
        }
        seen.push(*field);
    }
}

/// Checks that some request can match.
fn check_match(matches: &Match, rule: &RateRule, report: &mut Report<'_>) {
    let Match {
        users,
        groups,
        verbs,
        resources,
        namespaces,
        names,
        user_agents,
        non_resource_paths,
        list_shape,
        source_networks,
    } = matches;
    if let Some(networks) = source_networks.as_ref().filter(|it| it.is_empty()) {
        let help = "remove the field to match any address, or list networks";
        report.error(
            networks.at,
            "`sourceNetworks` is empty and matches nothing",
            help,
        );
    }
    if let Some(verbs) = verbs.as_ref().filter(|_| list_shape.is_some()) {
        check_list_shape_verbs(verbs, rule, report);
    }
    check_list("users", users.as_ref(), report);
    check_list("groups", groups.as_ref(), report);
    check_list("verbs", verbs.as_ref(), report);
    check_list("resources", resources.as_ref(), report);
    check_list("namespaces", namespaces.as_ref(), report);
    check_list("names", names.as_ref(), report);
    check_list("userAgents", user_agents.as_ref(), report);
    check_list("nonResourcePaths", non_resource_paths.as_ref(), report);

    for (field, list) in [
        ("users", users),
        ("groups", groups),
        ("nonResourcePaths", non_resource_paths),
    ] {
        for term in list.iter().flat_map(|list| list.iter()) {
            if term.pattern.as_str().is_empty() {
                report.error(
                    term.at,
                    format!("an empty entry of `{field}` matches nothing"),
                    "",
                );
            }
        }
    }
    // Without `resources`, the rule matches only non-resource paths, which have no namespace or
    // name.
    let is_paths_only = non_resource_paths.is_some() && resources.is_none();
    for (field, list) in [("namespaces", namespaces), ("names", names)] {
        if let (Some(list), true) = (list, is_paths_only)
            && !list.iter().any(|term| term.excludes)
            && !list
                .iter()
                .any(|term| term.pattern.as_str().trim_matches('*').is_empty())
        {
            let message = format!(
                "rule `{}` can never match: `{field}` applies only to resources, not to `nonResourcePaths`",
                *rule.name
            );
            report.error(list.at, message, "split it into two rules");
        }
    }
    if let Some(verbs) = verbs {
        let kinds = match (resources, non_resource_paths) {
            (Some(_), None) => RequestKinds::Resources,
            (None, Some(_)) => RequestKinds::Paths,
            (Some(_), Some(_)) | (None, None) => RequestKinds::Both,
        };
        check_verbs(verbs, rule, kinds, report);
    }
}

fn check_list_shape_verbs(
    verbs: &Located<Terms<VerbName>>,
    rule: &RateRule,
    report: &mut Report<'_>,
) {
    let mut included = verbs.iter().filter(|it| !it.excludes).peekable();
    if included.peek().is_some()
        && !included.any(|it| matches!(it.pattern.as_str(), "*" | "list" | "watch"))
    {
        let message = format!(
            "rule `{}` can never match: `listShape` applies only to lists",
            *rule.name
        );
        report.error(verbs.at, message, "add `list`, or remove `verbs`");
    }
}

/// Whether a rule matches requests for resources, for non-resource paths, or for both.
#[derive(Clone, Copy)]
enum RequestKinds {
    Resources,
    Paths,
    Both,
}

/// Checks that a rule for only resources, or only paths, includes a verb that they can have.
fn check_verbs(
    verbs: &Located<Terms<VerbName>>,
    rule: &RateRule,
    kinds: RequestKinds,
    report: &mut Report<'_>,
) {
    let mut included = verbs.iter().filter(|term| !term.excludes).peekable();
    if included.peek().is_none() {
        return;
    }
    let kind = match kinds {
        RequestKinds::Resources if !included.any(|term| term.pattern.is_for_resources()) => {
            "resources"
        }
        RequestKinds::Paths if !included.any(|term| term.pattern.is_for_paths()) => {
            "non-resource paths"
        }
        RequestKinds::Resources | RequestKinds::Paths | RequestKinds::Both => return,
    };
    let message = format!(
        "rule `{}` can never match: no such verb on {kind}",
        *rule.name
    );
    report.error(verbs.at, message, "the verbs are those of RBAC");
}

/// Checks that a list can match something.
pub(super) fn check_list<T: Covers + std::fmt::Display>(
    field: &str,
    list: Option<&Located<Terms<T>>>,
    report: &mut Report<'_>,
) {
    let Some(list) = list else { return };
    if list.is_empty() {
        let help = "remove the field to match any, or write what it should match";
        report.error(
            list.at,
            format!("`{field}` is empty and matches nothing"),
            help,
        );
        return;
    }
    let (excluded, included): (Vec<_>, Vec<_>) = list.iter().partition(|term| term.excludes);
    let is_out = |pattern: &T| excluded.iter().any(|out| out.pattern.covers(pattern));
    let is_nothing = if included.is_empty() {
        excluded.iter().any(|out| out.pattern.to_string() == "*")
    } else {
        included.iter().all(|term| is_out(&term.pattern))
    };
    if is_nothing {
        let help = "an excluding entry wins over an including one";
        report.error(
            list.at,
            format!("`{field}` excludes all that it includes"),
            help,
        );
    }
}

/// Checks that names are unique and references resolve, across all objects.
pub(super) fn check_all(rules: &RuleSet, is_whole: bool, errors: &mut Vec<Diagnostic>) {
    let mut names = HashMap::new();
    for rates in &rules.rates {
        let mut report = Report::new(&rates.source, errors);
        let name = &rates.metadata.name;
        if let Some(first) = names.insert(name.as_str(), rates) {
            let message = format!("RateRules `{}` is defined twice", **name);
            report.error(name.at, message, &first_at(first, &first.metadata.name));
        }
        let cluster = &rates.spec.cluster;
        if is_whole && !matches!(cluster.as_str(), "*" | LOCAL_CLUSTER) {
            let advice = "write a cluster's name, `local`, or \"*\" for all";
            check_known(cluster, rules, advice, &mut report);
        }
        if is_whole {
            check_subsets(rates, rules, &mut report);
        }
    }
}
