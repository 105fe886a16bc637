//! Tests that rate rules written in YAML lead to the documented decisions.

use http::{HeaderMap, Method};
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_policy::rules::{ClientRequest, Entry, FlowTable, LiveState};

use super::lower_rates;

/// A table with one rule, which admits one matching request per second.
fn table(matches: &str) -> FlowTable {
    table_of(&format!(
        "  - name: one\n    match: {matches}\n    rate: {{ perSecond: 1, key: [] }}\n"
    ))
}

/// A table with these rules.
fn table_of(rules: &str) -> FlowTable {
    let text = format!(
        "apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: {{ name: r }}\nspec:\n  \
         cluster: \"*\"\n  rules:\n{rules}"
    );
    table_of_file(&text)
}

fn table_of_file(text: &str) -> FlowTable {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("r.yaml"), text).unwrap();
    let rules = sluice_config::load_rules(dir.path()).unwrap();
    let live = LiveState::new(clock::now(), 1);
    FlowTable::new(&lower_rates(&rules).unwrap(), "c", &live).unwrap()
}

/// Admits a GET by alice, or returns the status code and `Retry-After` of the rejection.
fn get(
    table: &FlowTable,
    path: &str,
) -> Result<sluice_policy::rules::Admission, (u16, Option<u32>)> {
    let info = RequestInfo::parse(&Method::GET, &path.parse().unwrap(), &HeaderMap::new());
    let user = UserInfo {
        name: "alice".to_owned(),
        ..UserInfo::default()
    };
    let now = clock::now();
    let admitted = match table.enter(&ClientRequest::new(&info.unwrap(), &user), now) {
        Ok(Entry::Admitted(admission)) => Ok(admission),
        Ok(Entry::Waiting(waiting)) => Err(waiting.give_up(now)),
        Err(refusal) => Err(refusal),
    };
    let admitted = admitted.map_err(|rejected| rejected.refusal);
    admitted.map_err(|refusal| (refusal.code.as_u16(), refusal.retry_after))
}

#[test]
fn rules_with_the_same_share_use_one_limit() {
    let table = table_of(
        "  - { name: a, match: { resources: [pods] }, share: s, inFlight: { max: 2, key: [] } }\n  \
         - { name: b, match: { resources: [secrets] }, share: s, inFlight: { max: 2, key: [] } }\n  \
         - { name: c, match: { resources: [nodes] }, inFlight: { max: 2, key: [] } }\n",
    );
    let pods = get(&table, "/api/v1/pods").unwrap();
    let secrets = get(&table, "/api/v1/secrets").unwrap();
    assert!(matches!(get(&table, "/api/v1/pods"), Err((429, Some(_)))));
    assert!(matches!(
        get(&table, "/api/v1/secrets"),
        Err((429, Some(_)))
    ));
    assert!(get(&table, "/api/v1/nodes").is_ok());
    drop(secrets);
    assert!(get(&table, "/api/v1/pods").is_ok());
    drop(pods);
    // The shared limit is not listed as a rule of its own.
    assert_eq!(table.flows().len(), 3);
}

#[test]
fn refuse_rules_return_their_status_only_when_enforced() {
    let table = table_of(
        "  - { name: watch, match: { resources: [nodes] }, mode: observe, refuse: forbidden }\n  \
         - { name: never, match: { resources: [secrets] }, refuse: forbidden }\n  \
         - { name: later, match: { resources: [pods] }, refuse: busy }\n",
    );
    assert_eq!(get(&table, "/api/v1/secrets").unwrap_err(), (403, None));
    let (code, wait) = get(&table, "/api/v1/pods?watch=1").unwrap_err();
    assert!(code == 429 && (5..10).contains(&wait.unwrap()));
    let observed = get(&table, "/api/v1/nodes").unwrap();
    assert_eq!(observed.would_refuse().count(), 1);
    let refused: Vec<u64> = table
        .flows()
        .iter()
        .map(|flow| flow.counts.refused_always)
        .collect();
    assert_eq!(refused, [0, 1, 1]);
}

