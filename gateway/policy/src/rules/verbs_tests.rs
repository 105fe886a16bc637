//! Requests that have two verbs must pass the rules for both.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{HeaderMap, Response};
use sluice_core::body::Body;
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_ratelimit::Quota;

use super::*;
use crate::breakers::{BreakerFilter, BreakerTerms, Heartbeats, Scope};

const EXEC: &str = "/api/v1/namespaces/n/pods/p/exec";
const STREAMING_LIST: &str = "/api/v1/pods?watch=1&sendInitialEvents=true";

fn exempt(verbs: &[&str]) -> RateRule {
    let mut rule = RateRule::new(verbs.join(","));
    rule.matches.verbs = verbs.iter().map(|verb| (*verb).to_owned()).collect();
    rule
}

fn forbid(verbs: &[&str]) -> RateRule {
    RateRule {
        refuse: Some(Refuse::Forbidden),
        ..exempt(verbs)
    }
}

/// One request in flight, two long-running, and three tokens.
fn limit(verbs: &[&str]) -> RateRule {
    let at_most = |max| InFlightSpec {
        max,
        key: Vec::new(),
        queue: None,
    };
    RateRule {
        rate: Some(RateSpec {
            quota: Quota::per_second(NonZeroU32::MIN, NonZeroU32::new(3).unwrap()).unwrap(),
            is_global: false,
            wait: Duration::ZERO,
            key: Vec::new(),
        }),
        in_flight: Some(at_most(1)),
        long_running: Some(at_most(2)),
        ..exempt(verbs)
    }
}

struct Table {
    live: Arc<LiveState>,
    table: FlowTable,
    now: Instant,
}

impl Table {
    fn new(rules: impl Into<Vec<RateRule>>) -> Self {
        let rules = rules.into();
        let now = clock::now();
        let live = LiveState::new(now, 7);
        let table = FlowTable::new(&rules, "c", &live).unwrap();
        Table { live, table, now }
    }

    /// The error is the status code and the rule.
    fn enter(&self, method: &str, uri: &str, headers: &HeaderMap) -> Result<Entry, String> {
        let info = RequestInfo::parse(&method.parse().unwrap(), &uri.parse().unwrap(), headers);
        let user = UserInfo::default();
        let entry = self
            .table
            .enter(&ClientRequest::new(&info.unwrap(), &user), self.now);
        let entry = entry.map_err(|rejected| rejected.refusal);
        entry.map_err(|it| format!("{} {}", it.code.as_u16(), it.rule.unwrap()))
    }

    fn get(&self, uri: &str) -> Result<Entry, String> {
        self.enter("GET", uri, &HeaderMap::new())
    }

    fn upgrade(&self, method: &str, uri: &str) -> Result<Entry, String> {
        let mut headers = HeaderMap::new();
        headers.insert("connection", "Upgrade".parse().unwrap());
        headers.insert("upgrade", "websocket".parse().unwrap());
        self.enter(method, uri, &headers)
    }

    /// Admitted, in flight and long-running, for each rule by name.
    fn counts(&self) -> Vec<(u64, u64, u64)> {
        let counts = self.live.counts().into_iter();
        counts
            .map(|it| (it.admitted, it.in_flight, it.long_running))
            .collect()
    }
}

fn outcome(entry: Result<Entry, String>) -> String {
    match entry {
        Ok(entry) if entry.is_exempt() => "exempt".to_owned(),
        Ok(_) => "admitted".to_owned(),
        Err(refusal) => refusal,
    }
}

fn admitted(entry: Result<Entry, String>) -> Admission {
    match entry.unwrap() {
        Entry::Admitted(admission) => admission,
        Entry::Waiting(_) => panic!("queued"),
    }
}

#[test]
fn an_upgrade_must_pass_the_rules_for_create_and_get() {
    let cases = [
        (vec![forbid(&["create"])], "403 create", "403 create"),
        (vec![forbid(&["get"])], "403 get", "403 get"),
        (vec![forbid(&["-get"])], "403 -get", "403 -get"),
        (vec![forbid(&["-create"])], "403 -create", "403 -create"),
        (vec![forbid(&["-get", "-create"])], "admitted", "admitted"),
        (
            vec![exempt(&["get"]), forbid(&["create"])],
            "403 create",
            "403 create",
        ),
        (vec![limit(&["get"]), forbid(&["*"])], "403 *", "403 *"),
        (
            vec![limit(&["create"]), forbid(&["get"])],
            "403 get",
            "403 get",
        ),
        (vec![exempt(&["create"]), forbid(&["*"])], "403 *", "exempt"),
        (
            vec![exempt(&["get", "create"]), forbid(&["*"])],
            "exempt",
            "exempt",
        ),
        (vec![exempt(&["get"])], "admitted", "admitted"),
    ];
    for uri in [
        EXEC,
        "/api/v1/namespaces/n/pods/p/attach",
        "/api/v1/namespaces/n/pods/p/portforward",
        "/api/v1/nodes/n/proxy/exec/n/p/c",
    ] {
        for (rules, websocket, spdy) in &cases {
            let table = Table::new(rules.clone());
            assert_eq!(
                outcome(table.upgrade("GET", uri)),
                *websocket,
                "{uri} {rules:?}"
            );
            assert_eq!(
                outcome(table.upgrade("POST", uri)),
                *spdy,
                "{uri} {rules:?}"
            );
        }
    }
}

