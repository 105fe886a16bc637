//! List shapes, sources, keys by address and agent, messages, cost and bytes.

use std::num::{NonZeroU32, NonZeroU64};
use std::time::{Duration, Instant};

use http::{Method, Response};
use sluice_core::body::Body;
use sluice_core::identity::UserInfo;
use sluice_core::net::Networks;
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_ratelimit::Quota;

use super::*;
use crate::test_request as request;

const PODS: &str = "/api/v1/pods";

fn table(rule: RateRule) -> FlowTable {
    FlowTable::new(&[rule], "prod", &LiveState::new(clock::now(), 7)).unwrap()
}

fn ask(
    table: &FlowTable,
    source: &str,
    agent: &str,
    uri: &str,
    now: Instant,
) -> Result<Admission, Refusal> {
    let info = request(Method::GET, uri);
    let user = UserInfo::default();
    let sent = ClientRequest {
        source: source.parse().ok(),
        user_agent: Some(agent),
        ..ClientRequest::new(&info, &user)
    };
    match table.enter(&sent, now)? {
        Entry::Admitted(admission) => Ok(admission),
        Entry::Waiting(_) => panic!("no rule has a queue"),
    }
}

fn volume(per_second: u64, burst: u64) -> Option<VolumeSpec> {
    let per_second = NonZeroU64::new(per_second).unwrap();
    Some(VolumeSpec {
        per_second,
        burst,
        key: Vec::new(),
    })
}

#[test]
fn a_rule_refuses_one_shape_from_one_network_with_its_own_message() {
    let networks = |text: &str| Networks::new([text.parse().unwrap()]);
    let matches = MatchSpec {
        list_shape: Some(ShapeMatch {
            unpaged: Some(true),
            read_through: Some(true),
            ..ShapeMatch::default()
        }),
        sources: Some(SourceMatch {
            included: networks("10.0.0.0/8"),
            excluded: networks("10.1.0.0/16"),
        }),
        ..MatchSpec::default()
    };
    let table = table(RateRule {
        matches,
        refuse: Some(Refuse::Forbidden),
        message: Some("use a watch".to_owned()),
        ..RateRule::new("r")
    });
    let now = clock::now();
    let refusal = ask(&table, "::ffff:10.0.0.1", "", PODS, now).unwrap_err();
    assert_eq!(refusal.message, "rule r forbids this request: use a watch");
    for (source, uri) in [
        ("10.1.0.1", PODS),
        ("192.0.2.1", PODS),
        ("10.0.0.1", "/api/v1/pods?limit=500"),
        ("10.0.0.1", "/api/v1/pods?resourceVersion=0"),
        ("10.0.0.1", "/api/v1/nodes/a"),
    ] {
        assert!(ask(&table, source, "", uri, now).is_ok(), "{source} {uri}");
    }
}

#[test]
fn one_account_gets_a_bucket_for_each_source_and_agent() {
    let mut rule = RateRule::new("r");
    rule.rate = Some(RateSpec {
        quota: Quota::per_second(NonZeroU32::MIN, NonZeroU32::MIN).unwrap(),
        is_global: false,
        wait: Duration::ZERO,
        key: vec![KeyField::SourceAddress, KeyField::UserAgent],
    });
    let table = table(rule);
    let now = clock::now();
    for (source, agent) in [("10.0.0.1", "a"), ("10.0.0.2", "a"), ("10.0.0.1", "b")] {
        assert!(ask(&table, source, agent, PODS, now).is_ok());
        let refusal = ask(&table, source, agent, PODS, now).unwrap_err();
        assert!(
            refusal
                .message
                .contains("for each source address and user agent (bucket")
        );
    }
}

#[test]
fn cost_is_reserved_by_estimate_and_settled_by_the_real_size() {
    let rule = RateRule {
        cost: volume(10, 50),
        ..RateRule::new("r")
    };
    let table = table(rule);
    let now = clock::now();
    let mut first = ask(&table, "", "", PODS, now).unwrap();
    let refusal = ask(&table, "", "", PODS, now).unwrap_err();
    assert!(
        refusal.message.contains("10 cost units a second"),
        "{}",
        refusal.message
    );
    first.settle(1000, now);
    // 301 units are owed in place of one: 30 seconds, of which the burst covers five.
    ask(&table, "", "", PODS, now)
        .unwrap()
        .settle(30_000_000, now);
    assert!(ask(&table, "", "", PODS, now + Duration::from_secs(25)).is_err());
    assert!(ask(&table, "", "", PODS, now + Duration::from_secs(26)).is_ok());
}

#[tokio::test]
async fn a_cache_hit_counts_as_bytes_but_not_as_cost() {
    for (cost, bytes, is_limited) in [
        (volume(1, 1), None, false),
        (None, volume(1000, 1000), true),
    ] {
        let rule = RateRule {
            cost,
            bytes,
            ..RateRule::new("r")
        };
        let table = table(rule);
        let now = clock::now();
        let response = Response::new(Body::from(vec![0; 1_000_000]));
        let response = ask(&table, "", "", PODS, now)
            .unwrap()
            .meter(response, true);
        response.into_body().collect_up_to(1 << 20).await.unwrap();
        assert_eq!(ask(&table, "", "", PODS, now).is_err(), is_limited);
    }
}
