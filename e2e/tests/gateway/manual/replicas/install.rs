//! `sluice push --install`: the first installation, and upgrades under load.

use sluice_e2e::namespace::in_namespace;

use super::installed::Installed;

const INSTALL: &str = "sluice push --install";

/// Bytes after the end of a program change only its digest.
const BUILD: &str = "cp -L bin/sluice new; echo >>new";

/// The files of the two hosts, apart from the stand-in's log.
const LIST: &str = "find hosts/10.0.0.[12] -mindepth 1 ! -name systemctl.log | sort";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, rsync and OpenSSH; `make test-e2e` runs it where it has them"]
async fn an_installation_checks_every_host_first_and_is_safe_to_repeat() {
    if !in_namespace() {
        return;
    }
    let mut site = Installed::prepare().await;
    site.on(2, "mkdir site; echo mine >site/notes");
    site.on(2, "cd /etc; mkdir -p systemd/system/sluice.service.d");
    let own_limit = "/etc/systemd/system/sluice.service.d/own.conf";
    site.on(2, &format!("echo MemoryMax=7G >{own_limit}"));
    refusals_change_nothing(&site);
    site.grant_rights();

    let reader = &site.hosts.reader;
    reader.expect(
        INSTALL,
        0,
        &["10.0.0.1:9443: runs rules", "10.0.0.2:9443: runs rules"],
    );
    reader.expect("sluice status --wait", 0, &["2 of 2 ready"]);
    for (n, limit) in [(1, "2560M"), (2, "7G")] {
        site.assert_runs(n, "bin/sluice");
        let unit = site.on(n, "systemctl show sluice.service --property=all");
        assert!(unit.contains(&format!("MemoryMax={limit}\n")), "{unit}");
        assert!(unit.contains("UnitFileState=enabled"), "{unit}");
        let paths = "/etc/sluice /var/lib/sluice /etc/sluice/tls/gateway.key";
        let modes = site.on(n, &format!("stat -c %U:%a {paths}"));
        assert_eq!(modes, "sluice:700\nsluice:700\nsluice:600\n");
        site.on(n, "test -e /var/lib/sluice/audit.log");
    }
    let left = "find hosts -name '*-ca.key' -o -name 'operator.*' -o -name '.sluice-push*' -o -path '*/site/*'";
    assert_eq!(reader.output(left), "hosts/10.0.0.2/site/notes\n");

    let processes = [1, 2].map(|n| site.process(n));
    reader.output("sed -i 's/mode: observe/mode: enforce/' site/rules/overload.yaml");
    reader.expect(INSTALL, 0, &["update rules/overload.yaml"]);
    assert_eq!([1, 2].map(|n| site.process(n)), processes);
}

fn refusals_change_nothing(site: &Installed) {
    let reader = &site.hosts.reader;
    let before = reader.output(LIST);
    let planned = [
        "add /usr/local/bin/sluice",
        "add sluice.service",
        "set MemoryMax=2560M",
        "start sluice.service",
    ];
    reader.expect(&format!("{INSTALL} --dry-run"), 0, &planned);
    let lacking = ["lacks permissions", "/site/sluice.yaml --print-rbac"];
    reader.expect(INSTALL, 1, &lacking);
    reader.expect(
        &format!("{INSTALL} --binary admin.conf"),
        1,
        &["is not a program"],
    );
    for (prepare, restore, expected) in [
        (
            "mkdir -p etc/kubernetes/manifests; touch etc/kubernetes/manifests/sluice.yaml",
            "rm -r etc/kubernetes",
            "it has the static pod",
        ),
        (
            r"printf '#!/bin/sh\necho riscv64\n' >bin/uname; chmod +x bin/uname",
            "rm bin/uname",
            "its architecture is riscv64",
        ),
    ] {
        reader.output(&format!("cd hosts/10.0.0.2; {prepare}"));
        reader.expect(INSTALL, 1, &["nothing was pushed", expected]);
        reader.output(&format!("cd hosts/10.0.0.2; {restore}"));
    }
    assert_eq!(reader.output(LIST), before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, haproxy, rsync and OpenSSH; `make test-e2e` runs it where it has them"]
async fn an_upgrade_under_load_fails_no_request() {
    if !in_namespace() {
        return;
    }
    let mut site = Installed::start().await;
    let load = site.load().await;
    let reader = &site.hosts.reader;
    reader.output(BUILD);
    reader.output("sluice breaker trip client jane --reason flood");
    let expected = ["update /usr/local/bin/sluice", "10.0.0.2:9443: restarting"];
    reader.expect(&format!("{INSTALL} --binary new"), 0, &expected);
    load.more(10).await;
    load.end("writes").await;
    for n in [1, 2] {
        site.assert_runs(n, "new");
    }
    assert_eq!(
        reader.output("ls -A hosts/10.0.0.1/bin"),
        "sluice\nsystemctl\n"
    );
    reader.expect("sluice status", 1, &["! Breakers:"]);
    reader.expect("sluice status --wait", 0, &["client jane admits 0%"]);
}

/// The operator works on the first host, and has put the new binary in place there.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, haproxy, rsync and OpenSSH; `make test-e2e` runs it where it has them"]
async fn a_failed_upgrade_puts_back_the_binary_that_ran() {
    if !in_namespace() {
        return;
    }
    let mut site = Installed::start().await;
    let load = site.load().await;
    let reader = &site.hosts.reader;
    let second = site.process(2);
    // No check can know that sshd has this port.
    reader.output(&format!(
        "{BUILD}; install new hosts/10.0.0.1/bin/sluice
         cp site/sluice.yaml good.yaml; sed -i 's/:8443/:22/' site/sluice.yaml"
    ));
    // A replica that is not ready would go first.
    reader.output("sluice status --wait");
    let enter = site.hosts.enter(1);
    let push = format!("{enter} sh -c \"cd $PWD && /usr/local/bin/{INSTALL}\"");
    let expected = [
        "10.0.0.1:9443: its gateway did not start",
        "its previous files are back",
        "the new one is /usr/local/bin/sluice.rejected",
        "10.0.0.2:9443: not changed",
    ];
    reader.expect(&push, 1, &expected);
    load.more(10).await;
    load.end("writes").await;
    for n in [1, 2] {
        site.assert_runs(n, "bin/sluice");
        reader.output(&format!(
            "cmp good.yaml hosts/10.0.0.{n}/etc/sluice/sluice.yaml"
        ));
    }
    assert_eq!(site.process(2), second);
    reader.output("cmp new hosts/10.0.0.1/bin/sluice.rejected");
    assert_eq!(reader.output("find hosts -name '.sluice-push*'"), "");
    let repeated = reader.output(&format!(
        "cp good.yaml site/sluice.yaml; {INSTALL} --dry-run"
    ));
    assert!(!repeated.contains("restart"), "{repeated}");
}
