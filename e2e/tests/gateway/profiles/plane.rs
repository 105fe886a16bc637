//! Rules suggested from the audit log of a real control plane stop a flood and nothing else.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use sluice_e2e::parts::Parts;
use sluice_e2e::plane::{ControlPlane, ControlPlaneOptions, PARTS};
use sluice_e2e::robust::rng::SeededRng;
use sluice_e2e::workload::nodes_become_ready;

use super::{rejected, requests, sluice, sluice_json, write};

const POLICY: &str = "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n- level: Metadata\n";
const FLOODER: &str = "system:serviceaccount:default:flooder";

/// Runs a control plane through some rollouts, and returns its apiserver's audit log.
async fn record() -> String {
    let parts = Parts::require(&PARTS);
    let home = tempfile::tempdir().unwrap();
    let log = home.path().join("apiserver-audit.log");
    let options = ControlPlaneOptions {
        apiservers: 1,
        managers: 1,
        apiserver_flags: vec![
            format!(
                "--audit-policy-file={}",
                write(home.path(), "policy.yaml", POLICY)
            ),
            format!("--audit-log-path={}", log.display()),
        ],
        store_flags: Vec::new(),
        lease: Duration::from_secs(60),
    };
    let mut plane = ControlPlane::new(&parts, home.path(), &options);
    plane.start().await;
    let kubectl = &plane.kubectl[0];
    nodes_become_ready(&plane.apiservers[0].direct, kubectl, 5).await;
    let rolled_out = ["rollout", "status", "deployment/web", "--timeout=120s"];
    kubectl.ok(&[
        "create",
        "deployment",
        "web",
        "--image=web:1",
        "--replicas=20",
    ]);
    kubectl.ok(&rolled_out);
    for image in ["web=web:2", "web=web:3"] {
        kubectl.ok(&["set", "image", "deployment/web", image]);
        kubectl.ok(&rolled_out);
    }
    drop(plane);
    std::fs::read_to_string(log).unwrap()
}

/// Shuffles, splits and duplicates the lines, and compares every report with that of the original.
fn order_and_copies_change_no_report(lines: &[&str], rules_dir: &str) {
    let dir = tempfile::tempdir().unwrap();
    let reports = |log: &str| {
        let commands: [&[&str]; 4] = [
            &["profile"],
            &["profile", "system:kube-scheduler"],
            &["rules", "suggest"],
            &["rules", "simulate", rules_dir],
        ];
        commands.map(|it| sluice_json(&[it, &["--audit", log]].concat()))
    };
    let expected = reports(&write(dir.path(), "original.log", &lines.concat()));
    for seed in 1..=2 {
        let mut rng = SeededRng::new(seed, 0);
        let copies = lines.iter().filter(|_| rng.chance(25));
        let mut mixed: Vec<&str> = lines.iter().chain(copies).copied().collect();
        mixed.sort_by_cached_key(|_| rng.draw());
        for (number, part) in mixed.chunks(mixed.len() / 7 + 1).enumerate() {
            write(dir.path(), &format!("{seed}/{number}.log"), &part.concat());
        }
        let folder = dir.path().join(seed.to_string()).display().to_string();
        assert_eq!(reports(&folder), expected, "seed {seed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_from_the_first_half_of_a_log_reject_only_a_flood_in_the_second() {
    let log = record().await;
    let dir = tempfile::tempdir().unwrap();
    let lines: Vec<&str> = log
        .split_inclusive('\n')
        .filter(|it| it.ends_with('\n'))
        .collect();
    let events: Vec<Value> = lines
        .iter()
        .map(|it| serde_json::from_str(it).unwrap())
        .collect();
    let (first, second) = lines.split_at(lines.len() / 2);
    let minute = &events[first.len()]["stageTimestamp"].as_str().unwrap()[..16];
    let first = write(dir.path(), "first.log", &first.concat());
    let second = write(dir.path(), "second.log", &second.concat());

    // Each request counts once, also if its stages are in different files.
    let report = sluice_json(&["profile", "--audit", &second, &first]);
    let counted = events
        .iter()
        .filter(|it| it["stage"] != "RequestReceived")
        .filter(|event| {
            event["user"]["username"].is_string() || event["responseStatus"]["code"] == 401
        });
    let ids: BTreeSet<_> = counted.map(|it| it["auditID"].as_str().unwrap()).collect();
    assert_eq!(report["log"]["requests"], ids.len(), "{}", report["log"]);
    assert_eq!(report["log"]["badLines"], 0, "{}", report["log"]);
    let scheduler = sluice_json(&[
        "profile",
        "system:kube-scheduler",
        "--audit",
        &first,
        &second,
    ]);
    assert!(
        scheduler["openWatches"].as_u64().unwrap() > 0,
        "{scheduler}"
    );

    let rules = sluice(&["rules", "suggest", "--cluster", "main", "--audit", &first]);
    write(dir.path(), "rules/suggested.yaml", &rules);
    let rules_dir = dir.path().join("rules").display().to_string();
    let calm = sluice_json(&["rules", "simulate", &rules_dir, "--audit", &second]);
    assert!(
        calm["items"]
            .as_array()
            .unwrap()
            .iter()
            .any(|it| it["client"] == "kwok"),
        "{calm}"
    );
    assert_eq!(rejected(&calm), [], "{rules}");

    let flood = requests(FLOODER, ("list", "/api/v1/pods"), minute, 0..60, 32);
    let with_flood = lines.iter().copied().chain(flood.split_inclusive('\n'));
    order_and_copies_change_no_report(&Vec::from_iter(with_flood), &rules_dir);
    let flood = write(dir.path(), "flood.log", &flood);
    let flooded = sluice_json(&["rules", "simulate", &rules_dir, "--audit", &second, &flood]);
    let [(client, count)] = rejected(&flooded)[..] else {
        panic!("{flooded}")
    };
    println!(
        "{} requests; {count} of 1920 flood requests rejected\n{rules}",
        ids.len()
    );
    assert!(
        client == FLOODER && count * 10 >= 60 * 32 * 9,
        "{client}: {count}"
    );
}
