//! The inline guards, request by request. One apiserver serves all cases, since it is slow to start.

use bytes::Bytes;
use http_body_util::Full;
use sluice_e2e::client::FullResponse;

use super::*;
use crate::checks::{Checks, in_order};

const WEB: &str = "/apis/apps/v1/namespaces/default/deployments/web";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

const MORE_GUARDS: &str = r#"
---
apiVersion: sluice.io/v1alpha1
kind: Guards
metadata: {name: more}
spec:
  cluster: main
  guards:
  - name: trial
    mode: observe
    match: {labels: [app=trial]}
    cascadingDelete: {}
  - name: accounts
    deletionLimit: {resources: [serviceaccounts], max: 2, per: 1h}
---
apiVersion: sluice.io/v1alpha1
kind: OverloadPolicy
metadata: {name: default}
spec: {cluster: main}
"#;

#[tokio::test(flavor = "multi_thread")]
async fn guards_check_every_form_of_request() {
    let examples = include_str!("../../../../config/examples/front/guards/stateful.yaml");
    // A window that is closed now: it opens for a minute, twelve hours from now.
    let hour = (std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 3600 + 12) % 24;
    let examples = examples
        // Of Deployments, guards then check only labels and replicas, as with the defaults.
        .replace(
            "changeWindow:",
            "match: {resources: [statefulsets]}\n    changeWindow:",
        )
        .replace("Europe/Berlin", "UTC")
        .replace("16:00", &format!("{hour}:01"))
        .replace("09:00", &format!("{hour}:00"));
    let mut rig = Rig::start(Entrance::Inline, &["etcdctl"], &(examples + MORE_GUARDS)).await;
    let checks = Checks::default();
    in_order!(checks, {
        admission::the_policy_is_checked_and_its_steps_work(&rig).await;
        replicas_change_only_when_confirmed(&rig).await;
        the_stateful_examples_hold(&rig).await;
        deletions_are_checked_in_every_form(&rig).await;
        only_the_shard_of_a_protected_object_is_denied(&rig).await;
        an_orphaning_deletion_in_cbor_passes(&rig).await;
        padded_requests_are_checked_like_others(&rig).await;
        callers_without_rights_learn_nothing(&rig).await;
        unprotected_updates_make_no_other_call(&rig).await;
        concurrent_writes_see_no_conflict(&rig).await;
        harmless::busy_objects_can_be_changed_and_deleted(&rig).await;
        harmless::increases_pass_and_use_up_a_confirmation(&rig);
        harmless::routine_deletions_pass(&rig, "inline");
        harmless::a_volume_keeps_its_claim_and_namespace(&rig);
        harmless::every_request_of_a_guard_takes_a_seat(&rig).await;
        differential::allowed_updates_end_as_they_do_directly(&rig).await;
        operators::a_controller_deletes_its_own_copies(&rig);
        operators::the_manuals_label_survives_a_takeover(&rig);
        operators::a_failed_dry_run_neither_stops_nor_admits(&rig).await;
        operators::an_aggregated_server_gets_only_the_clients_writes(&rig).await;
        operators::secrets_are_checked_without_a_feed(&rig).await;
        costs::writes_cost_what_the_manual_says(&rig).await;
        costs::a_feed_that_is_held_back_admits_nothing(&rig).await;
        costs::lagging::collections_are_deleted_despite_a_lagging_cache(&rig).await;
        restore::a_deleted_crd_comes_back_alone(&rig).await;
        admission::a_failed_review_stops_only_what_guards_would(&rig).await;
        a_failed_read_denies_until_overridden(&rig).await;
        a_deletion_through_both_entrances_counts_once(&rig).await;
        harmless::routine_deletions_pass(&rig, "both");
        a_denied_update_counts_once_with_the_webhook_on(&rig).await;
        corrupt::only_an_unreadable_object_can_be_deleted_unsafely(&mut rig).await;
        latches_survive_a_restart(&mut rig).await;
    });
    checks.finish();
}

