//! Searches of files that a real sink has written.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;

use http::{HeaderMap, Method};
use sluice_core::context::RequestId;
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_core::status::{Refusal, Stage};

use super::*;
use crate::audit::{self, Event, FileOptions, Policy, ResponseSummary, Sink as _, rotated_files};

fn at(second: u64) -> Duration {
    Duration::from_secs(1_790_000_000 + second)
}

fn user(name: &str) -> Option<Arc<UserInfo>> {
    Some(Arc::new(UserInfo {
        name: name.to_owned(),
        groups: vec!["team".to_owned()],
        ..UserInfo::default()
    }))
}

/// Its ID is the second in which it ends.
fn event(received: u64, ended: u64) -> Event {
    let uri = "/api/v1/namespaces/a/pods?limit=5".parse().unwrap();
    let source = "[::ffff:192.0.2.7]:1".parse().unwrap();
    Event {
        took: at(ended) - at(received),
        info: RequestInfo::parse(&Method::GET, &uri, &HeaderMap::new()).ok(),
        user: user("jane"),
        code: 200,
        ..Event::new(RequestId(ended.into()), at(received), source)
    }
}

struct Rig {
    dir: tempfile::TempDir,
    sink: FileSink,
    log: OwnLog,
}

impl Rig {
    /// A file holds about 400 events.
    fn new() -> Rig {
        let dir = tempfile::tempdir().unwrap();
        let sink = FileSink::open(options(&dir.path().join("audit.log"))).unwrap();
        let recorder = audit::spawn(Vec::new()).unwrap();
        let log = OwnFiles::of(&sink).unwrap().written_by(recorder, at(0));
        Rig { dir, sink, log }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("audit.log")
    }

    fn append(&self, text: &[u8]) {
        let file = fs::OpenOptions::new().append(true).open(self.path());
        file.unwrap().write_all(text).unwrap();
    }
}

fn options(path: &Path) -> FileOptions {
    FileOptions {
        path: path.to_owned(),
        bytes_max: 256 << 10,
        backups_max: 8,
        policy: None,
    }
}

/// One request in each of these seconds.
fn write(sink: &mut FileSink, seconds: impl IntoIterator<Item = u64>) {
    for second in seconds {
        sink.event(&event(second, second));
    }
    sink.flush();
}

#[derive(Default)]
struct Found {
    ids: Vec<u64>,
    progress: Progress,
    gaps: Vec<String>,
}

fn search(log: &OwnLog, since: u64, until: u64) -> Found {
    search_while(log, at(since)..=at(until), || {})
}

/// `meanwhile` runs once the search knows what it has to read.
fn search_while(log: &OwnLog, period: Period, meanwhile: impl FnOnce()) -> Found {
    let mut found = Found::default();
    let mut meanwhile = Some(meanwhile);
    let coverage = log.search(&period, &mut |step| {
        match step {
            Step::Request(view) => found.ids.push(view.id.0.try_into().unwrap()),
            Step::Progress(progress) => found.progress = progress,
        }
        meanwhile.take().into_iter().for_each(|run| run());
        ControlFlow::Continue(())
    });
    let gaps = coverage.continue_value().unwrap().gaps;
    found.gaps = gaps.iter().map(Gap::to_string).collect();
    found
}

#[test]
fn any_period_is_found_exactly_and_little_else_is_read() {
    let mut rig = Rig::new();
    write(&mut rig.sink, 0..3000);
    assert!(rotated_files(&rig.path()).unwrap().len() > 3);
    let line_bytes = fs::read_to_string(rig.path()).unwrap().find('\n').unwrap() as u64 + 1;
    for since in (0..3000).step_by(271) {
        for length in [0, 1, 450] {
            let until = 2999.min(since + length);
            let found = search(&rig.log, since, until);
            assert_eq!(found.ids, Vec::from_iter(since..=until));
            assert_eq!(found.gaps, [""; 0]);
            let margins = (DISORDER_MAX + LATE_END_MAX).as_secs();
            assert!(found.progress.read_bytes <= (length + margins) * line_bytes);
            assert_eq!(found.progress.read_bytes, found.progress.total_bytes);
        }
    }
    assert_eq!(search(&rig.log, 4000, 5000).progress.total_bytes, 0);
}

#[test]
fn a_request_counts_if_it_arrived_or_ended_in_the_period() {
    let mut rig = Rig::new();
    // The fourth is written late, as by the old process during an upgrade.
    let times = [
        (0, 0),
        (10, 105),
        (120, 120),
        (101, 101),
        (110, 170),
        (20, 180),
    ];
    for (received, ended) in times {
        rig.sink.event(&event(received, ended));
    }
    rig.sink.flush();
    assert_eq!(search(&rig.log, 100, 110).ids, [105, 101, 170]);
}

