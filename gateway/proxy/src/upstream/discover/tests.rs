//! What apiservers say of the slice is read as they write it, and nothing else is taken for it.

use super::slice::{Event, Lines, read, read_list};
use super::*;

fn urls(endpoints: &[EndpointSpec]) -> Vec<&str> {
    endpoints.iter().map(|it| it.url.as_str()).collect()
}

#[test]
fn slices_give_their_ready_addresses() {
    let slice = br#"{"kind":"EndpointSlice","addressType":"IPv4",
        "endpoints":[{"addresses":["10.0.0.2"],"conditions":{"ready":true}},
            {"addresses":["10.0.0.1"],"zone":"a"},
            {"addresses":["10.0.0.3"],"conditions":{"ready":false}}],
        "ports":[{"name":"https","port":6443,"protocol":"TCP"}]}"#;
    let found = read(slice, true).unwrap();
    assert_eq!(
        urls(&found),
        ["https://10.0.0.1:6443", "https://10.0.0.2:6443"]
    );
    assert_eq!(found[0].zone.as_deref(), Some("a"));
    let v6 = br#"{"endpoints":[{"addresses":["fd00::1"]}],"ports":[{"port":443}]}"#;
    assert_eq!(urls(&read(v6, false).unwrap()), ["http://[fd00::1]:443"]);
    for bad in [
        &b"{}"[..],
        b"no",
        br#"{"metadata":{"labels":{"endpointslice.kubernetes.io/managed-by":"sluice.io"}},
            "endpoints":[{"addresses":["10.0.0.1"]}],"ports":[{"port":8443}]}"#,
        br#"{"endpoints":[{"addresses":["x"]}],"ports":[{"port":1}]}"#,
    ] {
        assert!(read(bad, true).is_err());
    }
    assert!(finish(Vec::new()).is_err(), "none is no answer");
}