#[test]
fn other_requests_have_one_verb() {
    let table = Table::new([forbid(&["create", "list"])]);
    for entry in [
        table.upgrade("GET", "/api/v1/namespaces/n/pods/p/log"),
        table.get("/api/v1/nodes/n/proxy/metrics"),
        table.get("/api/v1/pods?watch=1&sendInitialEvents=false"),
        table.get("/api/v1/pods?watch=1"),
    ] {
        assert_eq!(outcome(entry), "admitted");
    }
}

#[test]
fn the_breaker_of_either_rule_stops_the_request() {
    let table = Table::new([exempt(&["get", "watch"]), limit(&["create", "list"])]);
    let terms = BreakerTerms::new("test", "test", Heartbeats::Spare, BreakerFilter::default());
    let breakers = table.live.breakers();
    breakers
        .open(Scope::Rule, "create,list", &terms, None, table.now)
        .unwrap();
    for entry in [table.upgrade("GET", EXEC), table.get(STREAMING_LIST)] {
        assert_eq!(outcome(entry), "429 breaker/rule/create,list");
    }
}

#[test]
fn a_request_counts_once_in_one_rule_or_one_share() {
    let shared = |verbs| RateRule {
        share: Some("share".to_owned()),
        ..limit(verbs)
    };
    let two_rules = vec![shared(&["get", "watch"]), shared(&["create", "list"])];
    for rules in [vec![limit(&["*"])], two_rules] {
        let table = Table::new(rules);
        let held = (
            admitted(table.upgrade("GET", EXEC)),
            admitted(table.get(STREAMING_LIST)),
        );
        assert!(table.upgrade("GET", EXEC).is_err(), "two are long-running");
        drop(held);
        assert!(table.get("/api/v1/pods").is_ok(), "the third token");
        assert!(table.get("/api/v1/pods").is_err());
    }
}

#[test]
fn a_streaming_list_must_pass_the_rules_for_list_and_watch() {
    for (rules, expected) in [
        (vec![forbid(&["list"])], "403 list"),
        (vec![forbid(&["-watch"])], "403 -watch"),
        (vec![exempt(&["watch"]), forbid(&["list"])], "403 list"),
        (vec![exempt(&["list"]), forbid(&["watch"])], "403 watch"),
        (vec![exempt(&["watch"])], "admitted"),
        (vec![exempt(&["list"]), exempt(&["watch"])], "exempt"),
    ] {
        assert_eq!(outcome(Table::new(rules).get(STREAMING_LIST)), expected);
    }
    let table = Table::new([limit(&["list"]), limit(&["*"])]);
    let first = admitted(table.get(STREAMING_LIST));
    assert_eq!(table.counts(), [(1, 0, 1), (1, 1, 0)]);
    assert_eq!(outcome(table.get(STREAMING_LIST)), "429 list");
    assert_eq!(outcome(table.get("/api/v1/pods")), "429 list");
    drop(first);
    assert_eq!(table.counts(), [(1, 0, 0), (1, 0, 0)]);
}

#[tokio::test(start_paused = true)]
async fn a_list_without_the_bookmark_gives_its_permit_to_the_queue_after_a_minute() {
    let mut rule = limit(&["*"]);
    rule.in_flight.as_mut().unwrap().queue = Some(QueueSpec {
        max: 1,
        wait: Duration::from_secs(3600),
    });
    let table = Table::new([rule]);
    let first = admitted(table.get(STREAMING_LIST));
    let _unread = first.release_after_initial_events(Response::new(Body::Empty));
    let Ok(Entry::Waiting(second)) = table.get(STREAMING_LIST) else {
        panic!("not queued");
    };
    let began = tokio::time::Instant::now();
    let _second = second.turn(|| table.now).await.unwrap();
    assert_eq!(began.elapsed().as_secs(), 60);
    assert_eq!(table.counts(), [(2, 1, 2)]);
}