pub(super) async fn send(
    client: &Client,
    method: &str,
    path: &str,
    media_type: &str,
    body: impl Into<Bytes>,
) -> FullResponse {
    let request = client
        .request(method, path)
        .header("content-type", media_type);
    let connection = client.http2().await.unwrap();
    connection
        .exchange(request.body(Full::new(body.into())).unwrap())
        .await
        .unwrap()
}

#[track_caller]
fn assert_denied(response: &FullResponse, text: &str) {
    let body = String::from_utf8_lossy(&response.body);
    assert!(
        response.status == 403 && body.contains(text),
        "{} {body}",
        response.status
    );
}

fn config_map(name: &str, app: &str, is_critical: bool) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": labels(app, is_critical)}})
}

/// A length-delimited protobuf field of less than 128 bytes.
pub(super) fn field(number: u8, content: &[u8]) -> Vec<u8> {
    [
        &[number << 3 | 2, u8::try_from(content.len()).unwrap()],
        content,
    ]
    .concat()
}

pub(super) fn protobuf(api_version: &str, kind: &str, message: &[u8]) -> Vec<u8> {
    let types = [field(1, api_version.as_bytes()), field(2, kind.as_bytes())].concat();
    [b"k8s\0".to_vec(), field(1, &types), field(2, message)].concat()
}

