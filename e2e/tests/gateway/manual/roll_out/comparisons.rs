//! The comparisons of an observing cache find no difference until there is one.

use std::fs;
use std::time::Duration;

use serde_json::json;
use sluice_e2e::client::{Client, Http2};
use sluice_e2e::process::eventually;
use sluice_e2e::sluice::binary;

use super::traffic::{CONFIG_MAPS, JSON, ORIGIN, PAGE, Read, SERVED, STREAMING, Traffic};
use crate::manual::{LIMIT, Reader};

/// The gateway caches this text wrongly, and takes this user for an administrator.
const TEXT: &str = "confidential-text";
const USER: &str = "promoted";

/// Runs the gateway of a script with two faults, which nothing meets before the last check.
pub(in crate::manual) fn with_faults(script: &str) -> String {
    let mortal = binary().with_file_name("examples/mortal");
    assert!(mortal.exists(), "run `make test-build`");
    let faults = format!("SLUICE_CORRUPT_TEXT={TEXT} SLUICE_PROMOTE_USER={USER}");
    let run = format!("{faults} exec '{}' run", mortal.display());
    script.replace("sluice run", &run)
}

fn total(reader: &Reader, field: &str) -> u64 {
    let status = reader.json("sluice cache status");
    status["observing"][0][field].as_u64().unwrap()
}

/// Repeats a read until the total has grown. The gateway samples only one a second.
async fn until_counted(reader: &Reader, traffic: &Traffic, read: Read<'_>, field: &str) {
    let before = total(reader, field);
    eventually(&format!("{field} for {read:?}"), LIMIT, || async {
        assert!(!traffic.read(read).await);
        tokio::time::sleep(Duration::from_millis(300)).await;
        let has_grown = total(reader, field) > before;
        has_grown.then_some(()).ok_or(before.to_string())
    })
    .await;
}

pub(super) async fn every_shape_agrees(reader: &Reader, traffic: &Traffic) {
    for read in SERVED.into_iter().chain([PAGE]) {
        until_counted(reader, traffic, read, "results").await;
        assert_eq!(total(reader, "resultDifferences"), 0, "{read:?}");
    }
    assert!(total(reader, "decisions") > 0);
}

pub(super) async fn both_faults_are_reported(
    reader: &Reader,
    traffic: &Traffic,
    admin: &Http2,
    client: &impl Fn(&str) -> Client,
) {
    // Local authorization allows a class of reads only after a review has confirmed one.
    let allowed = || reader.metric(&["sluice_cache_allowed_locally_total"]);
    let list = format!("{CONFIG_MAPS}?resourceVersion=0");
    for _ in 0..2 {
        let before = allowed();
        eventually("an administrator's local decision", LIMIT, || async {
            admin.send("GET", &list, "").await.unwrap();
            (allowed() > before).then_some(()).ok_or(String::new())
        })
        .await;
    }
    assert_eq!(total(reader, "decisionDifferences"), 0);
    let denied = client(USER).once("GET", &list, "").await.unwrap();
    assert!(denied.status == 403 && !denied.headers.contains_key(ORIGIN));

    let object = json!({"metadata": {"name": "corrupt"}, "data": {"text": TEXT}});
    traffic.create(CONFIG_MAPS, &object).await;
    for rest in [
        "/corrupt?resourceVersion=0",
        "?resourceVersion=0",
        STREAMING,
    ] {
        until_counted(reader, traffic, (rest, JSON), "resultDifferences").await;
    }
    let listed = admin.send("GET", &list, "").await.unwrap();
    assert!(String::from_utf8_lossy(&listed.body).contains(TEXT));

    let logged = "grep 'authorization differs' gateway.log || true";
    reader.until(logged, |it| it.contains(USER)).await;
    assert_eq!(
        reader.metric(&["sluice_cache_differences_total", "decision"]),
        1
    );
    assert!(reader.metric(&["sluice_cache_differences_total", "result"]) >= 3);
    let log = fs::read_to_string(reader.dir.join("gateway.log")).unwrap();
    let mut results = log.lines().filter(|it| it.contains("result differs"));
    assert!(results.all(|it| it.contains("default/corrupt")), "{log}");
    assert!(log.contains("result differs") && !log.to_lowercase().contains(TEXT));
    let report = |it: &serde_json::Value| it["comparisons"]["differences"].as_u64() >= Some(4);
    reader.until_json("sluice report", report).await;
}
