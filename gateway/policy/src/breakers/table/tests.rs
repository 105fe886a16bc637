//! Filters, and the requests that breakers spare.

use http::{HeaderMap, Method};
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;

use super::*;
use crate::rules::{ClientRequest, FlowTable, LiveState, RateRule};

const PODS: &str = "/api/v1/namespaces/ci/pods";
const KUBECTL: &str = "kubectl/v1.36.2 (linux/amd64) kubernetes/abcdef0";

struct Tripped {
    live: Arc<LiveState>,
    table: FlowTable,
    now: Instant,
}

fn terms(filter: BreakerFilter) -> BreakerTerms {
    BreakerTerms::new("storm", "oncall", Heartbeats::Spare, filter)
}

fn tripped(scope: Scope, name: &str, terms: &BreakerTerms) -> Tripped {
    let now = clock::now();
    let live = LiveState::new(now, 7);
    let rules = vec![RateRule::new("all")];
    let table = FlowTable::new(&rules, "prod", &live).unwrap();
    let breakers = live.breakers();
    breakers.open(scope, name, terms, None, now).unwrap();
    Tripped { live, table, now }
}

fn user(name: &str, groups: &[&str]) -> UserInfo {
    UserInfo {
        name: name.to_owned(),
        groups: list(groups),
        ..UserInfo::default()
    }
}

fn list(entries: &[&str]) -> Vec<String> {
    entries.iter().map(|it| (*it).to_owned()).collect()
}

impl Tripped {
    fn refusal(
        &self,
        (user, impersonator): (&UserInfo, Option<&UserInfo>),
        agent: &str,
        request: &str,
    ) -> Option<Refusal> {
        let (method, uri) = request.split_once(' ').unwrap_or(("GET", request));
        let method: Method = method.parse().unwrap();
        let uri = uri.parse().unwrap();
        let info = RequestInfo::parse(&method, &uri, &HeaderMap::new()).unwrap();
        let sent = ClientRequest {
            impersonator,
            user_agent: Some(agent),
            ..ClientRequest::new(&info, user)
        };
        self.table.enter(&sent, self.now).err().map(Refusal::from)
    }

    fn passes(&self, user: &UserInfo, request: &str) -> bool {
        self.refusal((user, None), "agent/1.0", request).is_none()
    }
}

#[test]
fn a_filter_stops_only_what_matches_all_of_it() {
    let filter = BreakerFilter {
        verbs: list(&["list"]),
        resources: list(&["pods"]),
        namespaces: list(&["ci"]),
        user_agents: list(&["agent"]),
        ..BreakerFilter::default()
    };
    let gateway = tripped(Scope::Client, "bot", &terms(filter));
    let bot = user("bot", &[]);
    for (request, passes) in [
        (PODS, false),
        (&format!("{PODS}?watch=1&sendInitialEvents=true"), false),
        (&format!("{PODS}?watch=1"), true),
        (&format!("{PODS}/one"), true),
        (&format!("POST {PODS}"), true),
        ("/api/v1/namespaces/ci/secrets", true),
        ("/api/v1/namespaces/web/pods", true),
    ] {
        assert_eq!(gateway.passes(&bot, request), passes, "{request}");
    }
    assert!(gateway.refusal((&bot, None), "other/1.0", PODS).is_none());
    assert!(gateway.passes(&user("alice", &[]), PODS));
}

#[test]
fn a_breaker_that_stops_deletions_stops_evictions_and_collection_deletes() {
    let requests = [
        format!("DELETE {PODS}/one"),
        format!("POST {PODS}/one/eviction"),
        format!("DELETE {PODS}"),
        format!("POST {PODS}/one/binding"),
    ];
    let cases: [(&[&str], &[&str], _); 7] = [
        (&["delete"], &[], [true, true, true, false]),
        (&["delete"], &["pods"], [true, true, true, false]),
        (&[], &["pods"], [true, true, true, false]),
        (&["delete"], &["-pods/eviction"], [true, false, true, false]),
        (
            &["delete", "-deletecollection"],
            &[],
            [true, true, false, false],
        ),
        (&["delete"], &["-pods"], [false; 4]),
        (&["create"], &["pods"], [false; 4]),
    ];
    for (verbs, resources, stopped) in cases {
        let filter = BreakerFilter {
            verbs: list(verbs),
            resources: list(resources),
            ..BreakerFilter::default()
        };
        let gateway = tripped(Scope::Cluster, "prod", &terms(filter));
        let stops = |request: &String| !gateway.passes(&user("bot", &[]), request);
        assert_eq!(
            requests.each_ref().map(stops),
            stopped,
            "{verbs:?} {resources:?}"
        );
    }
}

