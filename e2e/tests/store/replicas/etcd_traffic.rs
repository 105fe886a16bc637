//! Three replicas under every fault, with the traffic and validators of etcd's robustness suite.

use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use sluice_e2e::parts::Parts;
use sluice_e2e::process::Process;
use sluice_e2e::robust::replicas::{Engine, LIMIT, in_namespace, three};

use super::faults::{FLAGS, Fault, advance, seeds};

/// A seed selects one.
const TRAFFIC: [&str; 5] = [
    "etcd-delete",
    "kubernetes",
    "etcd",
    "kubernetes-create-delete",
    "etcd-put",
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a network namespace"]
async fn etcd_with_failing_and_partitioned_replicas() {
    if in_namespace() {
        let dir = tempfile::tempdir().unwrap();
        let mut engine = Engine::etcd(dir.path(), 3, &[]).await;
        for seed in seeds() {
            Box::pin(scenario(dir.path(), &mut engine, seed)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and a network namespace"]
async fn postgres_with_failing_and_partitioned_replicas() {
    if in_namespace() {
        let dir = tempfile::tempdir().unwrap();
        let mut engine = Engine::postgres().await;
        for seed in seeds() {
            Box::pin(scenario(dir.path(), &mut engine, seed)).await;
        }
    }
}

async fn scenario(parent: &Path, engine: &mut Engine, seed: u64) {
    let dir = parent.join(format!("seed-{seed}"));
    std::fs::create_dir(&dir).unwrap();
    let store = format!("--engine-store=seed-{seed}");
    let mut replicas = three(&dir, engine, &[&FLAGS[..], &[&store]].concat()).await;
    let endpoints = replicas.iter().map(|it| it.url.replace("http://", ""));
    let traffic = TRAFFIC[usize::try_from(seed).unwrap() % TRAFFIC.len()];
    let (input, mut faults) = std::io::pipe().unwrap();
    let report = dir.join("report");
    let mut command = Command::new(Parts::require(&["robustness"]).path("robustness"));
    command
        .args(["--endpoints", &endpoints.collect::<Vec<_>>().join(",")])
        .args(["--traffic", traffic, "--seed", &seed.to_string()])
        // Longer than a failover. Each write that times out multiplies the validator's search.
        .args(["--op-timeout-ms=5000", "--min-qps=5", "--work"])
        .arg(dir.join("work"))
        .stdin(input)
        .stdout(std::fs::File::create(&report).unwrap());
    let mut process = Process::start_with_stdio("robustness", &dir, &mut command);
    for fault in Fault::ALL {
        advance(&replicas[0], 30).await;
        fault
            .inject(engine, &mut replicas, async |new| advance(new, 30).await)
            .await;
        writeln!(faults, "{fault:?}").unwrap();
    }
    advance(&replicas[0], 30).await;
    drop(faults);
    let status = process.wait_exit(4 * LIMIT);
    let report = std::fs::read_to_string(report).unwrap();
    println!("{report}");
    assert!(
        status.success() && report.contains("PASS linearizable"),
        "{}",
        process.log_tail(30)
    );
}
