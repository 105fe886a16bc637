//! The tap's filters and bounds.

use audit::Sink as _;
use http::{HeaderMap, Method};
use http_body_util::BodyExt as _;
use sluice_admin_api::tap::TapEntry;
use sluice_core::context::RequestId;
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::status::Stage;
use sluice_observe::audit::{EventStage, FileOptions, FileSink};
use sluice_observe::audit_log::search::OwnFiles;

use super::*;

fn event(user: &str, uri: &str, code: u16) -> Event {
    Event {
        took: Duration::from_millis(20),
        info: RequestInfo::parse(&Method::GET, &uri.parse().unwrap(), &HeaderMap::new()).ok(),
        user: Some(Arc::new(UserInfo {
            name: user.to_owned(),
            ..UserInfo::default()
        })),
        code,
        ..Event::new(
            RequestId(1),
            Duration::from_secs(1_700_000_000),
            ([127, 0, 0, 1], 1).into(),
        )
    }
}

fn filter(query: &str) -> Result<Filter, Refusal> {
    Filter::parse(&format!("/?{query}").parse().unwrap())
}

#[test]
fn all_filters_must_match() {
    let mut list = event("ci:build", "/api/v1/namespaces/a/pods", 503);
    list.endpoint = Some("https://a:6443".into());
    list.rule = Some("limits/lists".into());
    list.bucket = Some("teams/all,namespace=a limits/lists,user=ci:build".into());
    let list = EventView::from(&list);
    for (query, expected) in [
        ("rule=limits/lists", true),
        ("rule=lists", true),
        ("rule=ists", false),
        ("rule=teams/all", true),
        ("bucket=teams/all,namespace%3Da", true),
        ("bucket=limits/lists,user%3Dci:build", true),
        ("bucket=limits/lists,user%3Dci", false),
        ("", true),
        ("user=ci%3A*&verb=list&resource=pods&namespace=a", true),
        ("user=jane&user=ci:build", true),
        ("user=-ci:*", false),
        ("user=ci:*&verb=get", false),
        ("code=5xx", true),
        ("code=429&code=500", false),
        ("rejected=true", false),
        ("slowerThan=10ms", true),
        ("slowerThan=1s", false),
        ("cluster=prod", false),
        ("endpoint=https://b:6443&endpoint=https://a:6443", true),
        ("endpoint=https://b:6443", false),
    ] {
        assert_eq!(filter(query).unwrap().matches(&list), expected, "{query}");
    }
    for invalid in [
        "usr=a",
        "bucket=",
        "since=",
        "since=yesterday",
        "since=5m&until=10m",
        "since=9000-01-01T00:00:00Z",
        "code=9xx",
        "code=x",
        "slowerThan=5",
        "resource=pods/",
    ] {
        assert!(filter(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn only_the_denial_of_a_guard_names_one() {
    for (stage, rule, is_rejected_by_rule, expected) in [
        (Stage::Authz, "default/roots", true, Some("default/roots")),
        (Stage::Authz, "limits/admitted", false, None),
        (Stage::Authz, sluice_recycle_bin::inline::RULE, true, None),
        (Stage::Limit, "limits/lists", true, None),
    ] {
        let mut denied = event("jane", "/api/v1/pods", 403);
        denied.refused_by = Some(stage.as_str());
        denied.rule = Some(rule.into());
        denied.is_rejected_by_rule = is_rejected_by_rule;
        let entry = entry_of(&EventView::from(&denied));
        assert_eq!(entry.guard.as_deref(), expected, "{rule}");
    }
}

#[tokio::test]
async fn a_large_response_appears_once_and_with_an_ipv4_address() {
    let mut tap = Tap::default();
    let stop = CancellationToken::new();
    let mut body = tap.listen(Filter::default(), stop).unwrap();
    let mut list = event("jane", "/api/v1/pods", 200);
    list.source = "[::ffff:192.0.2.7]:1".parse().unwrap();
    let start = Event {
        stage: EventStage::Started,
        ..list.clone()
    };
    tap.event(&start);
    tap.event(&list);
    let line = body.frame().await.unwrap().unwrap().into_data().unwrap();
    let first: TapEntry = serde_json::from_slice(&line).unwrap();
    assert_eq!((&*first.stage, &*first.source), ("complete", "192.0.2.7"));
}

#[tokio::test]
async fn a_listener_that_does_not_read_loses_entries_and_learns_how_many() {
    const SENT: u64 = 5_000;
    let mut tap = Tap::default();
    let mut body = tap
        .listen(Filter::default(), CancellationToken::new())
        .unwrap();
    for _ in 0..SENT {
        tap.event(&event("jane", "/api/v1/pods", 200));
    }
    let mut received = 0;
    let mut lost = 0;
    while received + lost < SENT {
        let line = body.frame().await.unwrap().unwrap().into_data().unwrap();
        match serde_json::from_slice(&line).unwrap() {
            TapLine::Request(_) => received += 1,
            TapLine::Dropped { dropped } => lost += dropped,
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(received + lost, SENT);
    assert!((1..=QUEUE_MAX as u64).contains(&received), "{received}");
}

#[tokio::test]
async fn listeners_are_limited_and_leave_nothing_behind() {
    let mut tap = Tap::default();
    let stop = CancellationToken::new();
    let listen = || tap.listen(Filter::default(), stop.clone());
    let mut open: Vec<_> = (0..LISTENERS_MAX).map(|_| listen().unwrap()).collect();
    assert_eq!(listen().unwrap_err().code, StatusCode::TOO_MANY_REQUESTS);
    open.clear();
    let mut body = listen().unwrap();
    stop.cancel();
    assert!(body.frame().await.is_none());
    drop(body);
    tap.event(&event("jane", "/api/v1/pods", 200));
    assert!(!tap.0.has_listeners.load(Ordering::Relaxed));
}

/// A log with more events than a search's queue holds, every tenth of them a 429.
fn searches(dir: &std::path::Path) -> Searches {
    let options = FileOptions {
        path: dir.join("audit.log"),
        bytes_max: 1 << 20,
        backups_max: 1,
        policy: None,
    };
    let mut sink = FileSink::open(options).unwrap();
    for number in 0..500 {
        let code = if number % 10 == 0 { 429 } else { 200 };
        sink.event(&event("jane", "/api/v1/pods", code));
    }
    sink.flush();
    let recorder = audit::spawn(Vec::new()).unwrap();
    let files = OwnFiles::of(&sink).unwrap();
    Searches::new(Log::Files(files.written_by(recorder, Duration::ZERO)))
}

fn start(searches: &Searches, query: &str) -> Result<Body, Refusal> {
    let filter = filter(query).unwrap();
    let period = filter.period.clone().unwrap();
    searches.start(period, filter, None, CancellationToken::new())
}

/// The number of requests, and the last line.
async fn read(body: Body) -> (usize, serde_json::Value) {
    let bytes = body.collect().await.unwrap().to_bytes();
    let lines = serde_json::Deserializer::from_slice(&bytes).into_iter();
    let mut lines: Vec<serde_json::Value> = lines.map(Result::unwrap).collect();
    let requests = lines.iter().filter(|it| it.get("uri").is_some()).count();
    (requests, lines.pop().unwrap())
}

#[tokio::test]
async fn a_search_ends_with_its_coverage() {
    let dir = tempfile::tempdir().unwrap();
    let body = start(&searches(dir.path()), "until=1m&code=429&user=jane");
    let (requests, last) = read(body.unwrap()).await;
    assert_eq!(requests, 50);
    assert_eq!(last["coverage"]["matched"], 50);
    assert_eq!(last["coverage"]["oldest"], "2023-11-14T22:13:20.020Z");
    for log in [Log::Stream, Log::Off] {
        let (_, last) = read(start(&Searches::new(log), "since=1m").unwrap()).await;
        assert_eq!(last["coverage"]["searched"], false);
        assert!(last["coverage"]["gaps"][0].is_string());
    }
}

#[tokio::test]
async fn searches_are_limited_and_end_when_their_readers_leave() {
    let dir = tempfile::tempdir().unwrap();
    let searches = searches(dir.path());
    let mut unread = Vec::from_iter(std::iter::from_fn(|| start(&searches, "until=1m").ok()));
    assert_eq!(unread.len(), 4);
    assert_eq!(read(unread.pop().unwrap()).await.0, 500);
    unread.clear();
    // Each slot becomes free again.
    while unread.len() < 4 {
        unread.extend(start(&searches, "until=1m").ok());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