#[test]
fn no_scope_stops_heartbeats_or_leader_election_by_default() {
    let node = user("system:node:a", &["system:nodes"]);
    let scheduler = user("system:kube-scheduler", &[]);
    let lease = |of: &str| format!("PUT /apis/coordination.k8s.io/v1/namespaces/{of}/leases/a");
    for (scope, name) in [
        (Scope::Cluster, "prod"),
        (Scope::Rule, "all"),
        (Scope::Client, "system:*"),
    ] {
        for heartbeats in [Heartbeats::Spare, Heartbeats::Stop] {
            let terms = BreakerTerms::new("storm", "oncall", heartbeats, BreakerFilter::default());
            let gateway = tripped(scope, name, &terms);
            let passed = [
                gateway.passes(&node, &lease("kube-node-lease")),
                gateway.passes(&node, "PATCH /api/v1/nodes/a/status"),
                gateway.passes(&scheduler, &lease("kube-system")),
            ];
            assert_eq!(passed, [heartbeats == Heartbeats::Spare; 3], "{scope:?}");
            assert!(!gateway.passes(&node, PODS) && !gateway.passes(&scheduler, PODS));
        }
    }
}

#[test]
fn the_control_plane_can_read_the_heartbeats_that_a_trip_spares() {
    let manager = user("system:kube-controller-manager", &[]);
    let account = |name| user(&format!("system:serviceaccount:kube-system:{name}"), &[]);
    let reads = [
        "/apis/coordination.k8s.io/v1/leases?watch=1&resourceVersion=7",
        "/apis/coordination.k8s.io/v1/leases?watch=1&sendInitialEvents=true",
        "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases",
        "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/a",
        "/api/v1/nodes?limit=500",
        "/api/v1/nodes?watch=1",
        "/api/v1/nodes/a",
    ];
    let scopes = [
        (Scope::Cluster, "prod"),
        (Scope::Rule, "all"),
        (Scope::Client, "system:*"),
    ];
    for (scope, name) in scopes {
        let mut terms = terms(BreakerFilter::default());
        let gateway = tripped(scope, name, &terms);
        terms.heartbeats = Heartbeats::Stop;
        let stopped = tripped(scope, name, &terms);
        for read in reads {
            assert!(gateway.passes(&manager, read), "{scope:?} {read}");
            assert!(gateway.passes(&account("node-controller"), read), "{read}");
            assert!(
                !gateway.passes(&account("addon-controller"), read),
                "{read}"
            );
            assert!(
                gateway
                    .refusal((&manager, Some(&user("jane", &[]))), "", read)
                    .is_some()
            );
            assert!(!stopped.passes(&manager, read), "{scope:?} {read}");
        }
        for other in [
            "PUT /api/v1/nodes/a/status",
            "DELETE /api/v1/nodes/a",
            "/api/v1/nodes/a/proxy/x",
        ] {
            assert!(!gateway.passes(&manager, other), "{other}");
        }
    }
}

#[test]
fn operators_pass_a_cluster_trip_but_not_on_behalf_of_others() {
    let admin = user("root", &["system:masters"]);
    let jane = user("jane", &[]);
    let mut filter = BreakerFilter {
        allow_users: list(&["oidc:*"]),
        allow_groups: list(&["sre"]),
        ..BreakerFilter::default()
    };
    let gateway = tripped(Scope::Cluster, "prod", &terms(filter.clone()));
    for operator in [&admin, &user("oidc:kim", &[]), &user("lee", &["sre"])] {
        assert!(gateway.passes(operator, PODS), "{}", operator.name);
    }
    assert!(!gateway.passes(&jane, PODS));
    assert!(gateway.refusal((&jane, Some(&admin)), "", PODS).is_some());
    assert!(gateway.refusal((&admin, Some(&jane)), "", PODS).is_some());
    assert!(!tripped(Scope::Client, "root", &terms(filter.clone())).passes(&admin, PODS));
    filter.stop_admins = true;
    assert!(!tripped(Scope::Cluster, "prod", &terms(filter)).passes(&admin, PODS));
}

#[test]
fn kubectl_gets_the_reason_at_once_and_controllers_back_off() {
    let gateway = tripped(Scope::Client, "jane", &terms(BreakerFilter::default()));
    let jane = user("jane", &[]);
    let refusal = |agent, request| gateway.refusal((&jane, None), agent, request);
    assert_eq!(refusal(KUBECTL, PODS).unwrap().retry_after, None);
    assert_eq!(refusal("manager/v1", PODS).unwrap().retry_after, Some(5));
    for discovery in ["/api", "/apis/apps/v1", "/openapi/v3", "/version"] {
        assert!(refusal(KUBECTL, discovery).is_none(), "{discovery}");
        assert!(refusal("manager/v1", discovery).is_some(), "{discovery}");
    }
}

