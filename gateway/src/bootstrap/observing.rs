//! The line of `sluice status` that names the features which only observe.

use std::collections::BTreeMap;

use sluice_core::mode::Mode;
use sluice_core::runtime::clock;

use crate::snapshot::{Route, RoutingSnapshot};

pub(super) fn line(snapshot: &RoutingSnapshot) -> String {
    let routes = snapshot.routes();
    let clusters = Vec::from_iter(routes.map(|route| (&*route.name, features(snapshot, route))));
    describe(&clusters)
}

fn features(snapshot: &RoutingSnapshot, route: &Route) -> Vec<String> {
    let name = &*route.name;
    let mut found = Vec::new();
    let cache = snapshot.cache(name);
    if cache.is_some_and(|cache| cache.mode() == Mode::Observe) {
        found.push("the cache".to_owned());
    }
    if let Some(overload) = snapshot.overload(name) {
        let status = overload.status(clock::now());
        if observes(&status.mode) {
            found.push("overload protection".to_owned());
        } else {
            if status.etcd.is_some_and(|etcd| observes(&etcd.mode)) {
                found.push("protection of etcd's space".to_owned());
            }
            // It observes by default, but sees nothing without a limit.
            if observes(&status.memory.mode) && !status.memory.apiservers.is_empty() {
                found.push("protection of the apiservers' memory".to_owned());
            }
        }
    }
    let guards = snapshot.guards(name).map(|guards| guards.table().status());
    let guard_modes = guards.iter().flatten().map(|guard| &*guard.mode);
    found.extend(share("guards", guard_modes));
    let rules = route.flows.flows();
    found.extend(share("rate rules", rules.iter().map(|rule| rule.mode)));
    found
}

fn observes(mode: &str) -> bool {
    mode == Mode::Observe.as_str()
}

/// Each guard and each rate rule has its own mode.
fn share<'a>(what: &str, modes: impl Iterator<Item = &'a str>) -> Option<String> {
    let active = Vec::from_iter(modes.filter(|mode| *mode != Mode::Off.as_str()));
    let observing = active.iter().filter(|mode| observes(mode)).count();
    (observing > 0).then(|| format!("{what} ({observing} of {})", active.len()))
}

/// Names the clusters only if they differ.
fn describe(clusters: &[(&str, Vec<String>)]) -> String {
    let mut groups: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (name, features) in clusters.iter().filter(|(_, features)| !features.is_empty()) {
        groups.entry(features.join(", ")).or_default().push(name);
    }
    if groups.is_empty() {
        return "nothing".to_owned();
    }
    let texts = groups.into_iter().map(|(features, mut names)| {
        if names.len() == clusters.len() {
            return features;
        }
        names.sort_unstable();
        format!("in {}: {features}", names.join(", "))
    });
    Vec::from_iter(texts).join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clusters_are_named_only_if_they_differ() {
        let cache = || vec!["the cache".to_owned()];
        assert_eq!(describe(&[("a", Vec::new())]), "nothing");
        assert_eq!(describe(&[("a", cache()), ("b", cache())]), "the cache");
        let clusters = [("c", cache()), ("b", Vec::new()), ("a", cache())];
        assert_eq!(describe(&clusters), "in a, c: the cache");
    }

    #[test]
    fn a_guard_that_observes_shows_among_enforced_ones() {
        let found = share("guards", ["enforce", "observe", "off"].into_iter());
        assert_eq!(found.as_deref(), Some("guards (1 of 2)"));
        assert_eq!(share("guards", ["enforce", "off"].into_iter()), None);
    }
}
