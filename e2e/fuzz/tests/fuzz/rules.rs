//! Rule matching, compared with the documented semantics: an empty list matches everything, an
//! entry with `-` or `!` excludes, other entries include, and the first matching rule wins.

use std::time::Instant;

use http::{HeaderMap, Method, Uri};
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_policy::rules::{ClientRequest, Entry, FlowTable, LiveState, MatchSpec, Mode, RateRule};

use crate::choices::Choices;
use crate::harness::{FuzzTarget, Verdict};
use crate::mutate::InputFormat;

pub(crate) fn target() -> FuzzTarget {
    FuzzTarget {
        name: "rules",
        format: InputFormat::program(400),
        seeds: vec![Vec::new()],
        check: Box::new(check),
    }
}

const USERS: [&str; 4] = ["", "ab", "abba", "b"];
const GROUPS: [&str; 3] = ["ga", "gb", "ab"];
const AGENTS: [&str; 3] = ["", "kubectl/1", "ab"];
const REQUESTS: [&str; 10] = [
    "GET /api/v1/namespaces/ab/pods",
    "GET /api/v1/namespaces/b/pods/ab",
    "GET /api/v1/namespaces/b/pods/ab/log",
    "POST /api/v1/namespaces/ab/pods",
    "DELETE /api/v1/namespaces/abba",
    "GET /api/v1/pods?watch=1",
    "PUT /apis/apps/v1/namespaces/ab/deployments/b/scale",
    "GET /apis/apps/v1/deployments?fieldSelector=metadata.name%3Dab",
    "GET /version",
    "POST /version/ab",
];

/// Patterns for lists of strings. `*` matches any text.
const TEXTS: [&str; 8] = ["a*", "*b", "ab", "b", "*", "a*b*", "kubectl*", "g*"];
const VERBS: [&str; 6] = ["get", "list", "watch", "create", "*", "update"];
const RESOURCES: [&str; 8] = [
    "pods",
    "pods/log",
    "deployments.apps",
    "pods.",
    "*",
    "*/scale",
    "deployments/scale",
    "*.apps",
];
const PATHS: [&str; 3] = ["/version", "/version*", "*"];

fn list(choices: &mut Choices<'_>, words: &[&str]) -> Vec<String> {
    if choices.below(3) > 0 {
        return Vec::new();
    }
    let entry = |choices: &mut Choices<'_>| {
        format!(
            "{}{}",
            choices.pick(&["", "", "-", "!"]),
            choices.pick(words)
        )
    };
    (0..=choices.below(3)).map(|_| entry(choices)).collect()
}

fn check(input: &[u8]) -> Result<Verdict, String> {
    let mut choices = Choices::new(input);
    let mut rules = Vec::new();
    for id in 0..=choices.below(4) {
        let matches = MatchSpec {
            users: list(&mut choices, &TEXTS),
            groups: list(&mut choices, &TEXTS),
            verbs: list(&mut choices, &VERBS),
            resources: list(&mut choices, &RESOURCES),
            namespaces: list(&mut choices, &TEXTS),
            names: list(&mut choices, &TEXTS),
            user_agents: list(&mut choices, &TEXTS),
            non_resource_paths: list(&mut choices, &PATHS),
            ..MatchSpec::default()
        };
        rules.push(RateRule {
            matches,
            mode: choices.pick(&[Mode::Enforce, Mode::Enforce, Mode::Observe, Mode::Off]),
            ..RateRule::new(format!("r/{id}"))
        });
    }
    let now = Instant::now();
    let live = LiveState::new(now, 7);
    let Ok(table) = FlowTable::new(&rules, "c", &live) else {
        return Ok(Verdict::Rejected);
    };
    loop {
        let user = UserInfo {
            name: choices.pick(&USERS).to_owned(),
            groups: (0..choices.below(3))
                .map(|_| choices.pick(&GROUPS).to_owned())
                .collect(),
            ..UserInfo::default()
        };
        let agent = choices.pick(&AGENTS);
        let request = choices.pick(&REQUESTS);
        let info = parse(request);
        let sent = ClientRequest {
            user_agent: Some(agent),
            ..ClientRequest::new(&info, &user)
        };
        let admission = match table.enter(&sent, now) {
            Ok(Entry::Admitted(admission)) => admission,
            Ok(Entry::Waiting(_)) => return Err("queued".to_owned()),
            Err(rejected) => return Err(format!("rejected: {}", rejected.refusal.message)),
        };
        let expected = rules.iter().find(|rule| {
            rule.mode == Mode::Enforce && rule_matches(&rule.matches, &info, &user, agent)
        });
        let expected = expected.map(|rule| rule.id.as_str());
        let found = admission.rule().map(|rule| &**rule);
        if found != expected {
            return Err(format!(
                "{request} by {user:?} with {agent:?} matched {found:?} instead of {expected:?} in {rules:#?}"
            ));
        }
        if choices.is_empty() {
            return Ok(Verdict::Accepted);
        }
    }
}

