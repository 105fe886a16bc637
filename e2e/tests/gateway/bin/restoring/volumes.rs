//! The site of `init` keeps the data of deleted claims, and does not pile up disks.

use std::cell::RefCell;
use std::collections::HashMap;

use futures_util::future::join_all;
use jiff::Timestamp;
use sluice_e2e::process::eventually;
use sluice_e2e::sluice::binary;
use tokio::time::sleep;

use super::workloads::{RETAIN, create_database, until_gone};
use super::*;

const VOLUMES: &str = "/api/v1/persistentvolumes";
const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn volumes_are_retained_for_a_bounded_time() {
    let mut cluster = Cluster::start_small().await;
    let c = &cluster;
    let checks = Checks::default();
    let scenarios = async {
        create_database(c, "old").await;
        let created = Instant::now();
        custom::define_kinds(c).await;
        tokio::join!(
            checks.call(scratch_disks_do_not_pile_up(c)),
            checks.call(a_person_is_told_and_a_labelled_volume_stays_retained(c)),
            checks.call(a_lost_volume_holds_back_its_claim_and_workload(c)),
            checks.call(custom::an_undecided_kind_in_a_late_cascade_stops_the_restore(c)),
        );
        let age = created.elapsed();
        checks.call(an_old_volume_survives_two_prunes(c, age)).await;
    };
    tokio::select! {
        () = Box::pin(scenarios) => {}
        () = erase_released_volumes(c) => {}
    }
    cluster.assert_nothing_crashed();
    checks.finish();
}

/// Does what a provisioner does.
async fn erase_released_volumes(cluster: &Cluster) {
    loop {
        for volume in objects(&get(cluster, VOLUMES).await) {
            if volume["status"]["phase"] == "Released" && volume["spec"][RETAIN] == "Delete" {
                let path = format!("{VOLUMES}/{}", volume["metadata"]["name"].as_str().unwrap());
                cluster.direct.send("DELETE", &path, "").await.unwrap();
            }
        }
        sleep(Duration::from_millis(500)).await;
    }
}

async fn scratch_disks_do_not_pile_up(cluster: &Cluster) {
    let count = scale(6, 200);
    let life = Duration::from_secs(scale(3, 10));
    // At a higher rate, the controller manager falls behind with binding, and claims live longer.
    let pause = Duration::from_secs(1);
    let runner = Operator::new(cluster, "system:serviceaccount:ci:runner");
    create_namespace(cluster, "ci").await;
    // For each deleted claim, when its job began and how long it lived.
    let deleted = RefCell::new(HashMap::new());
    let job = async |n: u32| {
        sleep(pause * n).await;
        let began = Instant::now();
        let name = format!("scratch-{n}");
        let claim = json!({"metadata": {"name": name}});
        tokio::join!(custom::create_disk(cluster, "ci", claim), sleep(life));
        let path = format!("{NAMESPACES}/ci/persistentvolumeclaims/{name}");
        runner.kubectl(&format!("delete --raw {path}")).await;
        deleted.borrow_mut().insert(name, (began, began.elapsed()));
    };
    let observer = async {
        let mut most_retained = 0;
        let mut longest_extra = Duration::ZERO;
        loop {
            sleep(pause).await;
            let have_jobs_ended = deleted.borrow().len() == count as usize;
            let listed = Instant::now();
            let list = get(cluster, VOLUMES).await;
            let mut remaining = 0;
            let mut retained = 0;
            for volume in objects(&list) {
                let name = volume["metadata"]["name"].as_str().unwrap();
                let Some((began, lived)) = deleted.borrow().get(name).copied() else {
                    continue;
                };
                // The bin keeps a volume for as long again as it had existed. A bound on their
                // number would fail whenever binding has been slow and catches up.
                let extra = listed.saturating_duration_since(began + 2 * lived);
                assert!(extra < MINUTE, "its claim lived for {lived:.1?}: {volume}");
                longest_extra = longest_extra.max(extra);
                remaining += 1;
                retained += usize::from(volume["spec"][RETAIN] == "Retain");
            }
            most_retained = most_retained.max(retained);
            if have_jobs_ended && remaining == 0 {
                return (most_retained, longest_extra);
            }
        }
    };
    let (_, (most_retained, extra)) = tokio::join!(join_all((0..count).map(job)), observer);
    let lives = deleted.into_inner().into_values().map(|(_, lived)| lived);
    println!("the longest life was {:.1?}", lives.max().unwrap());
    println!("at most {most_retained} volumes were retained, up to {extra:.1?} past their time");
    assert!(most_retained > 0);
}

