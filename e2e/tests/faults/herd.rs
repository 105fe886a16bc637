//! client-go's reflectors by the thousand before a real kube-apiserver, while the gateway between them
//! is replaced, drained and killed. The reflectors are `clients/herd`.

use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::json;
use sluice_e2e::etcd::Etcd;
use sluice_e2e::kubectl::Credential;
use sluice_e2e::parts::Parts;
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::stack::{Stack, StackOptions, Store};

use crate::rig::{LIMIT, full};
use crate::storms::{OBJECTS, fill};

#[derive(Clone, Copy, Debug)]
enum Restart {
    Handover,
    Drain,
    Kill,
}

/// All go on from where they were: the apiserver has served one list, the first.
#[tokio::test(flavor = "multi_thread")]
async fn fault_19_informers_do_not_list_again() {
    let Some(parts) = Parts::find(&["herd", "kube-apiserver", "kubectl", "etcd"]) else {
        return;
    };
    let home = tempfile::tempdir().unwrap();
    let etcd = Etcd::start(&parts, home.path()).await;
    let options = StackOptions {
        store: Store::Etcd(etcd.url.clone()),
        apiservers: 1,
        ..StackOptions::default()
    };
    let mut stack = Stack::new(&parts, home.path(), &options);
    stack.start().await;
    make(&stack, "first").await;
    fill(&stack.admin()).await;
    let config = stack
        .kubectl(&parts, "admin", &Credential::Certificate(&stack.pki.admin))
        .config;
    let before = lists(&stack).await;
    let size = full(100, 5_000);
    let mut command = Command::new(parts.path("herd"));
    command
        .arg(format!("-kubeconfig={}", config.display()))
        .arg(format!("-size={size}"));
    let herd = Process::start("herd", home.path(), &mut command);
    said(&herd, "started").await;
    in_step(&stack, &herd, "begun").await;
    for restart in [Restart::Handover, Restart::Drain, Restart::Kill] {
        let began = Instant::now();
        match restart {
            Restart::Handover => stack.gateway.hand_over(LIMIT).await,
            Restart::Drain => {
                stack.stop_gateway(LIMIT);
                stack.gateway.start();
            }
            Restart::Kill => stack.kill_and_restart_gateway(),
        }
        in_step(&stack, &herd, &format!("{restart:?}").to_lowercase()).await;
        let (took, lists) = (began.elapsed(), lists(&stack).await - before);
        let most = stack.gateway.process().unwrap().usage().resident_max >> 20;
        println!(
            "{restart:?}: {size} in step after {took:?}, {lists} lists so far, {most} MiB at most"
        );
        assert_eq!(lists, 1.0, "{}", herd.log_tail(40));
        assert!(took <= Duration::from_secs(60) && most <= 1024);
    }
}

/// Lists of a namespace's ConfigMaps, as the apiserver has counted them.
async fn lists(stack: &Stack) -> f64 {
    let labels = [
        r#"verb="LIST""#,
        r#"resource="configmaps""#,
        r#"scope="namespace""#,
    ];
    stack.apiservers[0]
        .counter("apiserver_request_total", &labels)
        .await
}

/// Waits until all have seen a new object.
async fn in_step(stack: &Stack, herd: &Process, name: &str) {
    make(stack, name).await;
    said(herd, &format!("all saw {name}")).await;
}

/// As soon as the gateway and the namespace are there.
async fn make(stack: &Stack, name: &str) {
    let object = json!({"metadata": {"name": name}}).to_string();
    eventually("an object to be made", LIMIT, || async {
        let made = stack.admin().once("POST", OBJECTS, object.clone()).await;
        let status = made.map_err(|error| error.to_string())?.status;
        (status == 201).then_some(()).ok_or(status.to_string())
    })
    .await;
}

async fn said(herd: &Process, line: &str) {
    eventually(line, LIMIT, || async {
        let all = std::fs::read_to_string(&herd.log).unwrap();
        all.lines()
            .any(|it| it == line)
            .then_some(())
            .ok_or_else(|| herd.log_tail(20))
    })
    .await;
}
