//! client-go's reflectors by the thousand before a real kube-apiserver, while the gateway between them
//! is replaced, drained and killed, or apiservers are. The reflectors are `clients/herd`.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::json;
use sluice_e2e::etcd::Etcd;
use sluice_e2e::kubectl::Credential;
use sluice_e2e::parts::Parts;
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::stack::{Stack, StackOptions, Store};
use sluice_e2e::threshold::at_most;

use crate::rig::{LIMIT, benchmark, full};
use crate::rolling::GRACEFUL;
use crate::storms::{OBJECTS, fill};

const PARTS: [&str; 4] = ["herd", "kube-apiserver", "kubectl", "etcd"];

/// An apiserver's minute between two bookmarks, and etcd's time between two words of progress.
const BETWEEN_RESTARTS: Duration = Duration::from_secs(75);

#[derive(Clone, Copy, Debug)]
enum Restart {
    Handover,
    Drain,
    Kill,
}

/// All go on from where they were: the apiserver serves no list after the first.
#[tokio::test(flavor = "multi_thread")]
async fn fault_19_informers_do_not_list_again() {
    let parts = Parts::require(&PARTS);
    let (home, size) = (tempfile::tempdir().unwrap(), full(100, 5_000));
    let (_etcd, mut stack, herd) = grazing(&parts, home.path(), 1, size).await;
    let before = lists(&stack).await;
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
            "{restart:?}: {size} in step after {took:?}, {lists} lists anew, {most} MiB at most"
        );
        assert_eq!(lists, 0.0, "{}", herd.log_tail(40));
        at_most("peak MiB", most, 1024);
        benchmark("all informers in step", took, 60_000);
    }
}

/// Nothing is written of their kind, so that only bookmarks tell them of versions that an apiserver
/// knows which has just started. The gate restarts one of two, and so waits for none.
#[tokio::test(flavor = "multi_thread")]
async fn fault_24_informers_of_a_quiet_kind_go_on() {
    let parts = Parts::require(&PARTS);
    let (home, size) = (tempfile::tempdir().unwrap(), full(100, 1_000));
    let (_etcd, mut stack, herd) = grazing(&parts, home.path(), full(2, 3), size).await;
    for turn in 0..full(1, 3) {
        if turn > 0 {
            tokio::time::sleep(BETWEEN_RESTARTS).await;
        }
        let apiserver = &mut stack.apiservers[turn];
        let process = apiserver.process().unwrap();
        process.signal(if turn == 1 {
            Signal::KILL
        } else {
            Signal::TERM
        });
        tokio::task::block_in_place(|| process.wait_exit(LIMIT));
        apiserver.start();
        apiserver.ready().await;
    }
    in_step(&stack, &herd, "last").await;
    let again = std::fs::read_to_string(&herd.log)
        .unwrap()
        .matches("lists again")
        .count();
    println!("{again} lists anew by {size}");
    assert!(again * 100 <= size, "{}", herd.log_tail(20));
}

/// A cluster with a herd that is in step.
async fn grazing(
    parts: &Parts,
    home: &Path,
    apiservers: usize,
    size: usize,
) -> (Etcd, Stack, Process) {
    let etcd = Etcd::start(parts, home).await;
    let options = StackOptions {
        store: Store::Etcd(etcd.url.clone()),
        apiservers,
        apiserver_flags: GRACEFUL,
        ..StackOptions::default()
    };
    let mut stack = Stack::new(parts, home, &options);
    stack.start().await;
    make(&stack, "first").await;
    fill(&stack.admin()).await;
    let config = stack
        .kubectl(parts, "admin", &Credential::Certificate(&stack.pki.admin))
        .config;
    let mut command = Command::new(parts.path("herd"));
    command
        .arg(format!("-kubeconfig={}", config.display()))
        .arg(format!("-size={size}"));
    let herd = Process::start("herd", home, &mut command);
    said(&herd, "started").await;
    in_step(&stack, &herd, "begun").await;
    (etcd, stack, herd)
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