#[test]
fn a_logged_event_has_the_view_of_the_live_one() {
    let mut rig = Rig::new();
    let forged = r#"{"kind":"Event","stageTimestamp":"2001-01-01T00:00:00Z""#;
    let refusal = Refusal::too_many_requests(Stage::Limit, forged, None);
    let rejected = Event {
        impersonator: user("root"),
        user_agent: Some(forged.parse().unwrap()),
        code: 429,
        response: Some(Box::new(ResponseSummary::of_refusal(&refusal))),
        sent: 7,
        cluster: Some("prod".into()),
        endpoint: Some("https://a:6443".into()),
        cache: Some("hit"),
        rule: Some("limits/lists".into()),
        bucket: Some("limits/lists,user=jane".into()),
        wait_reason: Some("seats"),
        refused_by: Some("limit"),
        is_rejected_by_rule: true,
        ..event(5, 6)
    };
    let anonymous = Event {
        user: None,
        ..event(7, 7)
    };
    let events = [rejected, anonymous];
    events.iter().for_each(|it| rig.sink.event(it));
    rig.sink.admin(&audit::AdminChange {
        at: at(8),
        user: "root".to_owned(),
        groups: Vec::new(),
        source: None,
        path: "/admin/v1/reload".to_owned(),
        verb: "reload".to_owned(),
        target: String::new(),
        reason: String::new(),
        code: 200,
    });
    rig.sink.flush();
    let mut views = Vec::new();
    let coverage = rig.log.search(&(at(6)..=at(9)), &mut |step| {
        if let Step::Request(view) = step {
            views.push(format!("{view:?}"));
        }
        ControlFlow::Continue(())
    });
    let live = events.each_ref().map(EventView::from);
    assert_eq!(views, live.map(|view| format!("{view:?}")));
    assert!(coverage.continue_value().unwrap().gaps.is_empty());
}

#[test]
fn a_rotation_during_a_search_neither_hides_nor_repeats_events() {
    let mut rig = Rig::new();
    write(&mut rig.sink, 0..1000);
    let rotate = || write(&mut rig.sink, 1000..2000);
    let found = search_while(&rig.log, at(0)..=at(999), rotate);
    assert_eq!(found.ids, Vec::from_iter(0..1000));
    assert_eq!(found.gaps, [""; 0]);
}

#[test]
fn files_that_are_removed_during_a_search_are_a_gap() {
    let mut rig = Rig::new();
    write(&mut rig.sink, 0..1000);
    let rotate = || write(&mut rig.sink, 1000..7000);
    let found = search_while(&rig.log, at(0)..=at(999), rotate);
    assert_eq!(found.ids.last(), Some(&999));
    assert!(
        found.gaps[0].contains("could not be read"),
        "{:?}",
        found.gaps
    );
    let found = search(&rig.log, 0, 999);
    assert!(found.ids.is_empty() && found.gaps[0].contains("reaches back only to"));
}

#[test]
fn damaged_lines_are_counted_and_cost_no_other_event() {
    let mut rig = Rig::new();
    write(&mut rig.sink, 0..10);
    let whole = fs::read(rig.path()).unwrap();
    let line = whole.split(|byte| *byte == b'\n').nth(9).unwrap();
    // The next event continues the line that a crash has cut off.
    rig.append(&line[..line.len() - 20]);
    write(&mut rig.sink, 10..20);
    rig.append(&[0; 50_000]);
    rig.append(b"\n");
    write(&mut rig.sink, 20..30);
    rig.append(&line[..100]);
    let found = search(&rig.log, 0, 100);
    assert_eq!(found.ids, Vec::from_iter(0..30));
    assert_eq!(
        found.gaps,
        ["the audit log has 3 damaged lines near that time"]
    );
}

#[test]
fn a_search_stops_when_it_is_no_longer_wanted() {
    let mut rig = Rig::new();
    write(&mut rig.sink, 0..1000);
    let mut requests = 0;
    let flow = rig.log.search(&(at(0)..=at(999)), &mut |step| match step {
        Step::Request(_) => {
            requests += 1;
            ControlFlow::Break(())
        }
        Step::Progress(_) => ControlFlow::Continue(()),
    });
    assert!(flow.is_break() && requests == 1);
}

#[test]
fn an_empty_log_and_an_earlier_process_are_gaps() {
    let mut rig = Rig::new();
    assert_eq!(search(&rig.log, 0, 9).gaps, ["the audit log is empty"]);
    write(&mut rig.sink, 0..100);
    rig.log.started = at(50);
    assert!(search(&rig.log, 40, 60).gaps[0].starts_with("the gateway started at"));
    assert_eq!(search(&rig.log, 50, 60).gaps, [""; 0]);
}

#[test]
fn lost_events_are_a_gap_only_at_their_time() {
    let mut rig = Rig::new();
    write(&mut rig.sink, 0..10);
    let full = FileSink::open(options(Path::new("/dev/full"))).unwrap();
    assert!(OwnFiles::of(&full).is_none());
    rig.log.recorder = audit::spawn(vec![Box::new(full)]).unwrap();
    rig.log.recorder.event(event(0, 0));
    // A batch's losses are counted after its flush is confirmed, but before the next one.
    rig.log.recorder.flush(Duration::from_secs(60));
    let now = clock::wall();
    let minute = Duration::from_secs(60);
    let has_loss = |period: Period| {
        let gaps = search_while(&rig.log, period, || {}).gaps;
        gaps.iter().any(|it| it.contains("lost 1 event between"))
    };
    assert!(has_loss(now - minute..=now));
    assert!(!has_loss(now - 9 * minute..=now - 5 * minute));
}

#[test]
fn the_omissions_of_a_policy_are_described() {
    let omissions = |rules: serde_json::Value| {
        let policy =
            serde_json::json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": rules});
        serde_json::from_value::<Policy>(policy)
            .unwrap()
            .omissions()
    };
    let all = serde_json::json!({"level": "Metadata"});
    let leases = serde_json::json!({
        "level": "None", "userGroups": ["system:nodes"], "verbs": ["get", "update"],
        "resources": [{"group": "coordination.k8s.io", "resources": ["leases"]}],
    });
    let described = "groups=system:nodes verbs=get,update resources=leases.coordination.k8s.io";
    assert_eq!(omissions(serde_json::json!([all, leases])), [""; 0]);
    assert_eq!(omissions(serde_json::json!([leases, all])), [described]);
    assert_eq!(
        omissions(serde_json::json!([leases])),
        [described, "every request that no rule logs"]
    );
}
