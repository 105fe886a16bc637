//! Finds the rules that could match a request.
//!
//! There can be thousands, one for each user, namespace or group, so they are indexed by those names.
//! The index only leaves out rules that cannot match, and keeps the others in their order.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use foldhash::HashMap;

use crate::matching::terms::excluding;
use crate::matching::{MatchSpec, Subject};

/// The positions of rules in their table. Its size is that of the rules' own lists.
#[derive(Debug, Default)]
pub(super) struct RuleIndex {
    by_user: Names,
    by_namespace: Names,
    by_group: Names,
    /// The rules in which each of those lists is absent, only excludes, or has a leading wildcard.
    others: Vec<usize>,
}

impl RuleIndex {
    /// Rules must be added in the order of their positions.
    pub(super) fn add(&mut self, position: usize, matches: &MatchSpec) {
        let lists = [
            (&matches.users, &mut self.by_user),
            (&matches.namespaces, &mut self.by_namespace),
            (&matches.groups, &mut self.by_group),
        ];
        // One list is enough, because a request must match all of them. The one whose names have
        // the fewest rules so far tells this rule apart best.
        let best = lists
            .into_iter()
            .filter(|(list, _)| is_narrow(list))
            .min_by_key(|(list, names)| included(list).map(|entry| names.count(entry)).max());
        match best {
            Some((list, names)) => included(list).for_each(|entry| names.add(entry, position)),
            None => self.others.push(position),
        }
    }

    /// The positions of all rules that match, and of some that do not.
    pub(super) fn candidates(&self, subject: &Subject<'_>) -> Candidates<'_> {
        let mut named = Vec::new();
        self.by_user.find(&subject.user.name, &mut named);
        self.by_namespace.find(subject.namespace, &mut named);
        for group in &subject.user.groups {
            self.by_group.find(group, &mut named);
        }
        Candidates {
            others: &self.others,
            named,
        }
    }
}

fn included(list: &[String]) -> impl Iterator<Item = &str> {
    let entries = list.iter().map(String::as_str);
    entries.filter(|entry| excluding(entry).is_none())
}

/// Whether the list says how each name that it admits begins.
fn is_narrow(list: &[String]) -> bool {
    included(list).next().is_some() && !included(list).any(|entry| entry.starts_with('*'))
}

/// The positions of rules by the entries of one of their lists.
#[derive(Debug, Default)]
struct Names {
    exact: HashMap<String, Vec<usize>>,
    /// By the text before an entry's first wildcard.
    by_prefix: HashMap<String, Vec<usize>>,
    prefix_lengths: BTreeSet<usize>,
}

impl Names {
    fn count(&self, entry: &str) -> usize {
        let positions = match entry.split_once('*') {
            Some((prefix, _)) => self.by_prefix.get(prefix),
            None => self.exact.get(entry),
        };
        positions.map_or(0, Vec::len)
    }

    fn add(&mut self, entry: &str, position: usize) {
        let positions = match entry.split_once('*') {
            Some((prefix, _)) => {
                self.prefix_lengths.insert(prefix.len());
                self.by_prefix.entry(prefix.to_owned())
            }
            None => self.exact.entry(entry.to_owned()),
        };
        let positions = positions.or_default();
        if positions.last() != Some(&position) {
            positions.push(position);
        }
    }

    fn find<'a>(&'a self, name: &str, found: &mut Vec<&'a [usize]>) {
        let lengths = self.prefix_lengths.range(..=name.len());
        let prefixed = lengths.filter_map(|&length| self.by_prefix.get(name.get(..length)?));
        let all = self.exact.get(name).into_iter().chain(prefixed);
        found.extend(all.map(Vec::as_slice));
    }
}

/// Yields positions in ascending order, each once.
pub(super) struct Candidates<'a> {
    /// Apart from `named`, so that a request which no rule names allocates nothing.
    others: &'a [usize],
    named: Vec<&'a [usize]>,
}

impl Candidates<'_> {
    /// Skips the leading positions for which `is_passed` holds. It must hold for no later one.
    pub(super) fn pass(&mut self, is_passed: impl Fn(&usize) -> bool) {
        for list in self.named.iter_mut().chain([&mut self.others]) {
            let passed = list.partition_point(&is_passed);
            *list = list.get(passed..).unwrap_or_default();
        }
    }
}

impl Iterator for Candidates<'_> {
    type Item = usize;

    fn next(&mut self) -> Option<usize> {
        let lists = self.named.iter().chain([&self.others]);
        let next = lists.filter_map(|list| list.first().copied()).min()?;
        for list in self.named.iter_mut().chain([&mut self.others]) {
            if list.first() == Some(&next) {
                *list = list.get(1..).unwrap_or_default();
            }
        }
        Some(next)
    }
}
