//! A running gateway: its audit events under a policy, and its profiles across a restart.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use sluice_e2e::client::Client;
use sluice_e2e::dev::Dev;
use sluice_e2e::process::eventually;
use sluice_e2e::sluice::{Gateway, run};

use super::{sluice, sluice_json, write};

const LIMIT: Duration = Duration::from_secs(60);
const CONFIGMAPS: &str = "/api/v1/namespaces/default/configmaps";
const POLICY: &str = "\
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- level: None
  verbs: [list]
- level: RequestResponse
";

/// The development gateway, with a policy, a state directory and its audit log on standard output.
async fn gateway(dev: &mut Dev, home: &Path) -> Gateway {
    dev.start().await;
    dev.end(rustix::process::Signal::TERM, LIMIT);
    let written = std::fs::read_to_string(dev.dir.join("sluice.yaml")).unwrap();
    let old_path = format!("path: {}", dev.dir.join("audit.log").display());
    let kept: String = written
        .split_inclusive('\n')
        .filter(|it| !it.starts_with("stateDir"))
        .collect();
    let config = kept.replace(
        &old_path,
        "path: \"-\"\n  maxSize: 1KiB\n  policyFile: policy.yaml",
    ) + "stateDir: state\nprofiles: { anomaly: { minLoad: 2, factor: 2 } }\n";
    let config = write(home, "sluice.yaml", &config);
    write(home, "policy.yaml", &POLICY.replace("verbs", "verb"));
    let check = run(&["check", "--config", &config]);
    let stderr = String::from_utf8_lossy(&check.stderr);
    assert!(
        !check.status.success() && stderr.contains("policy.yaml") && stderr.contains("verb"),
        "{stderr}"
    );
    write(home, "policy.yaml", POLICY);
    let admin = Client::new(dev.admin, &dev.pki("ca.crt"), Some(&dev.leaf("admin")));
    Gateway::new(home, Path::new(&config), admin)
}

#[tokio::test(flavor = "multi_thread")]
async fn profiles_see_what_the_policy_omits_and_survive_a_restart() {
    let home = tempfile::tempdir().unwrap();
    let mut dev = Dev::new(home.path());
    let mut gateway = gateway(&mut dev, home.path()).await;
    gateway.start();
    gateway.ready().await;
    let flags = [
        format!("--server=https://127.0.0.1:{}", dev.admin),
        format!("--certificate-authority={}", dev.pki("ca.crt").display()),
        format!("--client-certificate={}", dev.pki("admin.crt").display()),
        format!("--client-key={}", dev.pki("admin.key").display()),
    ];
    let flags = flags.each_ref().map(String::as_str);
    let text = |args: &[&str]| sluice(&[args, &flags].concat());
    let json = |args: &[&str]| sluice_json(&[args, &flags].concat());

    let client = dev.client();
    let connection = client.http2().await.unwrap();
    let watch = client.request("GET", &format!("{CONFIGMAPS}?watch=1"));
    let watch = connection
        .open(watch.body(Default::default()).unwrap())
        .await
        .unwrap();
    let created = connection.send(
        "POST",
        CONFIGMAPS,
        r#"{"metadata":{"generateName":"made-"}}"#,
    );
    let name = created.await.unwrap().json()["metadata"]["name"].clone();
    let missing = connection
        .send("GET", &format!("{CONFIGMAPS}/missing"), "")
        .await
        .unwrap();
    let flagged = eventually("the flood to be flagged", LIMIT, || async {
        for _ in 0..10 {
            connection.send("GET", CONFIGMAPS, "").await.unwrap();
        }
        let list = gateway
            .admin
            .once("GET", "/admin/v1/clients", "")
            .await
            .unwrap()
            .json();
        let first = list["items"][0].clone();
        first["anomaly"]
            .is_object()
            .then_some(first)
            .ok_or(list.to_string())
    })
    .await;
    let user = flagged["client"].as_str().unwrap();
    let reason = flagged["anomaly"]["reason"].as_str().unwrap();
    assert!(
        reason.starts_with("lists configmaps ") && reason.ends_with("unpaged, from 1 source"),
        "{reason}"
    );
    assert_eq!(flagged["openWatches"], 1);
    assert!(gateway.metric("sluice_profile_anomalies_total").await >= 1.0);
    assert_eq!(json(&["top"])["items"][0]["client"], user);
    assert!(text(&["top"]).contains("list configmaps"));
    assert!(text(&["profile", user]).contains("unpaged,noSelector,readThrough"));
    let rules = text(&["rules", "suggest"]);
    let is_left_out =
        rules.contains("was flagged for a flood") && !rules.contains("name: lists-of-");
    assert!(
        is_left_out && rules.contains("cluster: \"local\""),
        "{rules}"
    );
    drop(watch);
    let before = eventually("the watch to end", LIMIT, || async {
        let profile = json(&["profile", user]);
        (profile["openWatches"] == 0)
            .then_some(profile)
            .ok_or("open".to_owned())
    })
    .await;

    let process = gateway.process().unwrap();
    assert!(process.terminate(LIMIT).success());
    let output = std::fs::read_to_string(&process.log).unwrap();
    assert!(output.contains("client load is abnormal"), "{output}");
    let events: Vec<Value> = output
        .lines()
        .filter_map(|it| serde_json::from_str(it).ok())
        .collect();
    let seen: Vec<_> = events
        .iter()
        .map(|it| format!("{} {}", it["verb"], it["stage"]).replace('"', ""))
        .collect();
    let expected = [
        "watch ResponseStarted",
        "create ResponseComplete",
        "get ResponseComplete",
        "watch ResponseComplete",
    ];
    assert_eq!(seen, expected);
    assert_eq!(events[1]["objectRef"]["name"], name);
    assert_eq!(events[2]["responseStatus"]["reason"], "NotFound");
    assert_eq!(
        events[2]["responseStatus"]["message"],
        missing.json()["message"]
    );

    gateway.start();
    gateway.ready().await;
    let after = json(&["profile", user]);
    for field in ["requests", "firstSeen", "peaks"] {
        assert_eq!(after[field], before[field], "{field}");
    }
    let tripped = text(&[
        "breaker",
        "trip",
        "client",
        "a\u{202e}b",
        "--reason",
        "r",
        "--user-agent",
        "c\u{202e}",
    ]);
    assert!(tripped.is_ascii(), "{tripped:?}");
}