async fn replicas_change_only_when_confirmed(rig: &Rig) {
    let admin = rig.admin();
    let web = workload("Deployment", "web", true).to_string();
    std::fs::write(rig.path("web.json"), &web).unwrap();
    std::fs::write(
        rig.path("one.json"),
        web.replace(r#""replicas":3"#, r#""replicas":1"#),
    )
    .unwrap();
    std::fs::write(
        rig.path("omitted.json"),
        web.replace(r#""replicas":3,"#, ""),
    )
    .unwrap();
    rig.ok("kubectl apply --server-side -f web.json");
    let replicas = async || at(&rig.get(WEB).await, "/spec/replicas").clone();
    let ways = [
        "kubectl apply --server-side -f omitted.json",
        "kubectl apply --server-side --force-conflicts -f one.json",
        "kubectl replace -f one.json",
        "kubectl scale deployment web --replicas=1",
        "kubectl scale deployment web --replicas=1 --current-replicas=3",
        r#"kubectl patch deployment web -p '{"spec": {"replicas": 1}}'"#,
        r#"kubectl patch deployment web --type=merge -p '{"spec": {"replicas": null}}'"#,
        r#"kubectl patch deployment web --type=json -p '[{"op": "remove", "path": "/spec/replicas"}]'"#,
    ];
    for way in ways {
        assert!(rig.denied(way, "default/replicas").contains("from 3 to 1"));
    }
    let scale = format!("{WEB}/scale");
    let binary = "application/vnd.kubernetes.protobuf";
    let named = field(1, &[field(1, b"web"), field(3, b"default")].concat());
    let to_zero = protobuf("autoscaling/v1", "Scale", &named);
    assert_denied(
        &send(&admin, "PUT", &scale, binary, to_zero.clone()).await,
        "from 3 to 0",
    );
    let yaml =
        "apiVersion: autoscaling/v1\nkind: Scale\nmetadata: {name: web}\nspec: {replicas: 2}\n";
    let apply = format!("{scale}?fieldManager=test&force=true");
    assert_denied(
        &send(
            &admin,
            "PATCH",
            &apply,
            "application/apply-patch+yaml",
            yaml,
        )
        .await,
        "from 3 to 2",
    );
    assert_eq!(replicas().await, 3);

    rig.ok("kubectl annotate deployment web sluice.io/confirm-replicas=0");
    rig.denied(
        "kubectl scale deployment web --replicas=1",
        "default/replicas",
    );
    assert_eq!(
        send(&admin, "PUT", &scale, binary, to_zero).await.status,
        200
    );
    assert_eq!(replicas().await, 0);
    rig.ok("kubectl scale deployment web --replicas=2");
    rig.deliberately(ways.last().unwrap(), "default/replicas");
    assert_eq!(replicas().await, 1);
    let stale = r#"[{"op": "replace", "path": "/metadata/resourceVersion", "value": "1"}]"#;
    assert_eq!(
        send(&admin, "PATCH", WEB, "application/json-patch+json", stale)
            .await
            .status,
        409
    );
}

async fn the_stateful_examples_hold(rig: &Rig) {
    let mut leader = labels("db", true);
    leader
        .as_object_mut()
        .unwrap()
        .insert("role".into(), json!("leader"));
    rig.create(&[
        workload("StatefulSet", "db", true),
        pod("db-0", &leader, ""),
        pod("db-1", &labels("db", true), ""),
    ]);
    let partition = |to: u8| {
        let patch = json!({"spec": {"updateStrategy": {"rollingUpdate": {"partition": to}}}});
        format!("kubectl patch statefulset db -p '{patch}'")
    };
    rig.ok(&partition(3));
    rig.denied(&partition(1), "stateful/roll-one-shard");
    rig.ok(&partition(2));
    let scale = |to: u8| {
        format!(
            "kubectl annotate --overwrite sts db sluice.io/confirm-replicas={to} && kubectl scale sts db --replicas={to}"
        )
    };
    rig.denied(&scale(2), "stateful/remove-one-shard");
    rig.ok(r#"kubectl patch sts db --subresource=status -p '{"status": {"replicas": 3, "readyReplicas": 3}}'"#);
    rig.denied(&scale(1), "stateful/remove-one-shard");
    rig.ok(&scale(2));
    rig.deliberately(
        "kubectl set image statefulset/db app=app:2",
        "stateful/office-hours",
    );
    rig.denied(
        "kubectl set env statefulset/db A=b",
        "stateful/office-hours",
    );

    let admin = rig.admin();
    let pods = "/api/v1/namespaces/default/pods";
    let evict = async |name: &str| {
        let eviction =
            json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
        admin
            .once(
                "POST",
                &format!("{pods}/{name}/eviction"),
                eviction.to_string(),
            )
            .await
            .unwrap()
    };
    let set_ready = |status: &str| {
        let patch = json!({"status": {"conditions": [{"type": "Ready", "status": status}]}});
        rig.ok(&format!(
            "kubectl patch pod db-0 --subresource=status -p '{patch}'"
        ));
    };
    rig.ok("kubectl delete pod db-0 --dry-run=server");
    set_ready("False");
    rig.ok("kubectl delete pod db-0 --dry-run=server");
    set_ready("True");
    assert_denied(&evict("db-0").await, "move the leadership");
    assert_eq!(evict("db-1").await.status, 201);
    let unlabel = r#"{"metadata": {"labels": null}}"#;
    assert_denied(
        &admin
            .once("PATCH", &format!("{pods}/db-0/status"), unlabel)
            .await
            .unwrap(),
        "removes the label",
    );
    assert_eq!(rig.count(pods, is_alive).await, 1);
}

async fn deletions_are_checked_in_every_form(rig: &Rig) {
    let admin = rig.admin();
    let json = "application/json";
    rig.create(&[
        config_map("a", "set", false),
        config_map("keys", "set", true),
        config_map("b", "loose", false),
        config_map("c", "loose", false),
        config_map("trial", "trial", false),
    ]);
    let keys = format!("{MAPS}/keys");
    let set = format!("{MAPS}?labelSelector=app%3Dset");
    for (media_type, body) in [
        (json, Vec::new()),
        ("application/yaml", b"propagationPolicy: Orphan\n".to_vec()),
        (
            "application/vnd.kubernetes.protobuf",
            protobuf("v1", "DeleteOptions", &[]),
        ),
    ] {
        assert_denied(
            &send(&admin, "DELETE", &keys, media_type, body).await,
            "is protected",
        );
    }
    assert_denied(
        &send(&admin, "DELETE", &keys, json, "{").await,
        "is protected",
    );
    assert_denied(
        &admin.once("DELETE", &set, "").await.unwrap(),
        "configmaps '*' -n default",
    );
    assert_eq!(
        rig.count(&set, is_alive).await,
        2,
        "a collection is denied whole"
    );

    // A dry run does not use up an override. One whose body replaces the query's options does.
    rig.ok("sluice guard override main delete configmaps keys -n default --reason rotation");
    let singular = rig.run("sluice guard override main delete cm keys -n default --reason typo");
    assert!(
        String::from_utf8_lossy(&singular.stderr).contains("write configmaps"),
        "{singular:?}"
    );
    let dry = format!("{keys}?dryRun=All");
    assert_eq!(admin.once("DELETE", &dry, "").await.unwrap().status, 200);
    assert_eq!(rig.count(&set, is_alive).await, 2);
    assert_eq!(admin.once("DELETE", &dry, "{}").await.unwrap().status, 200);
    assert_eq!(rig.count(&set, is_alive).await, 1);
    rig.create(&[config_map("keys", "set", true)]);
    assert_denied(
        &admin.once("DELETE", &dry, "{}").await.unwrap(),
        "is protected",
    );
    rig.until(
        "the audit events",
        "grep -q 'guards/override.*rotation' audit.log && grep -q override:default/roots audit.log",
    )
    .await;

    let stale = r#"{"preconditions": {"resourceVersion": "1"}}"#;
    assert_eq!(
        admin
            .once("DELETE", &format!("{MAPS}/b"), stale)
            .await
            .unwrap()
            .status,
        409
    );
    assert_eq!(
        admin
            .once("DELETE", &format!("{MAPS}/absent"), "")
            .await
            .unwrap()
            .status,
        404
    );
    // Options in the query reach the apiserver, also those that guards cannot read.
    for (target, status) in [
        ("/b?dryRun=%FF", 422),
        ("/b?uid=other", 409),
        ("?labelSelector=app%3Dloose&dryRun=%FF", 422),
        ("?labelSelector=app%3Dloose&dryRun=All", 200),
    ] {
        let response = admin.once("DELETE", &format!("{MAPS}{target}"), "").await;
        assert_eq!(response.unwrap().status, status, "{target}");
    }
    let loose = format!("{MAPS}?labelSelector=app%3Dloose");
    assert_eq!(rig.count(&loose, is_alive).await, 2);
    assert_eq!(admin.once("DELETE", &loose, "").await.unwrap().status, 200);
    assert_eq!(rig.count(&loose, is_alive).await, 0);
    let observed = rig.ok("kubectl delete configmap trial 2>&1");
    assert!(
        observed.contains("Warning: guard more/trial (cascadingDelete) would deny"),
        "{observed}"
    );
}

async fn only_the_shard_of_a_protected_object_is_denied(rig: &Rig) {
    let maps = (0..12).map(|number| config_map(&format!("s{number}"), "shards", number == 0));
    rig.create(&Vec::from_iter(maps));
    let all = format!("{MAPS}?labelSelector=app%3Dshards");
    let mut kept = 0;
    for range in [
        "'0x0000000000000000','0x8000000000000000'",
        "'0x8000000000000000','0x10000000000000000'",
    ] {
        let shard = format!("{all}&shardSelector=shardRange(object.metadata.uid,{range})");
        let is_protected = |map: &Value| at(map, "/metadata/name") == "s0";
        let has_protected = rig.count(&shard, is_protected).await == 1;
        let response = rig.admin().once("DELETE", &shard, "").await.unwrap();
        if has_protected {
            assert_denied(&response, "is protected");
            kept += rig.count(&shard, is_alive).await;
        } else {
            assert_eq!(response.status, 200, "{response:?}");
        }
    }
    assert_ne!(kept, 0);
    assert_eq!(rig.count(&all, is_alive).await, kept);
}

async fn an_orphaning_deletion_in_cbor_passes(rig: &Rig) {
    rig.ok("kubectl create deployment cbor --image=a && kubectl label deployment cbor sluice.io/critical=true");
    let path = "/apis/apps/v1/namespaces/default/deployments/cbor";
    for (policy, status) in [(&b"\x4aBackground"[..], 403), (b"\x46Orphan", 200)] {
        let body = [b"\xd9\xd9\xf7\xa1\x51propagationPolicy", policy].concat();
        let response = send(&rig.admin(), "DELETE", path, "application/cbor", body).await;
        assert_eq!(response.status, status, "{response:?}");
    }
}

async fn padded_requests_are_checked_like_others(rig: &Rig) {
    // One more parameter, and Go would drop the whole query.
    let admin = rig.admin();
    let padding = "&".repeat(9999);
    let padded = format!("{WEB}?fieldManager=test{padding}");
    let patch = r#"{"spec": {"replicas": 0}}"#;
    let large = format!("{patch}{}", " ".repeat(100_000));
    for body in [patch.to_owned(), large] {
        let response = admin.once("PATCH", &padded, body).await.unwrap();
        assert_denied(&response, "from 1 to 0");
    }
    assert_eq!(at(&rig.get(WEB).await, "/spec/replicas"), 1);

    rig.create(&[config_map("scratch", "scratch", false)]);
    let before = rig.count(MAPS, is_alive).await;
    let padded = format!("{MAPS}?labelSelector=app%3Dscratch{padding}");
    assert_eq!(admin.once("DELETE", &padded, "").await.unwrap().status, 200);
    assert_eq!(rig.count(MAPS, is_alive).await, before - 1);
}

async fn callers_without_rights_learn_nothing(rig: &Rig) {
    rig.ok("kubectl create serviceaccount one");
    let nobody = rig.client(&rig.stack.pki.authority.issue("nobody", &[], &[]));
    let apiserver = rig.stack.apiservers.first().unwrap();
    let reads = async || {
        let series = ["resource=\"configmaps\"", "verb=\"GET\""];
        apiserver.counter("apiserver_request_total", &series).await
    };
    let large = format!("[{}{{}}]", "{},".repeat(100_000));
    for (method, path, body) in [
        ("DELETE", format!("{MAPS}/keys"), large.as_str()),
        ("PATCH", WEB.to_owned(), &large),
        ("DELETE", format!("{MAPS}/keys"), ""),
        ("DELETE", format!("{MAPS}/keys"), "{"),
        ("DELETE", format!("{MAPS}/absent"), ""),
        ("DELETE", MAPS.to_owned(), ""),
        (
            "DELETE",
            "/api/v1/namespaces/default/serviceaccounts/one".to_owned(),
            "",
        ),
        ("PATCH", WEB.to_owned(), r#"{"spec": {"replicas": 9}}"#),
        ("PATCH", WEB.to_owned(), "{"),
        ("PUT", format!("{MAPS}/keys"), "{}"),
    ] {
        let response = nobody.once(method, &path, body.to_owned()).await.unwrap();
        assert_denied(&response, r#"User \"nobody\" cannot"#);
        assert!(
            !response.headers.contains_key("x-sluice-origin"),
            "{method} {path}"
        );
    }
    // A slow review does not hold the read back.
    eventually("a rejection without a read", LIMIT, || async {
        let before = reads().await;
        nobody
            .once("DELETE", &format!("{MAPS}/keys"), "")
            .await
            .unwrap();
        let more = reads().await - before;
        (more == 0.0).then_some(()).ok_or(format!("{more} reads"))
    })
    .await;
    let anonymous = Client::new(rig.webhook_port, &rig.stack.front_ca, None);
    assert_eq!(
        anonymous
            .once("POST", "/clusters/main", "{}")
            .await
            .unwrap()
            .status,
        401
    );
}

async fn unprotected_updates_make_no_other_call(rig: &Rig) {
    rig.create(&[workload("Deployment", "free", false)]);
    let admin = rig.admin();
    let apiserver = rig.stack.apiservers.first().unwrap();
    let reads = async || {
        apiserver
            .counter(
                "apiserver_request_total",
                &["\"deployments\"", "verb=\"GET\""],
            )
            .await
    };
    let path = WEB.replace("web", "free");
    eventually("updates to be checked against the cache", LIMIT, || async {
        let before = reads().await;
        for replicas in 0..5 {
            let patch = json!({"spec": {"replicas": replicas}}).to_string();
            assert_eq!(admin.once("PATCH", &path, patch).await.unwrap().status, 200);
        }
        let more = reads().await - before;
        (more == 0.0).then_some(()).ok_or(format!("{more} reads"))
    })
    .await;
    rig.ok("kubectl label --overwrite deployment free sluice.io/critical=true");
    rig.until(
        "the cache to show the label",
        "! kubectl scale deployment free --replicas=1 --dry-run=server",
    )
    .await;
}

async fn concurrent_writes_see_no_conflict(rig: &Rig) {
    let admin = rig.admin();
    let annotate = async |n: u8| {
        let patch = json!({"metadata": {"annotations": {format!("writer-{n}"): "done"}}});
        admin
            .once("PATCH", WEB, patch.to_string())
            .await
            .unwrap()
            .status
            .as_u16()
    };
    assert_eq!(
        futures_util::future::join_all((0..6).map(annotate)).await,
        [200; 6]
    );
    assert_eq!(
        rig.get(WEB)
            .await
            .pointer("/metadata/annotations")
            .unwrap()
            .to_string()
            .matches("writer-")
            .count(),
        6
    );
}

async fn a_failed_read_denies_until_overridden(rig: &Rig) {
    let direct = direct_kubectl(&rig.stack, &rig.parts);
    direct.ok(&["delete", "clusterrolebinding", "sluice-guards"]);
    rig.until(
        "the permission to go",
        "! kubectl delete configmap a --dry-run=server",
    )
    .await;
    assert!(
        rig.denied("kubectl delete configmap a", "default/roots")
            .contains("grant its user get")
    );
    rig.deliberately("kubectl delete configmap a", "default/roots");
    rig.grant_as_documented();
    rig.until(
        "the permission to return",
        "kubectl delete serviceaccount one --dry-run=server",
    )
    .await;
}

async fn a_deletion_through_both_entrances_counts_once(rig: &Rig) {
    rig.ok("for name in two three four; do kubectl create serviceaccount $name; done");
    rig.register_webhook().await;
    let direct = direct_kubectl(&rig.stack, &rig.parts);
    let bypass = format!("kubectl --kubeconfig {}", direct.config.display());
    rig.until(
        "the webhook",
        &format!("! {bypass} delete configmap keys --dry-run=server"),
    )
    .await;
    rig.ok("kubectl delete serviceaccount one");
    rig.ok(&format!("{bypass} delete serviceaccount two"));
    rig.denied("kubectl delete serviceaccount three", "more/accounts");
    rig.denied(
        &format!("{bypass} delete serviceaccount three"),
        "more/accounts",
    );
    rig.deliberately("kubectl delete configmap keys", "default/roots");
    rig.deliberately(
        "kubectl label deployment web sluice.io/critical-",
        "default/roots",
    );
}

async fn a_denied_update_counts_once_with_the_webhook_on(rig: &Rig) {
    rig.create(&[workload("Deployment", "counted", true)]);
    let denials = async || {
        at(&rig.status("default/replicas").await, "/denied")
            .as_u64()
            .unwrap()
    };
    let before = denials().await;
    let path = WEB.replace("web", "counted");
    let patch = r#"{"spec": {"replicas": 1}}"#;
    let response = rig.admin().once("PATCH", &path, patch).await.unwrap();
    assert_denied(&response, "from 3 to 1");
    assert!(response.headers.contains_key("x-sluice-origin"));
    assert_eq!(denials().await, before + 1);
    let is_attributed = "grep deployments/counted audit.log | grep default/replicas";
    rig.until("the audit event", is_attributed).await;
}

async fn latches_survive_a_restart(rig: &mut Rig) {
    rig.stack.kill_and_restart_gateway();
    rig.stack.gateway.ready().await;
    assert!(
        rig.ok("sluice guard list")
            .contains("3 deletions in 1h would exceed the maximum of 2")
    );
    rig.until(
        "the apiserver to find its store",
        "kubectl get serviceaccount three",
    )
    .await;
    rig.denied("kubectl delete serviceaccount three", "more/accounts");
    let unknown = rig.run("sluice guard reset main accounts");
    assert!(
        String::from_utf8_lossy(&unknown.stderr).contains("more/accounts"),
        "{unknown:?}"
    );
    rig.ok("sluice guard reset main more/accounts && kubectl delete serviceaccount three four");

    rig.stack.gateway.kill();
    std::fs::write(rig.path("state/guards/main.json"), "{").unwrap();
    let check = rig.run("sluice check --config sluice.yaml 2>&1");
    assert!(
        String::from_utf8_lossy(&check.stdout).contains("main.json: cannot be read"),
        "{check:?}"
    );
}
