//! Rules that continue, limits in stored bytes, and callers who are not known.

use std::num::{NonZeroU32, NonZeroU64};
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use sluice_core::identity::UserInfo;
use sluice_core::runtime::clock;
use sluice_ratelimit::Quota;

use super::*;
use crate::test_request;

const MAPS: &str = "/api/v1/namespaces/a/configmaps";

fn rate(id: &str, burst: u32, key: &[KeyField]) -> RateRule {
    let hour = Duration::from_secs(3600);
    let burst = NonZeroU32::new(burst).unwrap();
    let mut rule = RateRule::new(id);
    rule.rate = Some(RateSpec {
        quota: Quota::new(NonZeroU32::MIN, hour, burst).unwrap(),
        is_global: false,
        wait: Duration::ZERO,
        key: key.to_vec(),
    });
    rule
}

fn with_permits(mut rule: RateRule, max: u32, key: &[KeyField], is_queued: bool) -> RateRule {
    let wait = Duration::from_secs(1);
    rule.in_flight = Some(InFlightSpec {
        max,
        key: key.to_vec(),
        queue: is_queued.then_some(QueueSpec { max: 9, wait }),
    });
    rule
}

fn ban(user: &str) -> RateRule {
    let mut rule = RateRule::new("ban");
    rule.matches.users = vec![user.to_owned()];
    rule.matches.verbs = vec!["list".to_owned()];
    rule.refuse = Some(Refuse::Forbidden);
    rule
}

fn live() -> Arc<LiveState> {
    LiveState::new(clock::now(), 7)
}

/// All rules but the last continue.
fn combined(live: &Arc<LiveState>, mut rules: Vec<RateRule>) -> FlowTable {
    for rule in rules.iter_mut().rev().skip(1) {
        rule.continues = true;
    }
    FlowTable::new(&rules, "prod", live).unwrap()
}

/// Fails with the ID of the rule that rejects the request.
fn send(table: &FlowTable, name: &str, method: Method, uri: &str) -> Result<Entry, String> {
    let user = UserInfo {
        name: name.to_owned(),
        ..UserInfo::default()
    };
    let info = test_request(method, uri);
    let entry = table.enter(&ClientRequest::new(&info, &user), clock::now());
    entry.map_err(|rejected| rejected.refusal.rule.unwrap())
}

fn list(table: &FlowTable, user: &str) -> Result<Entry, String> {
    send(table, user, Method::GET, MAPS)
}

fn admitted(entry: Result<Entry, String>) -> Admission {
    match entry.unwrap() {
        Entry::Admitted(admission) => admission,
        Entry::Waiting(_) => panic!("queued"),
    }
}

fn queued(entry: Result<Entry, String>) -> Waiting {
    match entry.unwrap() {
        Entry::Admitted(_) => panic!("admitted"),
        Entry::Waiting(waiting) => waiting,
    }
}

/// How many of a hundred lists pass.
fn passing(table: &FlowTable, user: &str) -> usize {
    (0..100).filter(|_| list(table, user).is_ok()).count()
}

#[test]
fn limits_for_each_and_for_all_hold_in_either_order() {
    let each = rate("each", 5, &[KeyField::User]);
    let all = rate("all", 12, &[]);
    for rules in [vec![each.clone(), all.clone()], vec![all, each]] {
        let table = combined(&live(), rules);
        assert_eq!(["a", "b", "c"].map(|user| passing(&table, user)), [5, 5, 2]);
    }
}

#[test]
fn a_later_ban_holds_and_uses_no_global_tokens() {
    let live = live();
    let mut all = rate("all", 3, &[]);
    all.rate.as_mut().unwrap().is_global = true;
    let later = live.moment(clock::now() + Duration::from_secs(3600));
    live.global.set_connected_until(later);
    let table = combined(&live, vec![all, ban("a")]);
    assert_eq!(passing(&table, "a"), 0);
    assert_eq!(live.global.take_usage(9), []);
    assert_eq!(passing(&table, "b"), 3);
}

#[test]
fn a_route_neither_exempts_nor_hides_a_limit() {
    let mut split = RateRule::new("split");
    let mut limit = rate("limit", 3, &[]);
    split.send_to = vec![SendSpec {
        subset: "canary".to_owned(),
        weight: NonZeroU32::MIN,
    }];
    limit.matches.users = vec!["a".to_owned()];
    let table = combined(&live(), vec![split, limit]);
    assert_eq!(passing(&table, "a"), 3);
    let admission = admitted(list(&table, "b"));
    assert_eq!(
        (admission.subset(), admission.is_exempt()),
        (Some("canary"), false)
    );
}

