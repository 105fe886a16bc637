//! The README and then the manual's first five pages, in one directory.

use std::path::Path;

use sluice_e2e::client::Client;
use sluice_e2e::namespace::in_namespace;
use sluice_e2e::process::Process;

use super::hosts::Hosts;
use super::running::RUN;
use crate::manual::{LIMIT, blocks, incident, roll_out, until_listed};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, haproxy, rsync, openssl and OpenSSH; `make test-e2e` runs it where it has them"]
async fn the_readme_and_the_first_five_pages_work_in_order() {
    if !in_namespace() {
        return;
    }
    let mut hosts = Hosts::start_with_front_proxy().await;
    hosts.reader.settings.clear();
    sluice_testkit::readme::follow(&sluice_e2e::sluice::binary(), &hosts.reader.dir).await;
    let mut first_gateway = getting_started(&mut hosts).await;
    Box::pin(roll_out::follow(
        &mut hosts.reader,
        &hosts.pki,
        &hosts.apiserver,
    ))
    .await;
    let _processes = several_replicas(&mut hosts).await;
    assert!(first_gateway.terminate(LIMIT).success());

    let config = Path::new(env!("CARGO_MANIFEST_DIR")).join("../config");
    std::os::unix::fs::symlink(config, hosts.reader.dir.join("config")).unwrap();
    for block in blocks("monitoring.md") {
        hosts.until_prints(&block, "").await;
    }
    Box::pin(incident::follow(&mut hosts)).await;
    an_invalid_rule_reaches_no_host(&hosts);
    a_host_that_is_down_is_skipped_and_named(&hosts);
}

async fn getting_started(hosts: &mut Hosts) -> Process {
    let reader = &mut hosts.reader;
    reader.blocks = blocks("getting-started.md").into();
    let first_terminal = roll_out::comparisons::with_faults(&reader.next("init --observe"));
    let gateway = Process::start("gateway", &reader.dir, &mut reader.shell(&first_terminal));
    let admin = Client::new(8443, &hosts.pki.authority.ca, Some(&hosts.pki.admin));
    until_listed(&admin, 200, "PodList").await;
    reader.run("whoami", &["system:masters", "CLIENT"]);
    reader.output("cp admin.conf client.conf");
    reader.run("set-cluster", &[]);
    let request = "kubectl --kubeconfig client.conf get --raw /version -v=6";
    reader.expect(request, 0, &["127.0.0.1:8443"]);
    reader.run("--live", &["authenticates the gateway as system:sluice"]);
    assert_eq!(reader.blocks, [""; 0], "the test does not run these");

    reader.expect("sluice push", 0, &["nothing is copied", "runs rules"]);
    reader.output("sluice push --dir installed; diff -r site/rules installed/rules");
    for page in ["watch-cache.md", "guards.md"] {
        let grant = blocks(page)
            .into_iter()
            .find(|block| block.contains("--print-rbac"));
        let applied = reader.output(&grant.unwrap().replace("kubernetes", "it"));
        assert!(applied.contains("unchanged"), "{applied}");
    }
    gateway
}

/// Up to "Add a replica", where the parent module's test goes on.
async fn several_replicas(hosts: &mut Hosts) -> Vec<Process> {
    hosts.reader.blocks = blocks("replicas.md").into();
    let tuned = hosts.reader.output("cat site/rules/*");
    hosts.reader.run("init --renew", &["no gateway runs"]);
    assert_eq!(
        hosts.reader.output("cat hosts/10.0.0.3/site/rules/*"),
        tuned
    );
    let mut processes: Vec<_> = (1..=3).map(|n| hosts.spawn(n, RUN)).collect();
    let balance = hosts.reader.next("haproxy");
    processes.push(hosts.spawn_balancer(&balance));
    let status = hosts.reader.next("sluice status");
    hosts.until_prints(&status, "3 of 3").await;

    let reader = &mut hosts.reader;
    reader.output("sed -i 's/mode: observe/mode: enforce/' site/rules/cache.yaml");
    let unpushed = "10.0.0.1:9443, 10.0.0.2:9443, 10.0.0.3:9443 differ from site/rules";
    reader.expect("sluice reload", 1, &[unpushed]);
    reader.expect("sluice status", 1, &[unpushed]);
    reader.run("sluice push", &["update rules/cache.yaml"]);
    reader.output("sluice reload");
    processes
}

fn an_invalid_rule_reaches_no_host(hosts: &Hosts) {
    let reader = &hosts.reader;
    reader.output("echo 'kind: RateRule' >site/rules/new.yaml");
    reader.expect("sluice push", 1, &["new.yaml", "nothing was pushed"]);
    reader.expect("sluice reload", 1, &["site/rules are invalid"]);
    assert_eq!(reader.output("find hosts -name new.yaml"), "");
    reader.output("rm site/rules/new.yaml");
}

fn a_host_that_is_down_is_skipped_and_named(hosts: &Hosts) {
    let reader = &hosts.reader;
    reader.output("rm site/rules/suggested.yaml; ip route add unreachable 10.0.0.2");
    let expected = [
        "1 of 3",
        "10.0.0.2:9443: skipped",
        "10.0.0.3:9443: runs rules",
    ];
    reader.expect("sluice push --allow-stopped", 1, &expected);
    reader.output("ip route delete unreachable 10.0.0.2");
    reader.expect("sluice reload", 1, &["on 10.0.0.2:9443 differ"]);
    reader.output("sluice push; sluice reload");
}
