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

fn gzip(text: &(impl AsRef<[u8]> + ?Sized)) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(text.as_ref()).unwrap();
    encoder.finish().unwrap()
}

fn visit(files: &[&[u8]], visit: &mut dyn FnMut(&Entry<'_>)) -> Result<LogSummary, LogError> {
    let dir = tempfile::tempdir().unwrap();
    for (number, bytes) in files.iter().enumerate() {
        std::fs::write(dir.path().join(format!("{number}.log")), bytes).unwrap();
    }
    // A file that is named twice is read once.
    let paths = [dir.path().to_owned(), dir.path().join("0.log")];
    let mut files = LogFiles::open(&paths)?;
    // A few events, so that most tests sort on disk.
    files.sort_memory = 512;
    files.read(&|_| {}, visit)
}

fn read(files: &[&[u8]]) -> (Vec<String>, LogSummary) {
    let mut seen = Vec::new();
    let summary = visit(files, &mut |entry| {
        let sample = &entry.sample;
        assert_eq!(sample.source, Some([192, 0, 2, 1].into()));
        seen.push(format!(
            "{} {} {} {:?}",
            sample.client,
            sample.info.verb(),
            sample.info.resource(),
            sample.phase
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
        (
            "a wrapper by lines",
            format!(
                "{{\"records\": [\n{}]}}",
                plain.trim_end().replace('\n', ",\n")
            ),
        ),
    ] {
        assert_all_are_read(name, &text);
    }
}

fn assert_all_are_read(name: &str, text: &str) {
    let utf16 = "\u{feff}"
        .encode_utf16()
        .chain(text.trim_start_matches('\u{feff}').encode_utf16());
    for bytes in [
        gzip(text),
        utf16.flat_map(u16::to_le_bytes).collect(),
        text.into(),
    ] {
        let (seen, summary) = read(&[&bytes]);
        assert_eq!(seen, EXPECTED, "{name}: {summary:?}");
        let counts = (
            summary.events,
            summary.requests,
            summary.bad_lines,
            summary.duplicates,
        );
        assert_eq!(counts, (6, 3, 0, 0), "{name}: {summary:?}");
    }
}

fn csv<const N: usize>(
    delimiter: u8,
    header: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let mut writer = csv::WriterBuilder::new()
        .delimiter(delimiter)
        .from_writer(Vec::new());
    writer.write_record(header).unwrap();
    rows.for_each(|row| writer.write_record(row).unwrap());
    String::from_utf8(writer.into_inner().unwrap()).unwrap()
}

#[test]
fn query_results_give_the_same_requests() {
    let all: Vec<_> = events().into_iter().rev().collect();
    let texts: Vec<_> = all.iter().map(Value::to_string).collect();
    let rows = || {
        texts
            .iter()
            .map(|it| ["2026-03-02 10:00:00.000".to_owned(), it.clone()])
    };
    let cells = |it| json!([{"field": "@ptr", "value": "x"}, {"field": "@message", "value": it}]);
    let results = json!({"results": Vec::from_iter(texts.iter().map(cells)), "status": "Complete"});
    let console = all
        .iter()
        .map(|it| json!({"@timestamp": "t", "@message": it}));
    for (name, text) in [
        (
            "Logs Insights CSV",
            csv(b',', ["@timestamp", "@message"], rows()),
        ),
        (
            "with semicolons",
            csv(b';', ["Time", "Line"], rows()).replace('\n', "\r\n"),
        ),
        (
            "Logs Insights JSON",
            format!("{:#}", Value::from_iter(console)),
        ),
        ("get-query-results", format!("{results:#}")),
        ("the same on one line", results.to_string()),
        ("--query", format!("{:#}", json!(texts))),
        (
            "--output text",
            lines(&all, |it| format!("EVENTS\t1\tstream\t{it}\t1772445600000")),
        ),
        (
            "strings",
            lines(&all, |it| json!(it.to_string()).to_string()),
        ),
        (
            "logcli",
            lines(&all, |event| {
                format!("2026-03-02T10:00:00Z {{job=\"audit\"}} {event}")
            }),
        ),
        (
            "no labels",
            lines(&all, |event| format!("2026-03-02T10:00:00Z {{}} {event}")),
        ),
        (
            "jsonl",
            lines(&all, |event| {
                json!({"labels": {}, "line": event.to_string()}).to_string()
            }),
        ),
    ] {
        assert_all_are_read(name, &text);
    }
}

#[test]
fn the_aks_table_gives_the_same_requests() {
    let header = [
        "AuditId",
        "Stage",
        "RequestUri",
        "Verb",
        "User",
        "SourceIps",
        "StageReceivedTime",
    ];
    let fields = [
        "auditID",
        "stage",
        "requestURI",
        "verb",
        "user",
        "sourceIPs",
        "stageTimestamp",
    ];
    let all = events();
    let text = |it: &Value| it.as_str().map_or_else(|| it.to_string(), str::to_owned);
    let rows = || {
        all.iter()
            .map(|event| fields.map(|name| text(&event[name])))
    };
    let nested = all.iter().map(|event| {
        Value::from_iter(
            header
                .into_iter()
                .zip(fields.map(|name| event[name].clone())),
        )
    });
    let quoted = rows().map(|row| {
        let missing = ("ResponseStatus", "None".to_owned());
        Value::from_iter(header.into_iter().zip(row).chain([missing]))
    });
    assert_all_are_read("objects", &lines(&Vec::from_iter(nested), Value::to_string));
    assert_all_are_read("az", &format!("{:#}", Value::from_iter(quoted)));
    let table = csv(b',', header, rows());
    assert_all_are_read("CSV", &table);

    let times = |date: &str, suffix: &str| {
        let table = table.replace("StageReceivedTime", "StageReceivedTime [UTC]");
        table
            .replace("2026-03-02T", date)
            .replace(".250000Z", suffix)
    };
    let start = |text: String| read(&[text.as_bytes()]).1.from;
    let ten = start(table.clone()).unwrap();
    assert_eq!(start(times("2026-03-02 ", ".25")), Some(ten));
    assert_eq!(
        start(times("\"3/2/2026, ", ".250 PM\"")),
        Some(ten + 12 * 3600)
    );
    let (_, summary) = read(&[table.replacen("{", "", 1).as_bytes()]);
    let first = summary.first_bad_line.unwrap();
    assert!(first.error.starts_with("column User: "), "{first:?}");
    // The day may come first here.
    let unclear = times("\"02/03/2026, ", ".250\"").replace('\n', "\r\n");
    let (_, summary) = read(&[unclear.as_bytes()]);
    let first = summary.first_bad_line.unwrap();
    assert_eq!((summary.bad_lines, first.line), (6, 2));
    assert!(first.error.contains("02/03/2026"), "{first:?}");
}

#[test]
fn values_longer_than_the_line_buffer_are_streamed() {
    let mut all = events();
    all[1]["responseObject"] = json!({"items": [{"data": "\u{20ac}".repeat(500_000)}]});
    let batch = json!({"nextToken": null, "events": all});
    for text in [
        lines(&all, |it| format!("prefix {it}")),
        format!("[{batch}]"),
    ] {
        let (seen, summary) = read(&[text.as_bytes()]);
        assert_eq!(
            (seen, summary.bad_lines),
            (EXPECTED.map(str::to_owned).into(), 0)
        );
    }
}

#[test]
fn a_broken_element_costs_no_others() {
    let wrapped = events()
        .into_iter()
        .map(|it| json!({"message": it.to_string()}));
    let text = format!("{:#}", json!({"events": Vec::from_iter(wrapped)}));
    // The first event is not a request.
    let (seen, summary) = read(&[text.replacen("\"message\":", "message", 1).as_bytes()]);
    assert_eq!(seen, EXPECTED);
    assert_eq!(summary.first_bad_line.unwrap().line, 3);
    let (seen, summary) = read(&[&text.as_bytes()[..text.len() - 50]]);
    assert_eq!(seen, EXPECTED[..3]);
    assert_eq!(summary.first_bad_line.unwrap().error, "the JSON is cut off");
}

#[test]
fn an_event_counts_once_but_requests_may_share_an_id() {
    let all = events();
    let plain = lines(&all, Value::to_string);
    let azure = lines(&all[4..], |event| {
        json!({"properties": {"log": event.to_string()}}).to_string()
    });
    let (seen, summary) = read(&[plain.as_bytes(), &gzip(&plain), azure.as_bytes()]);
    assert_eq!(seen, EXPECTED);
    assert_eq!((summary.events, summary.duplicates), (6, 8));

    let list = |second| event(7, "ResponseComplete", "list", "/api/v1/pods", second);
    let mut other_user = list(0);
    let mut unnamed = list(0);
    other_user["user"]["username"] = "joe".into();
    unnamed["auditID"] = Value::Null;
    let distinct = [list(0), list(1), other_user, unnamed.clone(), unnamed];
    assert_eq!(
        read(&[lines(&distinct, Value::to_string).as_bytes()])
            .1
            .requests,
        5
    );
}

#[test]
fn archives_are_unpacked_or_skipped() {
    let all = events();
    let mut archive = tar::Builder::new(Vec::new());
    for (name, bytes) in [
        (
            "logs/new.log",
            lines(&all[3..], Value::to_string).into_bytes(),
        ),
        ("logs/._new.log", b"metadata".to_vec()),
        ("logs/old.log.gz", gzip(&lines(&all[..3], Value::to_string))),
        ("logs/other.zip", b"PK\x03\x04".to_vec()),
    ] {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        archive
            .append_data(&mut header, name, bytes.as_slice())
            .unwrap();
    }
    let archive = archive.into_inner().unwrap();
    for bytes in [gzip(&archive), archive] {
        let (seen, summary) = read(&[&bytes]);
        assert_eq!(
            (seen, summary.bad_lines),
            (EXPECTED.map(str::to_owned).into(), 0)
        );
        let [zip] = &summary.skipped_files[..] else {
            panic!("{summary:?}")
        };
        assert!(zip.file.ends_with("0.log/logs/other.zip") && zip.error.contains("unzip"));
    }
}

#[test]
fn gke_entries_are_converted() {
    let second = Cell::new(10);
    let entry = |method: &str, resource: &str, first: bool, last: bool| {
        let time = format!(
            "2026-03-02T10:00:{}.123456789Z",
            second.replace(second.get() + 1)
        );
        json!({"timestamp": time,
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

    let header = [
        "timestamp",
        "operation.id",
        "operation.first",
        "operation.last",
        "protoPayload.methodName",
        "protoPayload.resourceName",
        "protoPayload.authenticationInfo.principalEmail",
        "protoPayload.requestMetadata.callerIp",
    ];
    let rows = all.iter().rev().map(|entry| {
        let cell = |path: &str| {
            path.split('.')
                .fold(entry, |it, name| &it[name])
                .to_string()
        };
        header.map(|path| cell(path).replace('"', ""))
    });
    assert_eq!(read(&[csv(b',', header, rows).as_bytes()]).0, seen);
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
    let newest = file(&[5]);
    let older = gzip(&file(&[0, 1, 4]));
    let other = file(&[2, 3]);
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
    let head = lines(&all[..2], Value::to_string);
    let tail = lines(&all[2..], Value::to_string);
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
    // Wherever a line is cut, the next ones are read.
    let line = all[1].to_string();
    for length in 1..line.len() {
        let text = format!("{}\n{head}{tail}", &line[..length]);
        let (seen, summary) = read(&[text.as_bytes()]);
        assert_eq!(
            (seen.len(), summary.events, summary.bad_lines),
            (4, 6, 1),
            "{text}"
        );
    }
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