#[test]
fn a_list_says_from_where_to_watch_and_may_be_without_the_slice() {
    let list = |items: &str| {
        let list = format!(r#"{{"metadata":{{"resourceVersion":"7"}},"items":[{items}]}}"#);
        read_list(list.as_bytes(), true)
    };
    let slice = r#"{"metadata":{"name":"kubernetes"},"endpoints":[{"addresses":["10.0.0.1"]}],"ports":[{"port":6443}]}"#;
    let other = r#"{"metadata":{"name":"other"},"endpoints":[],"ports":[]}"#;
    let listed = list(&format!("{other},{slice}")).unwrap();
    assert_eq!(listed.version, "7");
    let found = listed.found.unwrap().unwrap();
    assert_eq!(urls(&found), ["https://10.0.0.1:6443"]);
    assert!(list(other).unwrap().found.is_none());
    let empty = r#"{"metadata":{"name":"kubernetes"},"endpoints":[],"ports":[{"port":1}]}"#;
    assert!(list(empty).unwrap().found.unwrap().is_err());
    for bad in [&b"{}"[..], b"no", br#"{"metadata":{},"items":[]}"#] {
        assert!(read_list(bad, true).is_err());
    }
}

/// Cut anywhere, as a connection may cut it.
#[test]
fn a_watch_is_read_event_by_event() {
    let event = |kind: &str, name: &str, version: u32| {
        format!(
            r#"{{"type":"{kind}","object":{{"kind":"EndpointSlice","metadata":{{"name":"{name}","resourceVersion":"{version}"}},"endpoints":[{{"addresses":["10.0.0.{version}"]}}],"ports":[{{"port":6443}}]}}}}"#
        )
    };
    let bookmark = r#"{"type":"BOOKMARK","object":{"metadata":{"resourceVersion":"4"}}}"#;
    let gone = r#"{"type":"ERROR","object":{"kind":"Status","code":410,"reason":"Expired"}}"#;
    let stream = [
        event("ADDED", "kubernetes", 1),
        event("MODIFIED", "other", 2),
        String::new(),
        event("MODIFIED", "kubernetes", 3),
        bookmark.to_owned(),
        event("DELETED", "kubernetes", 5),
        gone.to_owned(),
    ];
    let stream = bytes::Bytes::from(stream.join("\n") + "\n");
    for size in [1, 7, 100, stream.len()] {
        let mut lines = Lines::default();
        let mut seen = Vec::new();
        for part in stream.chunks(size) {
            lines.take_in(&stream.slice_ref(part)).unwrap();
            while let Some(event) = lines.next(true).unwrap() {
                seen.push(match event {
                    Event::Changed(found, version) => {
                        format!("{} {version}", urls(&found.unwrap()).join(" "))
                    }
                    Event::Deleted(version) => format!("deleted {version}"),
                    Event::Bookmark(version) => format!("bookmark {version}"),
                    Event::Expired => "expired".to_owned(),
                });
            }
        }
        let expected = [
            "https://10.0.0.1:6443 1",
            "https://10.0.0.3:6443 3",
            "bookmark 4",
            "deleted 5",
            "expired",
        ];
        assert_eq!(seen, expected, "in parts of {size}");
    }
}

#[test]
fn what_is_no_event_or_too_long_for_one_is_a_fault() {
    let slow = r#"{"type":"ERROR","object":{"kind":"Status","code":504,"message":"slow"}}"#;
    for (bad, says) in [
        (slow, "504: slow"),
        ("{}", "invalid watch event"),
        ("no", "invalid watch event"),
        (r#"{"type":"ADDED","object":7}"#, "invalid watch event"),
    ] {
        let mut lines = Lines::default();
        let line = format!("{bad}\n");
        lines.take_in(&line.into()).unwrap();
        let fault = lines.next(true).unwrap_err();
        assert!(fault.contains(says), "{fault}");
    }
    let mut lines = Lines::default();
    let endless = bytes::Bytes::from(vec![b' '; 512 * 1024]);
    lines.take_in(&endless).unwrap();
    lines.take_in(&endless).unwrap();
    assert!(lines.take_in(&endless).is_err());
}

#[test]
fn found_ones_come_first_and_written_ones_are_kept() {
    let mut written =
        ["https://10.0.0.1:6443/", "https://lb:6443"].map(|url| EndpointSpec::new(url.to_owned()));
    written[0].labels = vec!["big".to_owned()];
    let found = ["https://10.0.0.1:6443", "https://10.0.0.2:6443"]
        .map(|url| EndpointSpec::new(url.to_owned()));
    let merged = merge(&written, &found);
    assert_eq!(
        urls(&merged),
        [
            "https://10.0.0.1:6443/",
            "https://10.0.0.2:6443",
            "https://lb:6443"
        ]
    );
    assert_eq!(merged[0].labels, ["big"]);
    let reserve: Vec<bool> = merged.iter().map(|it| it.is_reserve).collect();
    assert_eq!(reserve, [false, false, true]);
    assert_eq!(urls(&merge(&written, &[])), urls(&written));
}

/// The files in `testdata` are unedited responses of kube-apiserver 1.36.
#[test]
fn real_responses_are_parsed() {
    const URL: &str = "https://192.0.2.1:22143";
    let found = read(include_bytes!("testdata/slice.json"), true).unwrap();
    assert_eq!(urls(&found), [URL]);
    let listed = read_list(include_bytes!("testdata/list.json"), true).unwrap();
    assert_eq!(urls(&listed.found.unwrap().unwrap()), [URL]);
    let empty = read_list(include_bytes!("testdata/empty-list.json"), true).unwrap();
    assert!(empty.found.is_none());

    let mut lines = Lines::default();
    let watch = include_str!("testdata/watch.jsonl");
    assert!(watch.contains(r#""endpoints":null"#));
    lines.take_in(&watch.into()).unwrap();
    let events: Vec<_> = std::iter::from_fn(|| lines.next(true).unwrap()).collect();
    let [Event::Changed(Ok(added), _), Event::Bookmark(version)] = &events[..] else {
        panic!("{events:?}");
    };
    assert_eq!(urls(added), [URL]);
    assert!(version.parse::<u64>().is_ok(), "{version}");
}
