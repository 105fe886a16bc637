//! Starting with an invalid rules directory falls back to the last known good rules.

use std::time::Duration;

use sluice_e2e::client::Client;
use sluice_e2e::process::eventually;

use crate::upstream::{Fixture, QUICK};

async fn config(admin: &Client) -> serde_json::Value {
    let response = admin.once("GET", "/admin/v1/config", "").await.unwrap();
    response.json()
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_rules_at_startup_fall_back_to_last_known_good() {
    let fixture = Fixture::of("lastGoodFile: last-good.json\n").await;
    let site = &fixture.site;
    let serves = || async {
        let response = site
            .superuser_client()
            .once("GET", QUICK, "")
            .await
            .unwrap();
        assert_eq!(response.status, 200, "{response:?}");
    };
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    serves().await;
    gateway.kill();

    let rules = std::fs::read_dir(site.path("rules")).unwrap();
    let file = rules.map(|entry| entry.unwrap().path()).next().unwrap();
    let good = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, good.replace("endpoints", "endpoint")).unwrap();
    // `check` reports the error, but the gateway still starts.
    let output = site.fails(&["check", "--config", "sluice.yaml"]);
    assert!(output.contains("did you mean `endpoints`?"), "{output}");
    gateway.start();
    gateway.ready().await;
    serves().await;
    let view = config(&gateway.admin).await;
    let error = view["lastError"].as_str().unwrap();
    assert!(error.contains("did you mean `endpoints`?"), "{view}");

    std::fs::write(&file, &good).unwrap();
    let response = gateway.admin.once("POST", "/admin/v1/reload", "").await;
    assert!(response.unwrap().status.is_success());
    let view = config(&gateway.admin).await;
    assert!(view["lastError"].is_null(), "{view}");
    serves().await;
}

/// As with a volume that is not mounted yet.
#[tokio::test(flavor = "multi_thread")]
async fn missing_rules_directory_falls_back_to_last_known_good() {
    let fixture = Fixture::of("lastGoodFile: last-good.json\n").await;
    let site = &fixture.site;
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    gateway.kill();
    std::fs::rename(site.path("rules"), site.path("away")).unwrap();
    let output = site.fails(&["check", "--config", "sluice.yaml"]);
    assert!(output.contains("rules: cannot be listed"), "{output}");
    gateway.start();
    gateway.ready().await;
    assert_eq!(
        site.superuser_client()
            .once("GET", QUICK, "")
            .await
            .unwrap()
            .status,
        200
    );
    assert!(config(&gateway.admin).await["lastError"].is_string());
    std::fs::rename(site.path("away"), site.path("rules")).unwrap();
    eventually(
        "the restored directory to be loaded",
        Duration::from_secs(60),
        || async {
            let view = config(&gateway.admin).await;
            view["lastError"]
                .is_null()
                .then_some(())
                .ok_or(view.to_string())
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_audit_policy_falls_back_to_its_copy_and_then_to_logging_everything() {
    let settings =
        "lastGoodFile: good.json\naudit: {path: audit.log, policyFile: rules/audit.policy}\n";
    let policy = "apiVersion: audit.k8s.io/v1\nkind: Policy\n\
        rules: [{level: None, users: [quiet]}, {level: Metadata}]\n";
    let fixture = Fixture::of(settings).await;
    let site = &fixture.site;
    site.write("rules/audit.policy", policy);
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    gateway.kill();
    site.write("rules/audit.policy", "");
    let output = site.fails(&["check", "--config", "sluice.yaml"]);
    assert!(output.contains("audit.policyFile"), "{output}");
    site.write("rules/audit.policy", policy);

    for (has_copy, problem) in [
        (true, "last good policy"),
        (false, "every request is logged"),
    ] {
        std::fs::rename(site.path("rules"), site.path("away")).unwrap();
        if !has_copy {
            std::fs::remove_file(site.path("good.json.audit-policy")).unwrap();
        }
        site.write("audit.log", "");
        gateway.start();
        gateway.ready().await;
        gateway.assert_problem(problem).await;
        for name in ["quiet", "loud"] {
            let client = site.client(Some(&site.users.issue(name, &[], &[])));
            assert_eq!(client.once("GET", QUICK, "").await.unwrap().status, 200);
        }
        eventually("the audit events", Duration::from_secs(60), || async {
            let log = std::fs::read_to_string(site.path("audit.log")).unwrap();
            (log.contains("loud") && log.contains("quiet") != has_copy)
                .then_some(())
                .ok_or(log)
        })
        .await;

        std::fs::rename(site.path("away"), site.path("rules")).unwrap();
        let reloaded = gateway.admin.once("POST", "/admin/v1/reload", "").await;
        assert_eq!(reloaded.unwrap().json()["restartNeeded"], !has_copy);
        gateway.kill();
    }
}