async fn a_person_is_told_and_a_labelled_volume_stays_retained(cluster: &Cluster) {
    let operator = Operator::new(cluster, "shop-user");
    let [_, claim, volume] = create_database(cluster, "shop").await;
    let mut delete = operator.kubectl.command(&["delete", "namespace", "shop"]);
    let output = tokio::task::spawn_blocking(move || delete.output().unwrap());
    let warning = String::from_utf8(output.await.unwrap().stderr).unwrap();
    let list = format!("retained-by-bin={}`", operator.batch().await);
    assert_has(&warning, &["their data for 72h", &list, "kubectl patch pv"]);
    eventually("the status", LIMIT, || async {
        let mut status = Command::new(binary());
        status
            .current_dir(cluster.dir.path())
            .args(["status", "--kubeconfig=site/admin.kubeconfig"]);
        let output = tokio::task::spawn_blocking(move || status.output().unwrap());
        let text = String::from_utf8(output.await.unwrap().stdout).unwrap();
        if text.contains("the recycle bin of main retains") && text.contains(".00 GiB; see") {
            return Ok(());
        }
        sleep(Duration::from_secs(1)).await;
        Err(text)
    })
    .await;
    operator
        .kubectl("label pv shop sluice.io/critical=true")
        .await;
    operator.restore(&[]).await;
    let claim = get(cluster, &claim).await;
    let volume = get(cluster, &volume).await;
    assert_eq!(volume["spec"]["claimRef"]["uid"], claim["metadata"]["uid"]);
    assert_eq!(volume["spec"][RETAIN], "Retain");
    let labels = &volume["metadata"]["labels"];
    assert_eq!(labels, &json!({"sluice.io/critical": "true"}));
}

async fn a_lost_volume_holds_back_its_claim_and_workload(cluster: &Cluster) {
    let operator = Operator::new(cluster, "lost-user");
    let [set, claim, volume] = create_database(cluster, "lost").await;
    let mut delete = operator.kubectl.command(&["-n=lost", "delete"]);
    delete.args(["statefulset/db", "pvc/data-db-0"]);
    let output = tokio::task::spawn_blocking(move || delete.output().unwrap());
    let warning = String::from_utf8(output.await.unwrap().stderr).unwrap();
    let erase = warning.split_once("run: kubectl ").unwrap().1.trim();
    operator.kubectl(&erase.replace('\'', "")).await;
    until_gone(cluster, &volume).await;

    let (_, report) = operator.fail_to_restore(&[]).await;
    let only = "--only PersistentVolumeClaim/lost/data-db-0";
    let needs = "StatefulSet/lost/db: it needs";
    assert_has(&report, &["its volume lost is gone", only, needs]);
    for path in [&set, &claim] {
        assert_eq!(get(cluster, path).await["code"], 404);
    }
    let (_, report) = operator.fail_to_restore(&[&only.replace(' ', "=")]).await;
    assert_has(&report, &["Restored: 1\n", "gets a new, empty one"]);
    assert_eq!(get(cluster, &set).await["code"], 404);
    operator
        .try_restore(&operator.kubectl, &["--timeout=1s"])
        .await;
    assert_eq!(get(cluster, &set).await["kind"], "StatefulSet");
}

async fn an_old_volume_survives_two_prunes(cluster: &Cluster, age: Duration) {
    let path = format!("{VOLUMES}/old");
    for account in ["first", "second"] {
        let pruner = Operator::new(cluster, &format!("system:serviceaccount:argocd:{account}"));
        pruner
            .kubectl("-n old delete statefulset/db pvc/data-db-0")
            .await;
        let is_released = |it: &Value| it["status"]["phase"] == "Released";
        cluster.until("a released volume", &path, is_released).await;
        let volume = get(cluster, &path).await;
        let [marked, deadline] = ["at", "until"].map(|it| {
            let time = &volume["metadata"]["annotations"][format!("sluice.io/retained-{it}")];
            time.as_str().unwrap().parse::<Timestamp>().unwrap()
        });
        let kept = deadline.duration_since(marked).unsigned_abs();
        assert!((age..age + 10 * MINUTE).contains(&kept), "{volume}");
        pruner.restore(&[]).await;
        let volume = get(cluster, &path).await;
        assert_eq!(volume["status"]["phase"], "Bound");
        assert_eq!(volume["spec"][RETAIN], "Delete");
    }
}
