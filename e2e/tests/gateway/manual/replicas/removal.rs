//! The commands of "Replace a control-plane host", and what becomes of a removed replica's bin.

use serde_json::json;
use sluice_e2e::namespace::in_namespace;

use super::installed::Installed;
use super::running::RENEW;
use crate::manual::blocks;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn start_with_bin() -> Installed {
    let mut site = Installed::prepare().await;
    let enable = "sed -i 's/mode: off.*/mode: enforce/' site/rules/bin.yaml";
    site.hosts.reader.output(enable);
    site.install();
    for n in [1, 2] {
        let client = site.hosts.replica(n, &site.hosts.pki.admin);
        let object = json!({"metadata": {"name": format!("through-{n}")}}).to_string();
        let created = client.once("POST", CONFIG_MAPS, object).await;
        assert_eq!(created.unwrap().status, 201);
        let path = format!("{CONFIG_MAPS}/through-{n}");
        assert_eq!(client.once("DELETE", &path, "").await.unwrap().status, 200);
    }
    site
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, haproxy, rsync and OpenSSH; `make test-e2e` runs it where it has them"]
async fn a_host_is_replaced_under_load_and_its_deletions_can_still_be_undone() {
    if !in_namespace() {
        return;
    }
    let mut site = start_with_bin().await;
    let load = site.load().await;
    let digests = "sha256sum hosts/10.0.0.1/lib/sluice/bin/*/*";
    let reader = &mut site.hosts.reader;
    let originals = reader.output(digests);
    reader.blocks = blocks("replace-a-host.md").into();
    reader
        .replacements
        .retain(|(old, _)| !old.contains("--install"));
    reader
        .replacements
        .push(("10.0.0.4", "10.0.0.3".to_owned()));
    reader.run(
        "--remove-replica",
        &["The push stops the gateway on 10.0.0.1"],
    );
    let files = "cat site/{admin.kubeconfig,haproxy.cfg,pods.yaml}";
    let files = reader.output(files);
    assert!(
        !files.contains("10.0.0.1:8443") && files.contains("10.0.0.3:8443"),
        "{files}"
    );
    let expected = ["10.0.0.1:9443: removed; 1 batch copied to 10.0.0.3:9443"];
    reader.run("sluice push --install", &expected);
    load.more(10).await;
    load.end("writes").await;

    reader.run("sluice status", &["2 of 2 ready"]);
    assert_eq!(reader.output(digests), originals);
    reader.output("sluice bin restore --name through-1 --target admin.conf");
    reader.output("kubectl get configmap through-1");
    let repeated = reader.output("sluice push");
    assert!(!repeated.contains("10.0.0.1:"), "{repeated}");
    assert_eq!(site.process(1), "0");
    site.on(1, "! test -e /etc/systemd/system/enabled");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, rsync and OpenSSH; `make test-e2e` runs it where it has them"]
async fn a_bin_that_cannot_be_moved_is_named_and_given_up_only_on_request() {
    if !in_namespace() {
        return;
    }
    let site = start_with_bin().await;
    let reader = &site.hosts.reader;
    reader.output(&format!("{RENEW} --remove-replica 10.0.0.1"));
    reader.output("cp site/rules/bin.yaml .; echo '  maxSize: 1Mi' >>site/rules/bin.yaml");
    site.on(
        1,
        "cd /var/lib/sluice/bin/*; for f in *; do yes \"\" | head -c 900000 >>$f; done",
    );
    reader.expect("sluice push", 1, &["may then evict batches", "--force=bin"]);
    reader.output("cp bin.yaml site/rules; mv hosts/10.0.0.1/etc/id.pub .removed");
    let named = [
        "nothing was pushed",
        "--force=bin",
        "ConfigMap/default/through-1",
    ];
    reader.expect("sluice push", 1, &named);
    reader.output("ip route add unreachable 10.0.0.1");
    let unknown = [
        "--force=bin",
        "the deletions that went through it in the last",
    ];
    reader.expect("sluice push", 1, &unknown);
    reader.output("sed -i 's/mode: enforce/mode: off/' site/rules/bin.yaml");
    reader.expect("sluice push", 1, &["--force=bin"]);
    reader.output("cp bin.yaml site/rules");
    reader.expect(
        "sluice push --force=bin",
        0,
        &["removed without its recycle bin"],
    );
    let repeated = reader.output("sluice push");
    assert!(!repeated.contains("10.0.0.1:"), "{repeated}");
}
