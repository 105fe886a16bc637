//! Half-written rule files and client CA rotation, under load.

use std::time::Instant;

use sluice_e2e::client::Client;
use sluice_e2e::lines::Lines;
use sluice_e2e::load::Load;
use sluice_e2e::pki::Authority;
use sluice_e2e::process::eventually;

use crate::rig::{Front, QUICK, TIMEOUT, WATCH, benchmark, smoke_or_full};

async fn reload(front: &Front) -> u16 {
    let admin = &front.gateway.admin;
    let response = admin.once("POST", "/admin/v1/reload", "").await.unwrap();
    response.status.as_u16()
}

async fn generation(front: &Front) -> f64 {
    front.metric("sluice_config_generation").await
}

/// A rule file is truncated, corrupted, deleted and restored. The last valid configuration stays
/// active, and the metrics report the invalid file.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_rule_file_keeps_the_last_valid_configuration() {
    let front = Front::ready(1).await;
    let path = front.site.path("rules/limits.yaml");
    let rules = "apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: { name: limits }\nspec:\n\
                 \x20 cluster: main\n  rules:\n  - name: everybody\n\
                 \x20   rate: { perSecond: 1000000, burst: 1000000, key: [user] }\n";
    std::fs::write(&path, rules).unwrap();
    assert_eq!(reload(&front).await, 200);
    let load = Load::start(&front.site.superuser_client(), QUICK).paced();
    load.more(20).await;
    let mut refused = 0;
    let rounds = smoke_or_full(60, 1_000);
    for round in 0..rounds {
        // Deterministic offsets, spread over the whole file.
        let at = (round * 7919 + 13) % rules.len();
        let text = match round % 4 {
            0 => format!("{}\u{0}{}", &rules[..at], &rules[at..]),
            1 => rules.replace("perSecond", "perSecnd"),
            2 => format!("{rules}\n---\n{{ [ not yaml"),
            _ => rules[..at].to_owned(),
        };
        let before = generation(&front).await;
        std::fs::write(&path, text).unwrap();
        let status = reload(&front).await;
        let is_invalid = front.metric("sluice_config_faulty").await > 0.5;
        assert_eq!(status != 200, is_invalid, "round {round}: {status}");
        if is_invalid {
            refused += 1;
            assert!(
                (generation(&front).await - before).abs() < 0.5,
                "round {round}"
            );
        }
        // Replace the file atomically, as the kubelet does in a ConfigMap volume.
        let next = front.site.path("next.yaml");
        std::fs::write(
            &next,
            rules.replace("burst: 1", &format!("burst: {}", round % 8 + 1)),
        )
        .unwrap();
        std::fs::rename(&next, &path).unwrap();
        assert_eq!(reload(&front).await, 200, "round {round}");
        assert!(front.metric("sluice_config_faulty").await < 0.5);
    }
    std::fs::remove_file(&path).unwrap();
    assert_eq!(reload(&front).await, 200);
    let before = generation(&front).await;
    let written = Instant::now();
    std::fs::write(&path, rules).unwrap();
    eventually("the file watcher to reload", TIMEOUT, || async {
        (generation(&front).await > before)
            .then_some(())
            .ok_or(String::new())
    })
    .await;
    benchmark("activating a valid file", written.elapsed(), 1_000);
    // The count is higher if the file watcher also read a file in the middle of a write.
    let counted = front.metric("sluice_config_refused_total").await;
    assert!(
        (refused as f64..=refused as f64 * 1.1).contains(&counted),
        "{counted} of {refused}"
    );
    println!("{refused} of {rounds} files refused");
    assert!(refused >= rounds * 3 / 4, "{refused} of {rounds}");
    std::fs::write(&path, rules.replace("perSecond", "perSecnd")).unwrap();
    let response = front.gateway.admin.once("POST", "/admin/v1/reload", "");
    let error = response.await.unwrap().json().to_string();
    assert!(
        error.contains("limits.yaml") && error.contains("perSecnd"),
        "{error}"
    );
    load.more(20).await;
    load.end("half-written files").await;
}

/// The client CA bundle goes from the old CA to both to the new one. Trusted clients never fail.
/// Others get 401 from the first request after the reload, and their watches are closed.
#[tokio::test(flavor = "multi_thread")]
async fn client_ca_rotation_rejects_only_untrusted_clients() {
    let front = Front::ready(1).await;
    let site = &front.site;
    let mut now = (
        site.admin.clone(),
        std::fs::read(site.path("users.crt")).unwrap(),
    );
    let started = Instant::now();
    let mut streams = Vec::new();
    let rounds = smoke_or_full(6, 200);
    for round in 0..rounds {
        let next = Authority::new(site.dir.path(), &format!("users-{round}"));
        let leaf = next.issue(&format!("admin-{round}"), &["system:masters"], &[]);
        let serving = site
            .own
            .issue("sluice", &[], &["a.test", "b.test", "c.test"]);
        assert!(
            serving.cert.ends_with("sluice.crt"),
            "the serving certificate is replaced"
        );
        let next_ca = std::fs::read(&next.ca).unwrap();
        let old = site.client(Some(&now.0));
        let new = site.client(Some(&leaf));
        let established = old.http2().await.unwrap();
        let watch = Lines::open(&old, WATCH).await.unwrap();
        let load = Load::start(&old, QUICK).paced();
        load.more(10).await;
        site.write(
            "users.crt",
            &String::from_utf8([&now.1[..], &next_ca].concat()).unwrap(),
        );
        assert_eq!(reload(&front).await, 200);
        let newer = Load::start(&new, QUICK).paced();
        newer.more(10).await;
        load.more(10).await;
        load.end("old clients while their CA is trusted").await;
        assert_eq!(status(&old).await, 200);
        site.write("users.crt", &String::from_utf8(next_ca.clone()).unwrap());
        assert_eq!(reload(&front).await, 200);
        // Both an existing connection and a new one are rejected.
        let refused = established.send("GET", QUICK, "").await.unwrap().status;
        assert_eq!(refused, 401, "round {round}");
        assert_eq!(status(&old).await, 401, "round {round}");
        newer.more(10).await;
        newer.end("new clients during the rotation").await;
        now = (leaf, next_ca);
        streams.push(watch);
    }
    // Open watches are re-authenticated periodically, so they close a little later.
    for mut watch in streams {
        assert_eq!(
            watch.next().await.unwrap(),
            None,
            "the watch closes cleanly"
        );
    }
    println!("{rounds} authorities in {:?}", started.elapsed());
}

async fn status(client: &Client) -> u16 {
    let response = client.once("GET", QUICK, "").await.unwrap();
    response.status.as_u16()
}