#[test]
fn rules_of_one_share_count_a_request_once() {
    let shared = |id| RateRule {
        share: Some("share".to_owned()),
        ..with_permits(rate(id, 4, &[]), 1, &[], false)
    };
    let table = combined(&live(), vec![shared("a"), rate("b", 9, &[]), shared("c")]);
    assert_eq!(passing(&table, "a"), 4);
}

#[test]
fn reordering_a_key_refills_no_bucket() {
    let live = live();
    let mut key = [KeyField::User, KeyField::Namespace];
    assert_eq!(passing(&combined(&live, vec![rate("r", 2, &key)]), "b"), 2);
    key.reverse();
    assert_eq!(passing(&combined(&live, vec![rate("r", 2, &key)]), "b"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_queued_request_takes_later_permits_only_after_its_wait() {
    for is_queued in [false, true] {
        let each = with_permits(RateRule::new("each"), 1, &[KeyField::User], true);
        let all = with_permits(rate("all", 10, &[]), 2, &[], is_queued);
        let table = combined(&live(), vec![each, all]);
        let first = admitted(list(&table, "a"));
        let [second, third, fourth] = [(); 3].map(|()| queued(list(&table, "a")));
        let of_b = admitted(list(&table, "b"));
        let timed_out = fourth.turn(clock::now).await.unwrap_err();
        assert_eq!(timed_out.refusal.rule.unwrap(), "each");

        drop(first);
        let of_c = admitted(list(&table, "c"));
        assert_eq!(
            second
                .turn(clock::now)
                .await
                .unwrap_err()
                .refusal
                .rule
                .unwrap(),
            "all"
        );
        drop((of_b, of_c));
        third.turn(clock::now).await.unwrap();
        assert_eq!(passing(&table, "d"), 6, "four requests were admitted");
    }
}

#[tokio::test(start_paused = true)]
async fn stored_bytes_hold_back_only_writes_that_store() {
    let mut rule = RateRule::new("r");
    rule.stored_bytes = Some(VolumeSpec {
        per_second: NonZeroU64::new(1000).unwrap(),
        burst: 1000,
        key: vec![KeyField::User],
    });
    let table = FlowTable::new(&[rule], "prod", &live()).unwrap();
    admitted(send(&table, "", Method::POST, MAPS)).charge_stored(6000, clock::now());
    let one = format!("{MAPS}/one");
    for (method, uri, passes) in [
        (Method::POST, MAPS, false),
        (Method::PATCH, &one, false),
        (Method::PATCH, &format!("{one}?dryRun=All"), true),
        (Method::DELETE, &one, true),
        (Method::GET, &one, true),
        (
            Method::PUT,
            "/apis/coordination.k8s.io/v1/namespaces/a/leases/b",
            true,
        ),
    ] {
        let info = test_request(method.clone(), uri);
        let user = UserInfo::default();
        let explained = table.explain(&info, &user, None, None, clock::now());
        assert_eq!(explained.rules[0].outcome == RuleOutcome::Admit, passes);
        assert_eq!(send(&table, "", method, uri).is_ok(), passes, "{uri}");
    }
    assert!(send(&table, "other", Method::POST, MAPS).is_ok());
    tokio::time::advance(Duration::from_secs(5)).await;
    assert!(send(&table, "", Method::POST, MAPS).is_ok());
}

#[test]
fn an_unknown_caller_gets_no_exemption_by_name_and_could_meet_any_ban() {
    let mut version = RateRule::new("version");
    let mut others = RateRule::new("others");
    version.matches.non_resource_paths = vec!["/version".to_owned()];
    others.matches.users = vec!["-a".to_owned()];
    let rules = vec![version, others, ban("a")];
    let table = FlowTable::new(&rules, "prod", &live()).unwrap();
    let user = UserInfo::default();
    let now = clock::now();
    for (uri, is_for_all) in [("/version", true), (MAPS, false)] {
        let info = test_request(Method::GET, uri);
        let mut request = ClientRequest::new(&info, &user);
        assert!(table.enter(&request, now).unwrap().is_exempt());
        request.is_unverified = true;
        assert_eq!(table.enter(&request, now).unwrap().is_exempt(), is_for_all);
        assert_eq!(table.could_refuse(None, &info, None, now), !is_for_all);
    }
}
