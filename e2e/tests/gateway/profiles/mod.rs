//! Client profiles and the commands built on them: on a running gateway, and on audit logs.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

mod live;
mod logs;
mod plane;

use std::path::Path;

use serde_json::{Value, json};

/// The standard output of a command that must succeed.
fn sluice(args: &[&str]) -> String {
    let output = sluice_e2e::sluice::run(args);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{args:?}: {stderr}");
    String::from_utf8(output.stdout).unwrap()
}

fn sluice_json(args: &[&str]) -> Value {
    serde_json::from_str(&sluice(&[args, &["-o", "json"]].concat())).unwrap()
}

/// Writes a file below `dir`, and returns its path.
fn write(dir: &Path, name: &str, text: &str) -> String {
    let path = dir.join(name);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

/// Audit events of `rate` requests in each of `seconds`, which count from the start of `minute`.
fn requests(
    user: &str,
    (verb, uri): (&str, &str),
    minute: &str,
    seconds: std::ops::Range<u32>,
    rate: u32,
) -> String {
    let event = |second: u32, n: u32| {
        let time = format!("{minute}:{second:02}.{:06}Z", n * (1_000_000 / rate));
        let event = json!({"kind": "Event", "apiVersion": "audit.k8s.io/v1", "level": "Metadata",
            "auditID": format!("{second}-{n}"), "stage": "ResponseComplete", "verb": verb, "requestURI": uri,
            "user": {"username": user, "groups": ["system:authenticated"]}, "sourceIPs": ["192.0.2.1"],
            "responseStatus": {"code": 200}, "requestReceivedTimestamp": time, "stageTimestamp": time});
        format!("{event}\n")
    };
    seconds
        .flat_map(|second| (0..rate).map(move |n| event(second, n)))
        .collect()
}

/// The clients of a simulation that had requests rejected, and how many.
fn rejected(result: &Value) -> Vec<(&str, u64)> {
    let items = result["items"].as_array().unwrap().iter();
    let all = items.map(|item| {
        (
            item["client"].as_str().unwrap(),
            item["rejected"].as_u64().unwrap(),
        )
    });
    all.filter(|(_, count)| *count > 0).collect()
}
