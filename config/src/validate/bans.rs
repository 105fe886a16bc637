//! Warns of `refuse` rules that some of their requests never reach, because an earlier rule admits
//! them and does not continue.
//!
//! Two rules count as overlapping unless one of their fields shows that they cannot. Which user is
//! in which group is not known here.

use crate::address::SourceNetwork;
use crate::diagnostic::Diagnostic;
use crate::load::Sourced;
use crate::rate::{ListShape, Match, Mode, RateRules};
use crate::selector::{Covers, Glob, Part, ResourceName, VerbName};

use super::shadow::{List, RuleWithSource, covers};

/// One warning for each such rule.
pub(crate) fn warnings(all: &[Sourced<RateRules>]) -> Vec<Diagnostic> {
    let mut deciding = Vec::new();
    let mut warnings = Vec::new();
    for rates in all {
        for rule in rates.spec.rules.iter() {
            if rule.mode != Mode::Enforce || rule.is_continuing() {
                continue;
            }
            let sourced = RuleWithSource { owner: rates, rule };
            match rule.refuse {
                Some(_) => warnings.extend(warning(&deciding, sourced)),
                None => deciding.push(sourced),
            }
        }
    }
    warnings
}

fn warning(earlier: &[RuleWithSource<'_>], ban: RuleWithSource<'_>) -> Option<Diagnostic> {
    let mut hiding = earlier.iter().filter(|rule| hides(**rule, ban));
    let RuleWithSource { owner, rule } = hiding.next()?;
    let others = match hiding.count() {
        0 => String::new(),
        count => format!(", as can {count} more"),
    };
    let message = format!(
        "rule `{}` can admit requests that `{}` of `{}` refuses{others}",
        *rule.name, *ban.rule.name, *ban.owner.metadata.name
    );
    let place = format!("{}:{}", ban.owner.file().display(), ban.rule.name.at.line);
    let help = if *rule.exempt {
        format!("put it after {place}, or exclude its requests there")
    } else {
        format!("add `continue: true`, or exclude its requests at {place}")
    };
    Some(owner.source.diagnostic(rule.name.at, message, Some(help)))
}

fn hides(earlier: RuleWithSource<'_>, ban: RuleWithSource<'_>) -> bool {
    let cluster = earlier.owner.spec.cluster.as_str();
    let ban_cluster = ban.owner.spec.cluster.as_str();
    // Within one object, these are the ways to write an exception and an allow list.
    let is_intended = || {
        std::ptr::eq(earlier.owner, ban.owner)
            && (*earlier.rule.exempt || covers(&ban.rule.matches, &Match::default()))
    };
    (cluster == ban_cluster || cluster == "*" || ban_cluster == "*")
        && overlap(&earlier.rule.matches, &ban.rule.matches)
        && !is_intended()
}

fn overlap(left: &Match, right: &Match) -> bool {
    let Match {
        users,
        groups,
        verbs,
        resources: _,
        namespaces,
        names,
        user_agents,
        non_resource_paths: _,
        list_shape,
        source_networks,
    } = left;
    lists_overlap(users, &right.users)
        && lists_overlap(namespaces, &right.namespaces)
        && lists_overlap(names, &right.names)
        && lists_overlap(verbs, &right.verbs)
        && lists_overlap(user_agents, &right.user_agents)
        && lists_overlap(source_networks, &right.source_networks)
        // A user can be in a group of each list.
        && candidates(groups, &right.groups).next().is_some()
        && candidates(&right.groups, groups).next().is_some()
        && targets_overlap(left, right)
        && list_shape.is_none_or(|shape| can_have_shape(right, shape))
        && right.list_shape.is_none_or(|shape| can_have_shape(left, shape))
}

pub(super) fn has_resources(matches: &Match) -> bool {
    matches.resources.is_some() || matches.non_resource_paths.is_none()
}

fn targets_overlap(left: &Match, right: &Match) -> bool {
    let has_paths =
        |matches: &Match| matches.non_resource_paths.is_some() || matches.resources.is_none();
    (has_resources(left)
        && has_resources(right)
        && lists_overlap(&left.resources, &right.resources))
        || (has_paths(left)
            && has_paths(right)
            && lists_overlap(&left.non_resource_paths, &right.non_resource_paths))
}

fn can_have_shape(matches: &Match, shape: ListShape) -> bool {
    let own = matches.list_shape.unwrap_or_default();
    let properties = [
        own.unpaged.zip(shape.unpaged),
        own.cluster_wide.zip(shape.cluster_wide),
        own.no_selector.zip(shape.no_selector),
        own.read_through.zip(shape.read_through),
    ];
    // A rule for `watch` alone leaves the `list` of a streaming list to later rules.
    let is_list = |verb: &VerbName| matches!(verb.as_str(), "*" | "list");
    let is_no_namespace = |name: &Glob| name.as_str().trim_matches('*').is_empty();
    properties
        .into_iter()
        .flatten()
        .all(|(own, wanted)| own == wanted)
        && has_resources(matches)
        && admits(&matches.verbs, is_list)
        && (shape.cluster_wide != Some(true) || admits(&matches.namespaces, is_no_namespace))
}

/// Whether the list matches one value, whose patterns `names_it` recognizes.
pub(super) fn admits<T>(list: &List<T>, names_it: impl Fn(&T) -> bool + Copy) -> bool {
    !patterns(list, true).any(names_it)
        && (patterns(list, false).next().is_none() || patterns(list, false).any(names_it))
}

pub(super) fn patterns<T>(list: &List<T>, excludes: bool) -> impl Iterator<Item = &T> {
    let terms = list.iter().flat_map(|list| list.iter());
    terms
        .filter(move |term| term.excludes == excludes)
        .map(|term| &term.pattern)
}

/// What `list` includes and `other` does not exclude. `None` stands for any value.
fn candidates<'a, T: Covers>(
    list: &'a List<T>,
    other: &'a List<T>,
) -> impl Iterator<Item = Option<&'a T>> {
    let any = patterns(list, false).next().is_none().then_some(None);
    patterns(list, false)
        .filter(|pattern| !patterns(other, true).any(|excluded| excluded.covers(pattern)))
        .map(Some)
        .chain(any)
}

