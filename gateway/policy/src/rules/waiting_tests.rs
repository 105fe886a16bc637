//! Requests that wait for a token, on paused time.

use std::num::NonZeroU32;
use std::time::Duration;

use http::Method;
use sluice_core::identity::UserInfo;
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_ratelimit::{Percent, Quota, Ramp};

use super::*;
use crate::breakers::{BreakerFilter, BreakerTerms, Heartbeats, Scope};
use crate::test_request;

const PODS: &str = "/api/v1/pods";
const SECOND: Duration = Duration::from_secs(1);

fn plain_terms() -> BreakerTerms {
    BreakerTerms::new(
        "a test",
        "operator",
        Heartbeats::Spare,
        BreakerFilter::default(),
    )
}

/// One bucket for all, with a wait of a second.
fn rate(id: &str, per_second: u32, burst: u32) -> RateRule {
    let [per_second, burst] = [per_second, burst].map(|count| NonZeroU32::new(count).unwrap());
    let spec = RateSpec {
        quota: Quota::per_second(per_second, burst).unwrap(),
        is_global: false,
        wait: SECOND,
        key: Vec::new(),
    };
    let mut rule = RateRule::new(id);
    rule.rate = Some(spec);
    rule.continues = true;
    rule
}

fn one_at_once(queue: Option<QueueSpec>) -> RateRule {
    let mut rule = RateRule::new("one");
    let spec = InFlightSpec {
        max: 1,
        key: Vec::new(),
        queue,
    };
    rule.in_flight = Some(spec);
    rule.long_running = rule.in_flight.clone();
    rule.continues = true;
    rule
}

fn table(rules: &[RateRule]) -> FlowTable {
    FlowTable::new(rules, "prod", &LiveState::new(clock::now(), 7)).unwrap()
}

fn get(table: &FlowTable, path: &str) -> Result<Entry, Refusal> {
    let info = test_request(Method::GET, path);
    let user = UserInfo::default();
    Ok(table.enter(&ClientRequest::new(&info, &user), clock::now())?)
}

fn admitted(table: &FlowTable, path: &str) -> Admission {
    match get(table, path).unwrap() {
        Entry::Admitted(admission) => admission,
        Entry::Waiting(_) => panic!("{path} waits"),
    }
}

fn delayed(table: &FlowTable, path: &str, delay: Duration) -> Waiting {
    let Entry::Waiting(waiting) = get(table, path).unwrap() else {
        panic!("{path} does not wait")
    };
    assert_eq!(waiting.due(), Some(clock::now() + delay));
    waiting
}

#[tokio::test(start_paused = true)]
async fn few_and_many_workers_get_exactly_the_rate() {
    for workers in [1, 50, 300] {
        let table = table(&[rate("all", 100, 10)]);
        let end = clock::now() + 3 * SECOND;
        let work = async |_| {
            let mut served = 0;
            while clock::now() < end {
                match get(&table, PODS) {
                    Ok(Entry::Admitted(_)) => served += 1,
                    Ok(Entry::Waiting(waiting)) => {
                        waiting.turn(clock::now).await.unwrap();
                        served += u32::from(clock::now() <= end);
                    }
                    Err(_) => tokio::time::sleep(SECOND / 10).await,
                }
            }
            served
        };
        let served = futures_util::future::join_all((0..workers).map(work)).await;
        assert_eq!(served.iter().sum::<u32>(), 310, "{workers} workers");
        assert_eq!(table.flows()[0].counts.refused_rate > 0, workers > 100);
    }
}

#[tokio::test(start_paused = true)]
async fn explain_predicts_the_delay_and_the_rejection_beyond_it() {
    let table = table(&[rate("all", 2, 1)]);
    let predict = || {
        let info = test_request(Method::GET, PODS);
        let user = UserInfo::default();
        let rule = table
            .explain(&info, &user, None, None, clock::now())
            .rules
            .remove(0);
        (rule.outcome, rule.rate.unwrap().delay_seconds)
    };
    assert_eq!(predict(), (RuleOutcome::Admit, None));
    admitted(&table, PODS);
    let _waiting = [SECOND / 2, SECOND].map(|delay| {
        assert_eq!(predict(), (RuleOutcome::Queue, Some(delay.as_secs_f64())));
        delayed(&table, PODS, delay)
    });
    assert_eq!(predict(), (RuleOutcome::Reject, None));
    let refusal = get(&table, PODS).unwrap_err();
    assert!(refusal.message.contains("with a wait of up to 1s (bucket"));
    admitted(&table, "/apis/coordination.k8s.io/v1/namespaces/a/leases/b");
}

