//! The index against a walk through every rule.

use std::hash::BuildHasher as _;

use foldhash::quality::FixedState;
use http::{HeaderMap, Method};
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;

use super::*;
use crate::matching::Verbs;
use crate::rules::table::walk::Walk;
use crate::rules::{FlowTable, InFlightSpec, LiveState, Mode, RateRule, Refuse};

const NAMES: [&str; 7] = ["a", "ab", "abc", "b", "ba", "\u{e4}b", ""];
const PATTERNS: [&str; 9] = ["*", "a*", "ab*", "a*c", "*b", "\u{e4}*", "-a", "!ab", "-b*"];
const VERBS: [&str; 6] = ["get", "list", "watch", "create", "delete", "-list"];
const REQUESTS: [(Method, &str); 6] = [
    (Method::GET, "/api/v1/pods"),
    (Method::GET, "/api/v1/namespaces/a/pods/p"),
    (
        Method::GET,
        "/api/v1/namespaces/ab/pods?watch=1&sendInitialEvents=true",
    ),
    (Method::DELETE, "/api/v1/namespaces/abc/pods"),
    (Method::POST, "/api/v1/namespaces/b/pods/p/exec"),
    (Method::GET, "/healthz"),
];

struct Dice {
    seed: u64,
    throws: u64,
}

impl Dice {
    fn below(&mut self, bound: usize) -> usize {
        self.throws += 1;
        let bits = FixedState::with_seed(self.seed).hash_one(self.throws);
        usize::try_from(bits % bound as u64).unwrap()
    }

    /// An empty list half of the time.
    fn list(&mut self, entries: &[&str]) -> Vec<String> {
        let length = self.below(6).saturating_sub(2);
        Vec::from_iter((0..length).map(|_| entries[self.below(entries.len())].to_owned()))
    }

    fn rule(&mut self, position: usize) -> RateRule {
        let entries = [&NAMES[..], &PATTERNS[..]].concat();
        let mut rule = RateRule::new(position.to_string());
        rule.object = position / 4;
        rule.matches.users = self.list(&entries);
        rule.matches.groups = self.list(&entries);
        rule.matches.namespaces = self.list(&entries);
        rule.matches.verbs = self.list(&VERBS);
        if self.below(5) == 0 {
            rule.mode = [Mode::Observe, Mode::Off][self.below(2)];
        }
        match self.below(8) {
            0 => rule.lifts_other_bans = true,
            1 | 2 => rule.refuse = Some(Refuse::Forbidden),
            kind => {
                rule.continues = kind > 4;
                rule.lifts_other_bans = self.below(4) == 0;
                rule.in_flight = Some(InFlightSpec {
                    max: 1,
                    key: Vec::new(),
                    queue: None,
                });
            }
        }
        rule
    }
}

fn table(rules: &[RateRule]) -> FlowTable {
    FlowTable::new(rules, "c", &LiveState::new(clock::now(), 7)).unwrap()
}

/// A table whose indexes leave nothing out.
fn plain_table(rules: &[RateRule]) -> FlowTable {
    let mut table = table(rules);
    let all = || 0..table.rules.len();
    let bans = all().filter(|&position| table.rules[position].refuse.is_some());
    let unindexed = |others| RuleIndex {
        others,
        ..RuleIndex::default()
    };
    table.bans = unindexed(bans.collect());
    table.index = unindexed(all().collect());
    table
}

/// Each rule that applies, its verbs, and whether the walk is then over and decided.
fn steps(
    table: &FlowTable,
    subject: &Subject<'_>,
    is_unverified: bool,
) -> Vec<(String, Verbs, bool, bool)> {
    let mut walk = Walk::new(table, subject, is_unverified);
    let step = || {
        let (rule, verbs) = walk.next()?;
        Some((
            rule.state.id.to_string(),
            verbs,
            walk.is_over(),
            walk.is_decided(),
        ))
    };
    std::iter::from_fn(step).collect()
}

fn request(method: &Method, uri: &str) -> RequestInfo {
    RequestInfo::parse(method, &uri.parse().unwrap(), &HeaderMap::new()).unwrap()
}

#[test]
fn the_same_rules_apply_in_the_same_order_as_without_the_index() {
    let requests = REQUESTS.map(|(method, uri)| request(&method, uri));
    let mut with_several_rules = 0;
    for seed in 0..300 {
        let mut dice = Dice { seed, throws: 0 };
        let rules = Vec::from_iter((0..24).map(|position| dice.rule(position)));
        let indexed = table(&rules);
        let plain = plain_table(&rules);
        for name in NAMES {
            let user = UserInfo {
                name: name.to_owned(),
                groups: dice.list(&NAMES),
                ..UserInfo::default()
            };
            for info in &requests {
                let subject = Subject::new(info, &user, None);
                let is_unverified = dice.below(4) == 0;
                let expected = steps(&plain, &subject, is_unverified);
                let found = steps(&indexed, &subject, is_unverified);
                assert_eq!(found, expected, "seed {seed}: {subject:?}");
                with_several_rules += usize::from(expected.len() > 1);
            }
        }
    }
    assert!(with_several_rules > 1000, "{with_several_rules}");
}

#[test]
fn a_request_is_not_compared_with_the_rules_of_others() {
    let mut index = RuleIndex::default();
    for position in 0..5000 {
        let mut matches = MatchSpec::default();
        let team = vec![format!("team-{}", position / 4)];
        match position % 4 {
            0 => matches.users = team,
            1 => matches.users = vec![format!("system:serviceaccount:{}:*", team[0])],
            2 => matches.groups = team,
            _ => {
                matches.users = vec!["system:serviceaccount:*".to_owned()];
                matches.namespaces = team;
            }
        }
        index.add(position, &matches);
    }
    index.add(5000, &MatchSpec::default());
    let user = UserInfo {
        name: "system:serviceaccount:team-10:bot".to_owned(),
        groups: vec!["team-5".to_owned()],
        ..UserInfo::default()
    };
    let info = request(&Method::GET, "/api/v1/namespaces/team-20/pods");
    let candidates = index.candidates(&Subject::new(&info, &user, None));
    // The first rule for all service accounts was indexed before that name had other rules.
    assert_eq!(Vec::from_iter(candidates), [3, 22, 41, 83, 5000]);
}