/// Whether the rule matches a request. If it does, a second such request is rejected.
fn matches(rule: &str, path: &str, groups: &[&str]) -> bool {
    let table = table(rule);
    let info = RequestInfo::parse(&Method::GET, &path.parse().unwrap(), &HeaderMap::new());
    let info = info.unwrap();
    let user = UserInfo {
        name: "alice".to_owned(),
        groups: groups.iter().map(|group| (*group).to_owned()).collect(),
        ..UserInfo::default()
    };
    let now = clock::now();
    let request = ClientRequest {
        user_agent: Some("kubectl/v1.33"),
        ..ClientRequest::new(&info, &user)
    };
    let first = table.enter(&request, now);
    assert!(first.is_ok());
    table.enter(&request, now).is_err()
}

#[test]
fn match_lists_select_the_documented_requests() {
    let pods = "/api/v1/namespaces/ns/pods";
    let deployments = "/apis/apps/v1/deployments";
    for (rule, path, expected) in [
        ("{}", pods, true),
        ("{}", "/version", true),
        ("{ resources: [-pods, -deployments] }", pods, false),
        ("{ resources: [-pods, -deployments] }", deployments, false),
        (
            "{ resources: [-pods, -deployments] }",
            "/api/v1/services",
            true,
        ),
        ("{ resources: [\"*\", \"!pods\"] }", pods, false),
        (
            "{ resources: [\"*\", \"!pods\"] }",
            "/api/v1/services",
            true,
        ),
        (
            "{ resources: [pods] }",
            "/api/v1/namespaces/ns/pods/p/log",
            false,
        ),
        (
            "{ resources: [pods/log] }",
            "/api/v1/namespaces/ns/pods/p/log",
            true,
        ),
        (
            "{ resources: [\"*/log\"] }",
            "/api/v1/namespaces/ns/pods/p/log",
            true,
        ),
        (
            "{ resources: [\"*\"] }",
            "/api/v1/namespaces/ns/pods/p/log",
            true,
        ),
        ("{ resources: [\"*\"] }", "/version", false),
        ("{ resources: [deployments] }", deployments, true),
        ("{ resources: [deployments.apps] }", deployments, true),
        ("{ resources: [deployments.] }", deployments, false),
        ("{ resources: [\"*.apps\"] }", deployments, true),
        ("{ resources: [\"*.apps\"] }", pods, false),
        ("{ nonResourcePaths: [/version] }", "/version", true),
        (
            "{ nonResourcePaths: [\"*\", -/version] }",
            "/version",
            false,
        ),
        ("{ nonResourcePaths: [\"*\"] }", pods, false),
        ("{ nonResourcePaths: [/x], resources: [pods] }", pods, true),
        ("{ verbs: [list] }", pods, true),
        ("{ verbs: [-list] }", pods, false),
        ("{ verbs: [\"*\"] }", pods, true),
        ("{ namespaces: [ns] }", pods, true),
        ("{ namespaces: [\"\"] }", pods, false),
        ("{ namespaces: [\"\"] }", deployments, true),
        ("{ namespaces: [-kube-system] }", deployments, true),
        ("{ users: [\"al*\"] }", pods, true),
        ("{ users: [\"al*\", -alice] }", pods, false),
        ("{ userAgents: [\"kubectl/*\"] }", pods, true),
        ("{ userAgents: [\"-kubectl/*\"] }", pods, false),
    ] {
        assert_eq!(
            matches(rule, path, &["system:authenticated"]),
            expected,
            "{rule} {path}"
        );
    }
}

/// One excluded group is enough, whatever other groups the user has.
#[test]
fn excluded_group_excludes_its_members() {
    let pods = "/api/v1/pods";
    let node = ["system:nodes", "system:authenticated"];
    for (rule, groups, expected) in [
        ("{ groups: [\"-system:nodes\"] }", &node[..], false),
        (
            "{ groups: [\"-system:nodes\"] }",
            &["system:authenticated"],
            true,
        ),
        ("{ groups: [\"*\", \"-system:nodes\"] }", &node, false),
        ("{ groups: [\"system:*\"] }", &node, true),
        ("{ groups: [dev] }", &node, false),
    ] {
        assert_eq!(matches(rule, pods, groups), expected, "{rule} {groups:?}");
    }
}