#[tokio::test(start_paused = true)]
async fn a_delayed_request_takes_its_permits_only_afterwards() {
    let mut slow = rate("slow", 1, 1);
    slow.matches.resources = vec!["pods".to_owned()];
    for rules in [[one_at_once(None), slow.clone()], [slow, one_at_once(None)]] {
        for query in ["", "?watch=1", "?watch=1&sendInitialEvents=true"] {
            let pods = format!("{PODS}{query}");
            let other = format!("/api/v1/secrets{query}");
            let table = table(&rules);
            admitted(&table, &pods);
            let waiting = delayed(&table, &pods, SECOND);
            admitted(&table, &other);
            let _running = waiting.turn(clock::now).await.unwrap();
            let full = delayed(&table, &pods, SECOND).turn(clock::now).await;
            assert_eq!(full.unwrap_err().refusal.rule.unwrap(), "one");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_longest_delay_counts_and_a_queue_follows_it() {
    let queue = Some(QueueSpec {
        max: 1,
        wait: SECOND,
    });
    let table = table(&[one_at_once(queue), rate("a", 2, 1), rate("b", 4, 1)]);
    let running = admitted(&table, PODS);
    let next = tokio::spawn(delayed(&table, PODS, SECOND / 2).turn(clock::now));
    let waiting = || Vec::from_iter(table.flows().iter().map(|flow| flow.counts.waiting));
    assert_eq!(waiting(), [0, 1, 0]);
    tokio::time::sleep(SECOND).await;
    assert_eq!(waiting(), [1, 0, 0]);
    drop(running);
    next.await.unwrap().unwrap();
    assert!(table.flows().iter().all(|flow| flow.counts.admitted == 2));
}

#[tokio::test(start_paused = true)]
async fn a_ban_returns_the_token_but_leaving_does_not() {
    let mut ban = RateRule::new("ban");
    ban.matches.resources = vec!["secrets".to_owned()];
    ban.refuse = Some(Refuse::Forbidden);
    let table = table(&[rate("all", 2, 1), ban]);
    admitted(&table, PODS);
    assert_eq!(get(&table, "/api/v1/secrets").unwrap_err().code, 403);
    drop(delayed(&table, PODS, SECOND / 2));
    let refusal = delayed(&table, PODS, SECOND).give_up(clock::now()).refusal;
    assert_eq!((refusal.code.as_u16(), refusal.retry_after), (429, Some(1)));
    assert!(get(&table, PODS).is_err());
    let counts = table.flows().remove(0).counts;
    assert_eq!((counts.waited, counts.waiting, counts.admitted), (2, 0, 1));
}

#[tokio::test(start_paused = true)]
async fn a_reload_keeps_waiting_requests_and_their_tokens() {
    let live = LiveState::new(clock::now(), 7);
    let load = |burst| FlowTable::new(&[rate("all", 2, burst)], "prod", &live).unwrap();
    admitted(&load(1), PODS);
    let first = delayed(&load(1), PODS, SECOND / 2);
    let second = delayed(&load(5), PODS, SECOND);
    live.sweep(clock::now());
    first.turn(clock::now).await.unwrap();
    second.turn(clock::now).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn waiting_requests_are_bounded_for_each_bucket_and_in_all() {
    let mut rule = rate("each", 100_000, 1);
    rule.rate.as_mut().unwrap().key = vec![KeyField::Resource];
    let table = table(&[rule]);
    let fill = |path| Vec::from_iter(std::iter::from_fn(|| get(&table, path).ok()).skip(1));
    let waiting = [PODS, "/api/v1/secrets"].map(fill);
    assert_eq!(waiting.each_ref().map(Vec::len), [10_000, 6_384]);
}

#[tokio::test(start_paused = true)]
async fn an_observing_rule_reports_the_delay_and_causes_none() {
    let mut rule = rate("trial", 2, 1);
    rule.mode = Mode::Observe;
    let table = table(&[rule]);
    let delays = [(); 4].map(|()| admitted(&table, PODS).would_wait());
    assert_eq!(delays, [None, Some(SECOND / 2), Some(SECOND), None]);
    let counts = table.flows().remove(0).counts;
    assert_eq!((counts.waited, counts.would_refuse), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn a_token_that_is_due_after_the_timeout_is_not_taken() {
    let table = table(&[rate("fast", 4, 1), rate("slow", 2, 1)]);
    let within = |timeout| format!("{PODS}?timeout={timeout}");
    admitted(&table, &within("1ms"));
    let info = test_request(Method::GET, &within("499ms"));
    let user = UserInfo::default();
    for _ in 0..10 {
        let refusal = get(&table, &within("499ms")).unwrap_err();
        assert_eq!(refusal.rule.as_deref(), Some("slow"));
        assert!(refusal.message.contains("the request's timeout is shorter"));
    }
    let explained = table.explain(&info, &user, None, None, clock::now());
    assert_eq!(explained.rules[1].outcome, RuleOutcome::Reject);
    delayed(&table, &within("500ms"), SECOND / 2);
    // Zero means no timeout, and a long one does not extend the rule's wait.
    delayed(&table, &within("0s"), SECOND);
    let refusal = get(&table, &within("1m")).unwrap_err();
    assert!(refusal.message.contains("with a wait of up to 1s (bucket"));
}

#[tokio::test(start_paused = true)]
async fn a_short_timeout_does_not_keep_a_request_out_of_a_queue() {
    let table = table(&[one_at_once(Some(QueueSpec {
        max: 1,
        wait: SECOND,
    }))]);
    let _running = admitted(&table, PODS);
    let entry = get(&table, "/api/v1/pods?timeout=1ms");
    assert!(matches!(entry, Ok(Entry::Waiting(_))));
}

/// The rule or breaker that stops a waiting request of jane's.
fn stopped_by(table: &FlowTable, method: Method, path: &str) -> Option<String> {
    let jane = UserInfo {
        name: "jane".into(),
        ..UserInfo::default()
    };
    let info = test_request(method, path);
    let checked = table.recheck(&ClientRequest::new(&info, &jane), clock::now());
    checked.err().map(|refusal| refusal.rule.unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_second_check_obeys_trips_with_their_exemptions_but_no_ramp_or_rate() {
    let lease = "/apis/coordination.k8s.io/v1/namespaces/a/leases/b";
    for (scope, name) in [
        (Scope::Cluster, "prod"),
        (Scope::Client, "jane"),
        (Scope::Rule, "all"),
    ] {
        let now = clock::now();
        let terms = plain_terms();
        let live = LiveState::new(now, 7);
        let table = FlowTable::new(&[rate("all", 2, 1)], "prod", &live).unwrap();
        live.breakers()
            .open(scope, name, &terms, None, now)
            .unwrap();
        let breaker = format!("breaker/{}/{name}", scope.as_str());
        assert_eq!(stopped_by(&table, Method::DELETE, PODS), Some(breaker));
        assert_eq!(stopped_by(&table, Method::PUT, lease), None);
        assert_eq!(live.breakers().list(now)[0].refused, 1);
        let counted = table.flows()[0].counts.refused_breaker;
        assert_eq!(counted, u64::from(scope == Scope::Rule));

        let ramp = Ramp {
            from: Percent::NONE,
            over: SECOND,
        };
        live.breakers()
            .open_ramp(scope, name, &terms, ramp, now)
            .unwrap();
        assert_eq!(stopped_by(&table, Method::DELETE, PODS), None);
        live.breakers().reset(scope, name).unwrap();
        admitted(&table, PODS);
    }
}

#[tokio::test(start_paused = true)]
async fn a_second_check_obeys_enforced_bans_after_their_exemptions() {
    let mut exempt = RateRule::new("exempt");
    exempt.matches.resources = vec!["secrets".to_owned()];
    let mut ban = RateRule::new("ban");
    ban.refuse = Some(Refuse::Forbidden);
    for (mode, expected) in [(Mode::Enforce, Some("ban")), (Mode::Observe, None)] {
        ban.mode = mode;
        let table = table(&[exempt.clone(), ban.clone()]);
        assert_eq!(
            stopped_by(&table, Method::DELETE, PODS).as_deref(),
            expected
        );
        assert_eq!(stopped_by(&table, Method::DELETE, "/api/v1/secrets"), None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_second_check_stops_an_unverified_caller_whom_a_trip_may_concern() {
    let lease = "/apis/coordination.k8s.io/v1/namespaces/a/leases/b";
    let now = clock::now();
    let terms = plain_terms();
    let live = LiveState::new(now, 7);
    let table = FlowTable::new(&[rate("all", 2, 1)], "prod", &live).unwrap();
    let refused = |method: Method, path: &str, is_unverified: bool| {
        let info = test_request(method, path);
        let user = UserInfo::default();
        let mut request = ClientRequest::new(&info, &user);
        request.is_unverified = is_unverified;
        let refusal = table.recheck(&request, now).err();
        refusal.map(|refusal| refusal.code.as_u16())
    };
    assert_eq!(refused(Method::DELETE, PODS, true), None);
    live.breakers()
        .open(Scope::Client, "jane", &terms, None, now)
        .unwrap();
    assert_eq!(refused(Method::DELETE, PODS, true), Some(503));
    assert_eq!(refused(Method::PUT, lease, true), None);
    assert_eq!(refused(Method::DELETE, PODS, false), None);
}
