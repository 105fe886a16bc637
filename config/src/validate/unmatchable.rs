//! Finds terms that are well formed but can match nothing.
//!
//! In files they are only warnings, because a gateway must start with the files of an earlier
//! release.

use super::Report;
use crate::builtin::correction;
use crate::diagnostic::Diagnostic;
use crate::guards::ChangeWindow;
use crate::load::RuleSet;
use crate::selector::{Terms, VerbName};
use crate::value::Parse as _;

/// The lists of objects in the built-in workloads, Services and Nodes.
const LIST_FIELDS: &str = "containers initContainers ephemeralContainers env envFrom ports \
    volumeMounts volumes volumeClaimTemplates imagePullSecrets tolerations taints \
    topologySpreadConstraints ownerReferences";

/// What is wrong with a term of `list`, and the fix.
fn verb(term: &str, list: &[String]) -> Option<(String, String)> {
    let meant = match term {
        "post" => "create",
        "put" => "update",
        "head" => "get",
        "proxy" => return None,
        _ if term.contains('*') => return None,
        _ => {
            let error = VerbName::parse(term).err()?;
            return Some((error.to_string(), error.help()));
        }
    };
    // Beside the verb of RBAC, the method is there for the non-resource paths.
    let is_alone = list.iter().all(|other| pattern(other) != meant);
    let message = format!("verb `{term}` matches no request for a resource");
    is_alone.then(|| (message, format!("write `{meant}`")))
}

pub(super) fn resource(term: &str) -> Option<(String, String)> {
    let correct = correction(term)?;
    let message = format!("resource `{term}` matches no built-in resource");
    let help = format!("write `{correct}`, or add the group of a custom resource");
    Some((message, help))
}

fn pattern(term: &str) -> &str {
    term.strip_prefix(['-', '!']).unwrap_or(term)
}

/// Describes the first term of a command's filter that can match nothing, with the fix.
#[doc(hidden)]
#[must_use]
pub fn unmatchable_term(verbs: &[String], resources: &[String]) -> Option<String> {
    let of_verbs = verbs.iter().filter_map(|term| verb(pattern(term), verbs));
    let of_resources = resources.iter().filter_map(|term| resource(pattern(term)));
    let (message, help) = of_verbs.chain(of_resources).next()?;
    Some(format!("{message}; {help}"))
}

/// The warnings for rule files. Their resources are checked with each kind.
pub(crate) fn warnings(rules: &RuleSet) -> Vec<Diagnostic> {
    let mut found = Vec::new();
    for rates in &rules.rates {
        let report = &mut Report::new(&rates.source, &mut found);
        for rule in rates.spec.rules.iter() {
            if let (Some(verbs), None) = (&rule.matches.verbs, &rule.matches.non_resource_paths) {
                check_verbs(verbs, report);
            }
        }
    }
    for guards in &rules.guards {
        let report = &mut Report::new(&guards.source, &mut found);
        for guard in guards.spec.guards.iter() {
            if let Some(window) = &guard.change_window {
                check_fields(window, report);
            }
        }
    }
    found
}

fn check_verbs(list: &Terms<VerbName>, report: &mut Report<'_>) {
    let texts = Vec::from_iter(list.iter().map(|term| term.pattern.to_string()));
    for (term, text) in list.iter().zip(&texts) {
        if let Some((message, help)) = verb(text, &texts) {
            report.error(term.at, message, &help);
        }
    }
}

fn check_fields(window: &ChangeWindow, report: &mut Report<'_>) {
    for field in window.fields.iter() {
        let mut steps = field.split('.').zip(field.split('.').skip(1));
        let skips_index = |(key, next): &(&str, &str)| {
            LIST_FIELDS.split(' ').any(|list| list == *key) && next.parse::<usize>().is_err()
        };
        if let Some((list, _)) = steps.find(skips_index) {
            let message = format!("`{}` matches no field: `{list}` is a list", **field);
            let help =
                "write a container's field alone, such as `image`, or end the path at the list";
            report.error(field.at, message, help);
        }
    }
}