fn parse(request: &str) -> RequestInfo {
    let (method, uri) = request.split_once(' ').unwrap();
    let method = Method::from_bytes(method.as_bytes()).unwrap();
    let uri: Uri = uri.parse().unwrap();
    RequestInfo::parse(&method, &uri, &HeaderMap::new()).unwrap()
}

fn rule_matches(matches: &MatchSpec, info: &RequestInfo, user: &UserInfo, agent: &str) -> bool {
    let text =
        |entries: &[String], value: &str| list_matches(entries, |entry| glob_matches(entry, value));
    let groups = || {
        let names = |entry: &str| user.groups.iter().any(|group| glob_matches(entry, group));
        list_matches(&matches.groups, names)
    };
    // A rule that lists only resources matches no other path, and the reverse.
    let target = match (
        matches.resources.is_empty(),
        matches.non_resource_paths.is_empty(),
    ) {
        (true, true) => true,
        (no_resources, no_paths) => {
            if info.is_resource() {
                !no_resources && list_matches(&matches.resources, |e| is_resource(e, info))
            } else {
                !no_paths && text(&matches.non_resource_paths, info.path())
            }
        }
    };
    target
        && groups()
        && text(&matches.users, &user.name)
        && text(&matches.verbs, info.verb_name())
        && text(&matches.namespaces, info.namespace())
        && text(&matches.names, info.name())
        && text(&matches.user_agents, agent)
}

fn list_matches(entries: &[String], names: impl Fn(&str) -> bool) -> bool {
    let excluding = |entry: &&String| entry.starts_with(['-', '!']);
    let (excluded, wanted): (Vec<&String>, Vec<&String>) = entries.iter().partition(excluding);
    let is_included = wanted.is_empty() || wanted.iter().any(|entry| names(entry));
    is_included && !excluded.iter().any(|entry| names(&entry[1..]))
}

/// Matches a pattern in which `*` stands for any text.
fn glob_matches(pattern: &str, text: &str) -> bool {
    match pattern.split_once('*') {
        None => pattern == text,
        Some((head, tail)) => match text.strip_prefix(head) {
            None => false,
            Some(rest) => (0..=rest.len()).any(|at| glob_matches(tail, &rest[at..])),
        },
    }
}

fn is_resource(entry: &str, info: &RequestInfo) -> bool {
    if entry == "*" {
        return true;
    }
    let (resource, subresource) = entry.split_once('/').unwrap_or((entry, ""));
    let (resource, is_group) = match resource.split_once('.') {
        Some((resource, group)) => (resource, group == info.group()),
        None => (resource, true),
    };
    // `*.group` also matches subresources.
    let is_subresource =
        subresource == info.subresource() || (resource == "*" && subresource.is_empty());
    is_group && is_subresource && (resource == "*" || resource == info.resource())
}