/// For a field of which a request has one value.
fn lists_overlap<T: Intersects>(left: &List<T>, right: &List<T>) -> bool {
    candidates(left, right).any(|own| {
        candidates(right, left).any(|other| {
            own.zip(other)
                .is_none_or(|(own, other)| own.intersects(other))
        })
    })
}

trait Intersects: Covers {
    /// Whether some value matches both patterns.
    fn intersects(&self, other: &Self) -> bool {
        self.covers(other) || other.covers(self)
    }
}

impl Intersects for VerbName {}

impl Intersects for SourceNetwork {}

impl Intersects for Glob {
    fn intersects(&self, other: &Self) -> bool {
        fn ends(glob: &Glob) -> Option<(&str, &str)> {
            let text = glob.as_str();
            let (head, _) = text.split_once('*')?;
            let (_, tail) = text.rsplit_once('*')?;
            Some((head, tail))
        }
        match (ends(self), ends(other)) {
            (None, None) => self == other,
            (Some(_), None) => self.covers(other),
            (None, Some(_)) => other.covers(self),
            // The stars of each can match whatever the other has in its middle.
            (Some((head, tail)), Some((other_head, other_tail))) => {
                (head.starts_with(other_head) || other_head.starts_with(head))
                    && (tail.ends_with(other_tail) || other_tail.ends_with(tail))
            }
        }
    }
}

impl Intersects for ResourceName {
    fn intersects(&self, other: &Self) -> bool {
        let meet = |left: &Part, right: &Part| left.covers(right) || right.covers(left);
        meet(&self.resource, &other.resource)
            && meet(&self.group, &other.group)
            && meet(&self.subresource, &other.subresource)
    }
}

impl Covers for SourceNetwork {
    fn covers(&self, other: &Self) -> bool {
        let mut others = other.networks().iter();
        others.all(|narrow| self.networks().iter().any(|wide| wide.contains(narrow)))
    }

    fn is_exact(&self) -> bool {
        matches!(self.networks(), [only] if only.prefix_len() == only.max_prefix_len())
    }
}
