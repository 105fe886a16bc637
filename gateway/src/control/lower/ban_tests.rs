//! Tests which requests a ban written in YAML refuses, and which earlier rules lift it.

use std::fs;

use http::{HeaderMap, HeaderValue, header};
use sluice_config::RuleSet;
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_policy::rules::{ClientRequest, FlowTable, LiveState, RuleOutcome};

use super::lower_rates;

const DELETE_ONE: &str = "DELETE /api/v1/namespaces/n/pods/a";
const DELETE_ALL: &str = "DELETE /api/v1/namespaces/n/pods";
const LIST: &str = "GET /api/v1/namespaces/n/pods";

const NO_DELETES: &str = "{name: ban, match: {verbs: [delete]}, refuse: forbidden}";

/// One object for each list of rules.
fn text_of(objects: &[&str]) -> String {
    let documents = objects.iter().enumerate().map(|(number, rules)| {
        format!(
            "---\napiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: {{name: r{number}}}\n\
             spec: {{cluster: '*', rules: [{rules}]}}\n"
        )
    });
    documents.collect()
}

fn compile(rules: &RuleSet) -> FlowTable {
    let live = LiveState::new(clock::now(), 1);
    FlowTable::new(&lower_rates(rules).unwrap(), "c", &live).unwrap()
}

fn table(objects: &[&str]) -> FlowTable {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("r.yaml"), text_of(objects)).unwrap();
    compile(&sluice_config::load_rules(dir.path()).unwrap())
}

fn for_bob(name: &str, settings: &str) -> String {
    format!("{{name: {name}, match: {{users: [bob]}}, {settings}}}")
}

/// The rule that rejects a request of bob, which `explain` must predict.
fn rejecting(table: &FlowTable, request: &str) -> Option<String> {
    let (method, path) = request.split_once(' ').unwrap();
    let mut headers = HeaderMap::new();
    if path.ends_with("/exec") {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("SPDY/3.1"));
    }
    let info = RequestInfo::parse(&method.parse().unwrap(), &path.parse().unwrap(), &headers);
    let info = info.unwrap();
    let user = UserInfo {
        name: "bob".to_owned(),
        groups: vec!["staff".to_owned(), "devs".to_owned()],
        ..UserInfo::default()
    };
    let now = clock::now();
    let mut explained = table.explain(&info, &user, None, None, now).rules;
    explained.retain(|rule| rule.is_enforced && rule.outcome == RuleOutcome::Reject);
    let rejected = table.enter(&ClientRequest::new(&info, &user), now).err();
    let rule = rejected.map(|rejected| rejected.refusal.rule.unwrap());
    assert_eq!(explained.first().map(|first| &first.rule), rule.as_ref());
    rule
}

#[test]
fn a_ban_on_delete_covers_collections_but_no_evictions() {
    let eviction = "POST /api/v1/namespaces/n/pods/a/eviction";
    for (terms, expected) in [
        ("verbs: [delete]", [true, true, false, false]),
        ("verbs: [delete], names: [a]", [true, true, false, false]),
        ("resources: [pods], names: [a]", [true, true, false, false]),
        ("verbs: [deletecollection]", [false, true, false, false]),
        (
            "verbs: [delete, -deletecollection]",
            [true, false, false, false],
        ),
        ("verbs: [delete], namespaces: [other]", [false; 4]),
        ("verbs: [get], names: [a]", [false; 4]),
    ] {
        let ban = format!("{{name: ban, match: {{{terms}}}, refuse: forbidden}}");
        let table = table(&[&ban]);
        let requests = [DELETE_ONE, DELETE_ALL, eviction, LIST];
        let refused = requests.map(|request| rejecting(&table, request).is_some());
        assert_eq!(refused, expected, "{terms}");
    }
}

#[test]
fn an_exemption_for_delete_does_not_cover_collections() {
    let exempt = "{name: a, match: {verbs: [delete], names: [a]}, exempt: true}";
    let table = table(&[&format!("{exempt}, {NO_DELETES}")]);
    assert_eq!(rejecting(&table, DELETE_ONE), None);
    assert!(rejecting(&table, DELETE_ALL).is_some());
}

#[test]
fn a_limit_lifts_a_ban_of_another_object_only_if_it_says_so() {
    for (settings, in_same_object, in_other_object) in [
        ("rate: {perSecond: 9}", false, true),
        ("rate: {perSecond: 9}, continue: true", true, true),
        ("rate: {perSecond: 9}, continue: false", false, false),
        ("exempt: true", false, false),
    ] {
        let first = for_bob("first", settings);
        let is_banned = |objects: &[&str]| rejecting(&table(objects), DELETE_ONE).is_some();
        let together = format!("{first}, {NO_DELETES}");
        assert_eq!(is_banned(&[&together]), in_same_object, "{settings}");
        let apart = [first.as_str(), NO_DELETES];
        assert_eq!(is_banned(&apart), in_other_object, "{settings}");
        let no_writes = NO_DELETES.replace("[delete]", "[delete, patch]");
        assert_eq!(is_banned(&[&together, &no_writes]), in_other_object);
    }
}