#[test]
fn documented_starting_rules_admit_a_healthy_cluster() {
    let manual = include_str!("../../../../docs/rate-limits.md");
    let section = manual.split_once("## A starting set of rules").unwrap().1;
    let yaml = section
        .split("```")
        .nth(1)
        .unwrap()
        .trim_start_matches("yaml");
    let table = table_of_file(yaml);
    let now = clock::now();
    let enter = |(name, group): (&str, &str), node: u8, method: Method, path: &str| {
        let info = RequestInfo::parse(&method, &path.parse().unwrap(), &HeaderMap::new());
        let user = UserInfo {
            name: name.to_owned(),
            groups: vec![group.to_owned(), "system:authenticated".to_owned()],
            ..UserInfo::default()
        };
        let info = info.unwrap();
        let request = ClientRequest {
            source: Some([10, 0, 0, node].into()),
            ..ClientRequest::new(&info, &user)
        };
        table.enter(&request, now)
    };
    let agent = ("system:serviceaccount:a:agent", "system:serviceaccounts");
    let kubelet = ("system:node:a", "system:nodes");
    let watch = "/api/v1/services?watch=1";
    let secret = "/api/v1/namespaces/a/secrets?watch=1&sendInitialEvents=true&fieldSelector=metadata.name%3Ds";
    let mut open = Vec::new();
    for node in 0..200 {
        open.extend((0..15).map(|_| enter(agent, node, Method::GET, watch)));
        open.push(enter(agent, node, Method::GET, "/api/v1/services"));
        open.push(enter(kubelet, 0, Method::GET, secret));
    }
    assert!(open.iter().all(|it| matches!(it, Ok(Entry::Admitted(_)))));

    // A process that has used up its rate still renews its leases.
    for who in [agent, kubelet] {
        assert!((0..1000).any(|_| enter(who, 0, Method::GET, "/api/v1/namespaces/a").is_err()));
    }
    let lease = "/apis/coordination.k8s.io/v1/namespaces/a/leases/leader";
    let manager = ("system:kube-controller-manager", "");
    for (who, method, path) in [
        (agent, Method::PUT, lease),
        (kubelet, Method::GET, "/api/v1/nodes/a"),
        (
            manager,
            Method::GET,
            "/apis/coordination.k8s.io/v1/leases?watch=1",
        ),
    ] {
        let entry = enter(who, 0, method, path);
        assert!(matches!(entry, Ok(Entry::Admitted(_))), "{path}");
    }
}

#[test]
fn a_rate_without_a_round_interval_is_shown_as_written() {
    for written in ["3", "0.3", "0.000007", "1.5", "7000", "12345", "60000"] {
        let table = table_of(&format!("  - {{name: a, rate: {{perSecond: {written}}}}}"));
        let text = table.flows().remove(0).rate.unwrap();
        assert!(text.starts_with(&format!("{written} a second, ")), "{text}");
    }
}

fn rules_of(kind: &str, spec: &str) -> sluice_config::RuleSet {
    let dir = tempfile::tempdir().unwrap();
    let text = format!(
        "apiVersion: sluice.io/v1alpha1\nkind: {kind}\nmetadata: {{ name: a }}\nspec: {{ {spec} }}\n"
    );
    std::fs::write(dir.path().join("r.yaml"), text).unwrap();
    sluice_config::lint_rules(dir.path()).unwrap()
}

#[test]
fn a_cluster_has_the_default_overload_policy_unless_it_is_off() {
    let written = rules_of("OverloadPolicy", "cluster: a");
    let written = super::lower_overload(&written, "a").unwrap().unwrap();
    let rules = rules_of("OverloadPolicy", "cluster: a, mode: off");
    assert!(super::lower_overload(&rules, "a").unwrap().is_none());
    let mut default = super::lower_overload(&rules, "b").unwrap().unwrap();
    assert_eq!(default.name, "default");
    default.name = "a".to_owned();
    assert_eq!(format!("{default:?}"), format!("{written:?}"));
}

#[test]
fn local_authorization_covers_the_volumes_of_nodes_unless_that_is_off() {
    for (key, expected) in [("", true), (", nodeVolumes: false", false)] {
        let spec = format!("cluster: a, resources: [pods], authorization: {{ local: true{key} }}");
        let rules = rules_of("CachePolicy", &spec);
        let settings = super::lower_cache(&rules, "a");
        assert_eq!(settings.authorizes_node_volumes, expected, "{spec}");
    }
}