#[test]
fn a_breaker_from_before_the_start_continues_where_it_was() {
    let terms = terms(BreakerFilter::default());
    let Tripped { live, now, .. } = tripped(Scope::Client, "u", &terms);
    let ramp = Ramp {
        from: Percent::NONE,
        over: Duration::from_secs(1000),
    };
    let breakers = live.breakers();
    let began = now - Duration::from_secs(400);
    breakers
        .open_ramp(Scope::Client, "u", &terms, ramp, began)
        .unwrap();
    let shown = &breakers.list(now)[0];
    assert_eq!((shown.admitting_percent, shown.since_seconds), (40, 400));
}

#[test]
fn an_invalid_filter_names_its_field() {
    let verb = BreakerFilter {
        verbs: list(&["lsit"]),
        ..BreakerFilter::default()
    };
    assert!(verb.check().unwrap_err().starts_with("verbs: \"lsit\""));
    let resource = BreakerFilter {
        resources: list(&["pods", "pods/"]),
        ..BreakerFilter::default()
    };
    assert!(resource.check().unwrap_err().starts_with("resources[1]: "));
}

#[test]
fn health_checks_pass_every_trip() {
    for (scope, name, heartbeats, spares_single_checks) in [
        (Scope::Cluster, "prod", Heartbeats::Spare, true),
        (Scope::Cluster, "prod", Heartbeats::Stop, true),
        (Scope::Client, "probe", Heartbeats::Spare, true),
        (Scope::Client, "probe", Heartbeats::Stop, false),
    ] {
        let terms = BreakerTerms::new("storm", "oncall", heartbeats, BreakerFilter::default());
        let gateway = tripped(scope, name, &terms);
        let probe = user("probe", &[]);
        for path in ["/readyz", "/livez?verbose", "/healthz"] {
            assert!(gateway.passes(&probe, path), "{scope:?} {path}");
        }
        assert_eq!(gateway.passes(&probe, "/livez/ping"), spares_single_checks);
        assert!(!gateway.passes(&probe, "/readyzz"));
    }
}

#[test]
fn a_trip_spares_the_leader_election_of_an_unverified_caller() {
    let Tripped { table, now, .. } =
        tripped(Scope::Client, "bot", &terms(BreakerFilter::default()));
    for (namespace, is_impersonating, could_refuse) in [
        ("a", false, false),
        ("a", true, true),
        ("kube-node-lease", false, true),
    ] {
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/b");
        let info = crate::test_request(Method::PUT, &path);
        assert_eq!(
            table.could_refuse_as(None, &info, None, is_impersonating, now),
            could_refuse
        );
    }
}

#[test]
fn a_trip_is_narrowed_to_a_cluster_and_sources() {
    let info = crate::test_request(Method::GET, PODS);
    let bot = user("bot", &[]);
    for (cluster, source, is_stopped) in [
        ("prod", "10.0.0.7", true),
        ("prod", "::ffff:192.0.2.1", true),
        ("prod", "10.0.1.7", false),
        ("staging", "10.0.0.7", false),
    ] {
        let filter = BreakerFilter {
            clusters: list(&[cluster]),
            sources: list(&["10.0.0.0/24", "192.0.2.1"]),
            ..BreakerFilter::default()
        };
        let Tripped { table, now, .. } = tripped(Scope::Client, "bot", &terms(filter));
        let source = source.parse().ok();
        let request = ClientRequest {
            source,
            ..ClientRequest::new(&info, &bot)
        };
        let entry = table.enter(&request, now);
        assert_eq!(entry.is_err(), is_stopped, "{cluster} {source:?}");
        assert_eq!(table.could_refuse(source, &info, None, now), is_stopped);
    }
}

#[test]
fn a_trip_closes_watches_only_on_request_and_not_while_it_ramps() {
    let manager = user("system:kube-controller-manager", &[]);
    for (scope, name) in [
        (Scope::Cluster, "prod"),
        (Scope::Rule, "all"),
        (Scope::Client, "system:*"),
    ] {
        let mut terms = terms(BreakerFilter::default());
        let Tripped { live, table, now } = tripped(scope, name, &terms);
        let closes = |uri| {
            let info = crate::test_request(Method::GET, uri);
            table.closes_watch(&ClientRequest::new(&info, &manager), now)
        };
        assert!(!closes("/api/v1/pods?watch=1"));
        let trips = table.closing_trips();
        let breakers = live.breakers();
        terms.filter.close_watches = true;
        breakers.open(scope, name, &terms, None, now).unwrap();
        assert!(trips.has_changed().unwrap() && closes("/api/v1/pods?watch=1"));
        assert!(!closes("/api/v1/nodes?watch=1"), "it is essential");
        assert!(!closes("/api/v1/namespaces/a/pods/b/log?follow=1"));
        breakers
            .open_ramp(scope, name, &terms, Breakers::RELEASE, now)
            .unwrap();
        assert!(!closes("/api/v1/pods?watch=1"));
    }
}
