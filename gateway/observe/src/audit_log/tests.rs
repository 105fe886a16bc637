//! The same requests are read from every form of a log.

use std::io::Write as _;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::*;
use crate::profile::Phase;

fn event(id: u32, stage: &str, verb: &str, uri: &str, second: u32) -> Value {
    let time = format!("2026-03-02T10:00:{second:02}.250000Z");
    json!({"kind": "Event", "auditID": id.to_string(), "stage": stage, "verb": verb, "requestURI": uri,
        "user": {"username": "jane", "groups": ["dev"]}, "sourceIPs": ["192.0.2.1", "10.0.0.1"],
        "responseStatus": {"code": 200}, "requestReceivedTimestamp": time, "stageTimestamp": time})
}

fn events() -> Vec<Value> {
    let watch = "/api/v1/pods?limit=5&watch=true";
    vec![
        event(1, "RequestReceived", "list", "/api/v1/pods", 0),
        event(1, "ResponseComplete", "list", "/api/v1/pods", 0),
        event(2, "RequestReceived", "watch", watch, 1),
        event(2, "ResponseStarted", "watch", watch, 1),
        event(3, "ResponseComplete", "patch", "/api/v1/nodes/n/status", 2),
        event(2, "ResponseComplete", "watch", watch, 3),
    ]
}

const EXPECTED: [&str; 4] = [
    "jane list pods Whole",
    "jane watch pods Start",
    "jane patch nodes Whole",
    "jane watch pods End",
];

fn lines(events: &[Value], line: impl Fn(&Value) -> String) -> String {
    events.iter().map(|it| line(it) + "\n").collect()
}

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

