//! The features, and the `mode` keys in the rules that control each.

use std::path::Path;

use sluice_config::{Guard, Located, Part, Position, RecycleBinMode, RuleSet};
use sluice_core::mode::Mode;
use sluice_observe::report;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Feature {
    /// Overload protection
    Overload,
    /// The watch cache
    Cache,
    /// Guards and their admission policy, but not a limit on node deletions
    Guards,
    /// The recycle bin, which is off instead of observing
    Bin,
    /// The kubernetes Service, which sends pods through the replicas
    Pods,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Enforce,
    Observe,
}

impl Feature {
    /// In the order of a roll-out.
    pub(super) const IN_RULES: [Self; 4] = [Self::Overload, Self::Cache, Self::Guards, Self::Bin];

    /// As on the command line.
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Overload => "overload",
            Self::Cache => "cache",
            Self::Guards => "guards",
            Self::Bin => "bin",
            Self::Pods => "pods",
        }
    }

    /// What controls it.
    pub(super) fn kind(self) -> &'static str {
        match self {
            Self::Overload => "OverloadPolicy",
            Self::Cache => "CachePolicy",
            Self::Guards => "guard",
            Self::Bin => "RecycleBin",
            Self::Pods => "webhook",
        }
    }

    pub(super) fn in_report(self) -> Option<report::Feature> {
        match self {
            Self::Overload => Some(report::Feature::Overload),
            Self::Cache => Some(report::Feature::Cache),
            Self::Guards => Some(report::Feature::Guards),
            Self::Bin => Some(report::Feature::Bin),
            Self::Pods => None,
        }
    }

    /// Its mode, given those of its settings. Like the report, it takes the strictest.
    pub(super) fn mode_of(self, modes: &[Mode]) -> Mode {
        if modes.is_empty() && self == Self::Overload {
            return Mode::Enforce;
        }
        let mut by_strictness = [Mode::Enforce, Mode::Observe].into_iter();
        let strictest = by_strictness.find(|mode| modes.contains(mode));
        strictest.unwrap_or(Mode::Off)
    }
}

/// One `mode` key, which may be absent from its file.
pub(super) struct Setting<'a> {
    feature: Feature,
    /// Such as `CachePolicy default`.
    pub(super) name: String,
    pub(super) file: &'a Path,
    /// A required key of the same mapping, and the position of its value.
    pub(super) neighbor: (&'static str, Position),
    pub(super) mode: Mode,
    pub(super) is_for_all_clusters: bool,
    /// It can latch in any cluster with an autoscaler, so only its owner may enforce it.
    pub(super) is_node_limit: bool,
}

impl Setting<'_> {
    /// What somebody has turned off stays off, except for the bin, which cannot observe.
    pub(super) fn wanted(&self, direction: Direction) -> Mode {
        match (direction, self.mode) {
            (Direction::Enforce, _) if self.feature == Feature::Bin => Mode::Enforce,
            (Direction::Observe, _) if self.feature == Feature::Bin => Mode::Off,
            (Direction::Enforce, Mode::Observe) if !self.is_node_limit => Mode::Enforce,
            (Direction::Observe, Mode::Enforce) => Mode::Observe,
            (_, mode) => mode,
        }
    }
}

fn lower(mode: sluice_config::Mode) -> Mode {
    match mode {
        sluice_config::Mode::Enforce => Mode::Enforce,
        sluice_config::Mode::Observe => Mode::Observe,
        sluice_config::Mode::Off => Mode::Off,
    }
}

fn limits_nodes(guard: &Guard) -> bool {
    let limits = guard.deletion_limit.iter();
    let terms = limits.flat_map(|limit| limit.resources.iter());
    let mut included = terms.filter(|term| !term.excludes);
    included.any(|term| match &term.pattern.resource {
        Part::Any => true,
        Part::Is(plural) => plural == "nodes",
    })
}

/// The settings of a feature in one cluster.
pub(super) fn settings<'a>(
    rules: &'a RuleSet,
    cluster: &str,
    feature: Feature,
) -> Vec<Setting<'a>> {
    let setting = |name: &str, file: &'a Path, scope: &Located<String>, mode| {
        ["*", cluster].contains(&scope.as_str()).then(|| Setting {
            feature,
            name: format!("{} {name}", feature.kind()),
            file,
            neighbor: ("cluster", scope.at),
            mode,
            is_for_all_clusters: scope.as_str() == "*",
            is_node_limit: false,
        })
    };
    let mut found = Vec::new();
    match feature {
        Feature::Overload => found.extend(rules.overloads.iter().filter_map(|policy| {
            let name = &policy.metadata.name;
            let mode = lower(policy.spec.mode);
            setting(name, policy.file(), &policy.spec.cluster, mode)
        })),
        Feature::Cache => found.extend(rules.caches.iter().filter_map(|policy| {
            let name = &policy.metadata.name;
            let mode = lower(policy.spec.mode);
            setting(name, policy.file(), &policy.spec.cluster, mode)
        })),
        Feature::Guards => {
            for object in &rules.guards {
                found.extend(object.spec.guards.iter().filter_map(|guard| {
                    let id = format!("{}/{}", object.metadata.name.value, guard.name.value);
                    Some(Setting {
                        neighbor: ("name", guard.name.at),
                        is_node_limit: limits_nodes(guard),
                        ..setting(&id, object.file(), &object.spec.cluster, lower(guard.mode))?
                    })
                }));
            }
        }
        Feature::Bin => {
            let bin_of = |scope: &str| rules.bins.iter().find(|bin| *bin.spec.cluster == scope);
            found.extend(bin_of(cluster).or_else(|| bin_of("*")).and_then(|bin| {
                let mode = match bin.spec.mode {
                    RecycleBinMode::Enforce => Mode::Enforce,
                    RecycleBinMode::Off => Mode::Off,
                };
                setting(&bin.metadata.name, bin.file(), &bin.spec.cluster, mode)
            }));
        }
        Feature::Pods => {}
    }
    found
}

/// The features whose rules `sluice enforce` would change, by their words.
pub(in crate::cli) fn unenforced(rules: &RuleSet, cluster: &str) -> Vec<&'static str> {
    let would_change = |feature: &Feature| {
        let mut all = settings(rules, cluster, *feature).into_iter();
        all.any(|setting| setting.wanted(Direction::Enforce) != setting.mode)
    };
    let features = Feature::IN_RULES.into_iter().filter(would_change);
    features.map(Feature::word).collect()
}
