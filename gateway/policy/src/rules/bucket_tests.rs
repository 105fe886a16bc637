//! The names of buckets and the messages of limits.

use std::num::{NonZeroU32, NonZeroU64};
use std::time::Duration;

use http::{HeaderMap, Method};
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_ratelimit::Quota;

use super::*;

const PODS: &str = "/api/v1/namespaces/shop/pods";
const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/shop/leases/a";

fn rate(id: &str, burst: u32, key: &[KeyField]) -> RateRule {
    RateRule {
        continues: true,
        message: Some("ask in #platform".to_owned()),
        rate: Some(RateSpec {
            quota: Quota::per_second(NonZeroU32::MIN, NonZeroU32::new(burst).unwrap()).unwrap(),
            is_global: false,
            wait: Duration::ZERO,
            key: key.to_vec(),
        }),
        ..RateRule::new(id)
    }
}

fn one_at_once(key: &[KeyField], queue: Option<QueueSpec>) -> InFlightSpec {
    InFlightSpec {
        max: 1,
        key: key.to_vec(),
        queue,
    }
}

fn table(rules: &[RateRule]) -> FlowTable {
    FlowTable::new(rules, "c", &LiveState::new(clock::now(), 7)).unwrap()
}

fn get(table: &FlowTable, name: &str, uri: &str) -> Result<Entry, Rejected> {
    let info = RequestInfo::parse(&Method::GET, &uri.parse().unwrap(), &HeaderMap::new()).unwrap();
    let user = UserInfo {
        name: name.to_owned(),
        ..UserInfo::default()
    };
    let request = ClientRequest {
        user_agent: Some("tool/1.0 (a,b=*)"),
        source: Some("::ffff:10.0.0.7".parse().unwrap()),
        ..ClientRequest::new(&info, &user)
    };
    table.enter(&request, clock::now())
}

fn buckets(table: &FlowTable, name: &str, uri: &str) -> String {
    let buckets = get(table, name, uri).unwrap().take_buckets();
    buckets.unwrap().to_string()
}

#[track_caller]
fn assert_names(rejected: &Rejected, bucket: &str) {
    assert_eq!(rejected.bucket.as_deref(), Some(bucket));
    let message = &rejected.refusal.message;
    let end = format!(" (bucket {bucket}): ask in #platform");
    assert!(message.ends_with(&end), "{message}");
}

#[tokio::test(start_paused = true)]
async fn a_rejection_names_the_bucket_that_another_client_used_up() {
    for is_global in [false, true] {
        let mut teams = rate("teams", 1, &[KeyField::Namespace]);
        teams.rate.as_mut().unwrap().is_global = is_global;
        let table = table(&[rate("each", 5, &[KeyField::User]), teams]);
        let drawn = buckets(&table, "alice", PODS);
        assert_eq!(drawn, "each,user=alice teams,namespace=shop");
        let rejected = get(&table, "bob", PODS).unwrap_err();
        assert_names(&rejected, "teams,namespace=shop");
        assert!(!rejected.refusal.message.contains("alice"));
        let drawn = buckets(&table, "bob", LEASE);
        assert_eq!(
            drawn,
            "each,user=bob,essential teams,namespace=shop,essential"
        );
    }
}

#[test]
fn a_name_is_one_word_with_its_fields_in_a_fixed_order() {
    let key = [
        KeyField::UserAgent,
        KeyField::SourceAddress,
        KeyField::Namespace,
        KeyField::Resource,
        KeyField::Verb,
        KeyField::User,
    ];
    let table = table(&[rate("a/b", 1, &key)]);
    let scale = "/apis/apps/v1/namespaces/shop/deployments/web/scale";
    assert_eq!(
        buckets(&table, "oidc:j\u{f6}rg@example.com\n", scale),
        "a/b,user=oidc:j%C3%B6rg@example.com%0A,verb=get,resource=deployments.apps/scale,\
         namespace=shop,sourceAddress=10.0.0.7,userAgent=tool/1.0%20%28a%2Cb%3D%2A%29"
    );
}

#[test]
fn each_bucket_is_listed_once_and_only_if_the_request_draws_from_it() {
    let shared = |id| RateRule {
        share: Some("share:x".to_owned()),
        in_flight: Some(one_at_once(&[], None)),
        long_running: Some(one_at_once(&[KeyField::User], None)),
        ..rate(id, 9, &[])
    };
    let limited = table(&[shared("first"), shared("second")]);
    assert_eq!(buckets(&limited, "alice", PODS), "share:x");
    let streaming_list = format!("{PODS}?watch=1&sendInitialEvents=true");
    let drawn = buckets(&limited, "alice", &streaming_list);
    assert_eq!(drawn, "share:x share:x,user=alice");

    let exempt = table(&[RateRule::new("exempt"), rate("all", 1, &[])]);
    assert_eq!(get(&exempt, "alice", PODS).unwrap().take_buckets(), None);
    let ban = RateRule {
        refuse: Some(Refuse::Busy),
        ..RateRule::new("ban")
    };
    let banned = table(&[rate("all", 1, &[]), ban]);
    assert_eq!(get(&banned, "alice", PODS).unwrap_err().bucket, None);

    let many = Vec::from_iter((0..1000).map(|number| rate(&format!("rule-{number}"), 1, &[])));
    assert!(buckets(&table(&many), "alice", PODS).len() < 2100);
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_limit_names_its_own_bucket() {
    let by_user = || rate("r", 9, &[KeyField::User]);
    let waiting = |entry| match entry {
        Ok(Entry::Waiting(waiting)) => waiting,
        other => panic!("{other:?}"),
    };
    let wait = Duration::from_secs(2);
    for queue in [None, Some(QueueSpec { max: 1, wait })] {
        let in_flight = Some(one_at_once(&[KeyField::Verb], queue));
        let table = table(&[RateRule {
            in_flight,
            ..by_user()
        }]);
        let _running = get(&table, "alice", PODS).unwrap();
        let queued = queue.map(|_| waiting(get(&table, "bob", PODS)));
        assert_names(&get(&table, "carol", PODS).unwrap_err(), "r,verb=list");
        if let Some(queued) = queued {
            assert_names(&queued.turn(clock::now).await.unwrap_err(), "r,verb=list");
        }
    }

    let bytes = Some(VolumeSpec {
        per_second: NonZeroU64::MIN,
        burst: 1,
        key: Vec::new(),
    });
    let sized = table(&[RateRule { bytes, ..by_user() }]);
    let Ok(Entry::Admitted(mut admission)) = get(&sized, "alice", PODS) else {
        panic!("the first request is not admitted");
    };
    admission.settle(1000, clock::now());
    assert_names(&get(&sized, "bob", PODS).unwrap_err(), "r");

    let mut delaying = rate("r", 1, &[]);
    delaying.rate.as_mut().unwrap().wait = wait;
    let delaying = table(&[delaying]);
    assert_eq!(buckets(&delaying, "alice", PODS), "r");
    let mut delayed = get(&delaying, "bob", PODS).unwrap();
    assert_eq!(delayed.take_buckets().as_deref(), Some("r"));
    assert_names(&waiting(Ok(delayed)).give_up(clock::now()), "r");
}