fn visit(files: &[&[u8]], visit: &mut dyn FnMut(&Entry<'_>)) -> Result<LogSummary, LogError> {
    let dir = tempfile::tempdir().unwrap();
    for (number, bytes) in files.iter().enumerate() {
        std::fs::write(dir.path().join(format!("{number}.log")), bytes).unwrap();
    }
    // A file that is named twice is read once.
    let paths = [dir.path().to_owned(), dir.path().join("0.log")];
    LogFiles::open(&paths)?.read(&|_| {}, visit)
}

fn read(files: &[&[u8]]) -> (Vec<String>, LogSummary) {
    let mut seen = Vec::new();
    let summary = visit(files, &mut |entry| {
        let it = &entry.sample;
        assert_eq!(it.source, Some([192, 0, 2, 1].into()));
        seen.push(format!(
            "{} {} {} {:?}",
            it.client,
            it.info.verb(),
            it.info.resource(),
            it.phase
        ));
    });
    (seen, summary.unwrap())
}

#[test]
fn every_wrapper_gives_the_same_requests() {
    let all = events();
    let each = |wrap: fn(String) -> Value| {
        all.iter()
            .map(|it| wrap(it.to_string()))
            .collect::<Vec<_>>()
    };
    let cloudwatch = each(|it| json!({"timestamp": 1, "message": it}));
    let azure = each(|it| json!({"category": "kube-audit", "properties": {"log": it}}));
    let plain = lines(&all, Value::to_string);
    let list = json!({"kind": "EventList", "items": all});
    let batches = cloudwatch
        .chunks(2)
        .map(|it| json!({"logEvents": it}).to_string());
    for (name, text) in [
        ("plain", plain.clone()),
        ("Go's escapes", plain.replace('&', "\\u0026")),
        (
            "Windows",
            format!("\u{feff}{}", plain.replace('\n', "\r\n\r\n")),
        ),
        ("quoted code", plain.replace(":200", r#":"200""#)),
        ("EventList", list.to_string()),
        ("indented EventList", format!("{list:#}")),
        ("array", json!(all).to_string()),
        ("indented array", format!("{:#}", json!(all))),
        (
            "S3 export",
            lines(&all, |it| format!("2026-03-02T10:00:00.000Z {it}")),
        ),
        (
            "filter-log-events",
            format!("{:#}", json!({"events": cloudwatch})),
        ),
        ("Firehose", batches.collect()),
        ("AKS", lines(&azure, Value::to_string)),
        ("Event Hubs", json!({"records": azure}).to_string()),
    ] {
        for bytes in [gzip(&text), text.into_bytes()] {
            let (seen, summary) = read(&[&bytes]);
            assert_eq!(seen, EXPECTED, "{name}");
            assert_eq!(
                (summary.events, summary.requests, summary.bad_lines),
                (6, 3, 0),
                "{name}"
            );
        }
    }
}

#[test]
fn gke_entries_are_converted() {
    let entry = |method: &str, resource: &str, first: bool, last: bool| {
        json!({"timestamp": "2026-03-02T10:00:00.123456789Z",
            "operation": {"id": method, "first": first, "last": last},
            "protoPayload": {"serviceName": "k8s.io", "methodName": method, "resourceName": resource,
                "authenticationInfo": {"principalEmail": "jane"}, "status": {},
                "requestMetadata": {"callerIp": "192.0.2.1"}}})
    };
    let all = [
        entry("io.k8s.core.v1.pods.list", "core/v1/pods", true, true),
        entry(
            "io.k8s.core.v1.pods.watch",
            "core/v1/namespaces/a/pods/p",
            true,
            false,
        ),
        entry(
            "io.k8s.core.v1.nodes.status.patch",
            "core/v1/nodes/n/status",
            true,
            true,
        ),
        entry(
            "io.k8s.core.v1.pods.watch",
            "core/v1/namespaces/a/pods/p",
            false,
            true,
        ),
        entry(
            "io.k8s.apps.v1.deployments.create",
            "apps/v1/namespaces/a/deployments/d",
            true,
            true,
        ),
        entry("io.k8s.get", "readyz", true, true),
    ];
    let (seen, _) = read(&[format!("{:#}", json!(all)).as_bytes()]);
    assert_eq!(seen[..4], EXPECTED);
    assert_eq!(
        seen[4..],
        ["jane create deployments Whole", "jane get  Whole"]
    );
}

#[test]
fn files_are_merged_by_time() {
    let all = events();
    let file = |numbers: &[usize]| {
        numbers
            .iter()
            .map(|n| format!("{}\n", all[*n]))
            .collect::<String>()
    };
    let (newest, older, other) = (file(&[5]), gzip(&file(&[0, 1, 4])), file(&[2, 3]));
    let (seen, summary) = read(&[newest.as_bytes(), &older, other.as_bytes(), b""]);
    assert_eq!(seen, EXPECTED);
    assert_eq!(
        (summary.events, summary.to.unwrap() - summary.from.unwrap()),
        (6, 3)
    );
}

#[test]
fn bad_lines_are_counted_and_cost_no_others() {
    let all = events();
    let mut undated = all[1].clone();
    undated["stageTimestamp"] = "yesterday".into();
    let (head, tail) = (
        lines(&all[..2], Value::to_string),
        lines(&all[2..], Value::to_string),
    );
    let text = format!("{head}{{\"kind\":\"Ev\nplain text\n{{}}\n{undated}\n{{\n{tail}");
    let (seen, summary) = read(&[text.as_bytes(), b"\n"]);
    assert_eq!(seen, EXPECTED);
    let first = summary.first_bad_line.unwrap();
    assert_eq!(
        (summary.bad_lines, first.line, &*first.error),
        (5, 3, "the JSON is cut off")
    );

    let packed = gzip(&format!("{head}{tail}"));
    let (_, summary) = read(&[&packed[..packed.len() - 6]]);
    assert_eq!(summary.incomplete_files.len(), 1);
    let error = visit(&[b"\xff\xfe{\0"], &mut |_| {}).unwrap_err();
    assert!(error.to_string().contains("UTF-16"), "{error}");
    assert!(LogFiles::open(&[PathBuf::from("no/such.log")]).is_err());
}

#[test]
fn requests_are_ordered_by_arrival_and_have_the_user_that_rules_see() {
    let mut slow = event(1, "ResponseComplete", "list", "/api/v1/pods", 9);
    slow["requestReceivedTimestamp"] = "2026-03-02T10:00:01Z".into();
    slow["impersonatedUser"] = json!({"username": "system:serviceaccount:ci:bot"});
    slow["annotations"] = json!({"sluice.io/response-bytes": "250000"});
    let text = lines(
        &[event(2, "ResponseComplete", "get", "/version", 5), slow],
        Value::to_string,
    );
    let mut seen = Vec::new();
    let mut ordered = Ordered::new(|it: &Request| {
        assert_eq!(it.phase, Phase::Whole);
        seen.push((
            it.at.as_secs() % 60,
            it.user.groups[0].clone(),
            it.outcome.cost,
        ));
    });
    visit(&[text.as_bytes()], &mut |entry| ordered.push(entry)).unwrap();
    assert_eq!(ordered.finish(), 0);
    assert_eq!(
        seen,
        [
            (1, "system:serviceaccounts".to_owned(), 3),
            (5, "dev".to_owned(), 1)
        ]
    );
}
