//! Validation after decoding: contradictions within and between objects.
//!
//! All checks run, so that one pass reports every error. The loader checks that referenced files
//! exist.

mod admin;
mod advice;
mod bans;
mod cache;
mod clients;
mod cluster;
mod guards;
mod missing_match;
mod overload;
mod process;
mod rate;
mod recycle_bin;
mod shadow;
mod unmatchable;

pub(crate) use shadow::covers;
pub use unmatchable::{PatternKind, unmatchable_pattern, unmatchable_term};

use std::collections::HashMap;
use std::time::Duration;

use crate::decode::Source;
use crate::diagnostic::Diagnostic;
use crate::load::{RuleSet, Sourced};
use crate::located::{Located, Position};
use crate::process::GatewayConfig;
use crate::units::TimeSpan;

/// The reserved cluster name of the embedded API server.
pub const LOCAL_CLUSTER: &str = "local";

/// Collects the errors of one file.
pub(super) struct Report<'a> {
    source: &'a Source,
    errors: &'a mut Vec<Diagnostic>,
}

impl<'a> Report<'a> {
    fn new(source: &'a Source, errors: &'a mut Vec<Diagnostic>) -> Self {
        Report { source, errors }
    }

    fn error(&mut self, at: Position, message: impl Into<String>, help: &str) {
        let help = (!help.is_empty()).then(|| help.to_owned());
        self.errors.push(self.source.diagnostic(at, message, help));
    }

    /// Reports a document that treats `local` as an upstream cluster. Only the files in
    /// `api.upstreamDir` may do so, because the others must still load if that setting is removed.
    fn upstream_only(&mut self, rules: &RuleSet, at: Position, message: &str, help: &str) {
        match rules.upstream_dir.as_deref() {
            None => self.error(at, message, help),
            Some(dir) if self.source.file.parent() == Some(dir) => {}
            Some(dir) => {
                let message = "this directory must also load when `local` is no upstream cluster";
                self.error(at, message, &format!("move it to {}", dir.display()));
            }
        }
    }

    fn not_zero(&mut self, key: &str, span: &Located<TimeSpan>) {
        if span.get() == Duration::ZERO {
            self.error(
                span.at,
                format!("{key} is zero"),
                "write more than zero, such as 1s",
            );
        }
    }
}

/// Validates the configuration file alone.
pub(crate) fn process(config: &GatewayConfig, source: &Source, errors: &mut Vec<Diagnostic>) {
    process::check(config, &mut Report::new(source, errors));
}

/// Validates the rules alone. `is_whole` means that every object was decoded, so an unknown name is
/// an error.
pub(crate) fn rules(rules: &RuleSet, is_whole: bool, errors: &mut Vec<Diagnostic>) {
    for cluster in &rules.clusters {
        cluster::check(cluster, rules, &mut Report::new(&cluster.source, errors));
    }
    cluster::check_all(&rules.clusters, errors);
    for rates in &rules.rates {
        rate::check(rates, &mut Report::new(&rates.source, errors));
    }
    rate::check_all(rules, is_whole, errors);
    shadow::check(&rules.rates, errors);
    cache::check_all(rules, is_whole, errors);
    guards::check_all(rules, is_whole, errors);
    overload::check_all(rules, is_whole, errors);
    recycle_bin::check_all(rules, is_whole, errors);
}

/// Finds the errors that release 0.1.3 did not know, and that its rules may therefore have.
pub(crate) fn stricter(rules: &RuleSet, errors: &mut Vec<Diagnostic>) {
    bans::check_allow_lists(&rules.rates, errors);
    unmatchable::check_bans(&rules.rates, errors);
    for source in &rules.sources {
        missing_match::check(source, errors);
    }
    cache::check_exclusions(&rules.caches, errors);
    cache::check_removed_keys(&rules.caches, errors);
    recycle_bin::check_keys(rules, errors);
}

/// Finds what is valid but probably a mistake.
pub(crate) fn warnings(rules: &RuleSet) -> Vec<Diagnostic> {
    let mut found = crate::builtin::warnings(&rules.rates);
    found.extend(cache::warnings(&rules.caches));
    found.extend(bans::warnings(rules));
    found.extend(advice::warnings(&rules.rates));
    found.extend(unmatchable::warnings(rules));
    found
}

/// Validates the rules against the configuration file.
pub(crate) fn together(
    process: &Sourced<GatewayConfig>,
    rules: &RuleSet,
    errors: &mut Vec<Diagnostic>,
) {
    if let Some(api) = &process.api
        && api.upstream_dir.is_some()
    {
        cluster::check_local(api.at, rules, &mut Report::new(&process.source, errors));
    } else if let Some(api) = &process.api {
        let mut owners: HashMap<&str, &str> = HashMap::new();
        for cluster in &rules.clusters {
            for host in &cluster.spec.hosts {
                owners.insert(host.as_str(), cluster.metadata.name.as_str());
            }
        }
        let mut report = Report::new(&process.source, errors);
        for host in &api.hosts {
            if let Some(owner) = owners.get(host.as_str()) {
                let message = format!("host `{}` also belongs to cluster `{owner}`", **host);
                report.error(host.at, message, "list each host only once");
            }
        }
        let other = rules.clusters.iter().find(|cluster| *cluster.spec.default);
        if let (true, Some(other)) = (*api.default, other) {
            let name = &*other.metadata.name;
            let message = format!("both the api and cluster `{name}` are the default");
            report.error(api.default.at, message, "keep one default");
        }
    }
    for rates in &rules.rates {
        if process.global_limits.is_none() {
            rate::check_none_global(rates, &mut Report::new(&rates.source, errors));
        }
        let cluster = &rates.spec.cluster;
        if cluster.as_str() == LOCAL_CLUSTER && process.api.is_none() {
            let message = "rules for cluster `local`, but the configuration file has no `api`";
            let mut report = Report::new(&rates.source, errors);
            report.error(
                cluster.at,
                message,
                "add `api` to the configuration file or name a cluster",
            );
        }
    }
    admin::check_token_review(process, rules, errors);
    cache::check_metastore(process, rules, errors);
    process::check_state_dir(process, rules, errors);
    // With a rules directory, no cluster more likely means that its files have gone missing.
    let etcd = process
        .metastore
        .as_ref()
        .and_then(|store| store.etcd.as_ref());
    let is_store_alone = etcd.is_some() && process.rules_dir.is_none();
    if process.api.is_none() && rules.clusters.is_empty() && !is_store_alone {
        let message = "neither an api nor any UpstreamCluster: there is nothing to serve";
        let mut error = Diagnostic::of_file(&process.source.file, message);
        error.help =
            Some("add an UpstreamCluster to rulesDir, or `metastore` and `api`; a store alone needs `metastore.etcd` and no rulesDir".to_owned());
        errors.push(error);
    }
}

/// Checks that `name` is a valid object name.
fn check_name(name: &Located<String>, report: &mut Report<'_>) {
    let is_lower = !name.bytes().any(|byte| byte.is_ascii_uppercase());
    if !is_lower || !crate::address::is_dns_name(name) {
        report.error(
            name.at,
            format!("name `{}` is not a lower-case DNS name", **name),
            "use letters, digits, hyphens and dots",
        );
    }
}