#[test]
fn a_ban_after_a_limit_is_found_by_any_of_its_lists() {
    let limit = for_bob("limit", "rate: {perSecond: 9}");
    for (terms, expected) in [
        ("users: [ann, bob]", true),
        ("users: [ann, 'b*']", true),
        ("users: [-ann]", true),
        ("users: [ann]", false),
        ("namespaces: [m, n]", true),
        ("users: ['b*'], groups: [devs, -admins]", true),
        ("users: [bob], groups: [ops]", false),
    ] {
        let ban = format!("{{name: ban, match: {{{terms}}}, refuse: forbidden}}");
        let is_banned = rejecting(&table(&[&limit, &ban]), LIST).is_some();
        assert_eq!(is_banned, expected, "{terms}");
    }
}

#[test]
fn a_new_limit_changes_nothing_about_the_bans_of_other_objects() {
    let exec = "POST /api/v1/namespaces/n/pods/a/exec";
    let streaming = "GET /api/v1/pods?watch=1&sendInitialEvents=true";
    let requests = [DELETE_ONE, DELETE_ALL, LIST, exec, streaming];
    let verbs = ["'*'", "get", "create", "list", "watch", "delete"];
    let rule = |name: &str, verb: &str, terms: &str, action: &str| {
        format!("{{name: {name}, match: {{verbs: [{verb}], {terms}}}, {action}}}")
    };
    let rate = "rate: {perSecond: 99}";
    let limits = verbs.map(|verb| rule("new", verb, "users: [bob]", rate));
    for (excepted, banned) in verbs
        .iter()
        .flat_map(|verb| verbs.map(|other| (verb, other)))
    {
        let ban = rule("ban", banned, "groups: [-admins]", "refuse: forbidden");
        for action in ["exempt: true", rate] {
            let exception = rule("exception", excepted, "users: ['b*']", action);
            let object = format!("{exception}, {ban}");
            let refused = |objects: &[&str]| {
                let table = table(objects);
                requests.map(|request| rejecting(&table, request).is_some())
            };
            let before = refused(&[&object]);
            for limit in &limits {
                assert_eq!(refused(&[limit, &object]), before, "{limit} {object}");
            }
        }
    }
}

#[test]
fn only_the_first_limit_counts_and_a_ban_refunds_its_token() {
    let first = for_bob("first", "rate: {perSecond: 0.001, burst: 2}");
    let second = "{name: second, match: {verbs: [list]}, rate: {perSecond: 0.001}}";
    let observing = "{name: trial, match: {verbs: [list]}, refuse: busy, mode: observe}";
    let table = table(&[&first, second, observing, NO_DELETES]);
    for _ in 0..3 {
        assert_eq!(rejecting(&table, DELETE_ONE).unwrap(), "r3/ban");
    }
    let lists = [LIST; 3].map(|request| rejecting(&table, request));
    assert_eq!(lists, [None, None, Some("r0/first".to_owned())]);
    assert_eq!(table.flows()[2].counts.would_refuse, 2);
}

#[test]
fn the_last_good_rules_of_an_earlier_release_keep_their_meaning() {
    let load = |form: &str, objects: &[&str]| {
        let dir = tempfile::tempdir().unwrap();
        let cluster = "apiVersion: sluice.io/v1alpha1\nkind: UpstreamCluster\nmetadata: {name: c}\n\
            spec: {default: true, endpoints: [{url: 'http://127.0.0.1:1'}], \
            identity: {mode: passThrough}, clients: {anonymous: true}}\n";
        let text = cluster.to_owned() + &text_of(objects);
        let saved = serde_json::json!({"form": form, "files": [{"path": "r.yaml", "text": text}]});
        fs::write(dir.path().join("saved"), saved.to_string()).unwrap();
        let file = dir.path().join("sluice.yaml");
        let config = "apiVersion: sluice.io/v1alpha1\nkind: GatewayConfig\nrulesDir: rules\n\
            listen: {address: '127.0.0.1:0', tls: {certFile: saved, keyFile: saved}}\n\
            lastGoodFile: saved\n";
        fs::write(&file, config).unwrap();
        sluice_config::load_last_good(&file).map(|loaded| compile(&loaded.rules))
    };
    let earlier = "sluice.io/last-good/v1";
    let limit = for_bob("limit", "rate: {perSecond: 9}");
    let nobody = "{name: nobody, match: {resources: [pod]}, refuse: forbidden}";
    let allow_list = [&limit, nobody, "{name: others, refuse: forbidden}"];
    assert_eq!(rejecting(&load(earlier, &allow_list).unwrap(), LIST), None);
    assert!(load("sluice.io/last-good/v2", &allow_list).is_err());

    let table = load(earlier, &[NO_DELETES]).unwrap();
    assert!(rejecting(&table, DELETE_ONE).is_some());
    assert_eq!(rejecting(&table, DELETE_ALL), None);
}
