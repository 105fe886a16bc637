//! What can be checked without a cluster.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use sluice_e2e::sluice::binary;

use super::{deploy, fails_with, read, repository, succeeds, tool};

/// Lets `mode=inCluster` render without a cluster.
const OWN_CA: &str =
    "--set=inCluster.gatewayCA=-----BEGIN CERTIFICATE-----AAAA-----END CERTIFICATE-----";

pub(super) fn yaml_files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|it| it.unwrap().path());
    let found = paths.flat_map(|path| {
        if path.is_dir() {
            yaml_files(&path)
        } else {
            vec![path]
        }
    });
    found
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "yaml")
        })
        .collect()
}

#[test]
#[ignore = "needs check-jsonschema"]
fn schemas_accept_the_examples_and_reject_mistakes() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    succeeds(Command::new(binary()).args(["schema", "--out"]).arg(dir));
    let printed = succeeds(Command::new(binary()).args(["schema", "raterules"]));
    assert_eq!(printed, read(dir.join("RateRules.json")));

    let mut examples = tool("check-jsonschema", dir);
    examples.args(["--schemafile", "sluice.json"]);
    let files = yaml_files(&repository("config/examples"));
    assert!(files.len() >= 7, "{files:?}");
    for (n, file) in files.iter().enumerate() {
        for (m, document) in read(file).split("\n---\n").enumerate() {
            let name = format!("{n}-{m}-{}", file.file_name().unwrap().display());
            fs::write(dir.join(&name), document).unwrap();
            examples.arg(name);
        }
    }
    succeeds(&mut examples);

    let mistakes = "apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: {name: a, labels: {a: b}}\n\
        spec: {cluster: a, rules: [{name: a, mdoe: observe, rate: {perSecond: 0}, \
        inFlight: {max: 1, queue: {max: 1, wait: 5 seconds}}}]}\n";
    fs::write(dir.join("bad.yaml"), mistakes).unwrap();
    for schema in ["sluice.json", "RateRules.json"] {
        let mut check = tool("check-jsonschema", dir);
        let (is_ok, text) = super::run(check.args(["--schemafile", schema, "bad.yaml"]));
        let has_all = ["mdoe", "perSecond", "5 seconds"].map(|it| text.contains(it)) == [true; 3];
        assert!(!is_ok && has_all && !text.contains("labels"), "{text}");
    }
}

#[test]
#[ignore = "needs helm"]
fn helm_lints_the_chart_and_rejects_wrong_values() {
    let dir = tempfile::tempdir().unwrap();
    let helm = |verb: &str, values: &str| {
        let mut helm = tool("helm", dir.path());
        helm.arg(verb).arg(deploy("helm/sluice"));
        helm.args(["--set", values]);
        helm
    };
    succeeds(helm("lint", "replicas=2").arg("--strict"));
    succeeds(helm("lint", "mode=inCluster").arg("--strict"));
    let monitored = "serviceMonitor.enabled=true,admin.readOnlyUsers={prometheus}";
    assert!(succeeds(&mut helm("template", monitored)).contains("kind: ServiceMonitor"));
    for (values, expected) in [
        ("replicaCount=3", "replicaCount"),
        ("ports.gateway=443", "gateway"),
        ("cluster.endpoints={10.0.0.1:6443}", "endpoints"),
        ("hostNetwork=false", "set cluster.endpoints"),
        (
            "hostNetwork=false,publishService={10.0.0.1}",
            "needs hostNetwork",
        ),
        (
            "publishService=true",
            "move it back with the chart and image of 0.2.0",
        ),
        ("publishService={10.0.0.1}", "publishServiceCA"),
        ("publishService={10.0.0.1:8443}", "publishService"),
        ("serviceMonitor.enabled=true", "admin.readOnlyUsers"),
        ("mode=managed", "inCluster"),
        ("mode=inCluster", "name it in tlsSecret"),
        (
            "mode=inCluster,inCluster.admission=false",
            "sees no cluster",
        ),
        (
            "mode=inCluster,publishService={10.0.0.1}",
            "mode=controlPlane",
        ),
        ("mode=inCluster,inCluster.gatewayCA=ca.crt", "gatewayCA"),
        ("admissionPolicy=true", "rules.guards"),
        ("observe=true", "init --observe"),
        ("mode=inCluster,observe={rates}", "observe"),
        ("service.clusterIP=None", "clusterIP"),
        ("stateClaim.storageClassName=a", "resources"),
        ("image.digest=latest", "digest"),
        ("defaultsVersion=4", "--set defaultsVersion=null"),
        (
            "resources.limits.memory=default",
            "--reset-then-reuse-values",
        ),
        (r"podLabels.app\.kubernetes\.io/name=a", "selects its pods"),
        ("mode=inCluster,certificateSecrets.server=a", "gatewayCA"),
        ("mode=inCluster,certificateSecrets.gateway=a", "its service"),
    ] {
        fails_with(&mut helm("template", values), expected);
    }
}

#[test]
#[ignore = "needs helm"]
fn helm_chooses_the_workload_and_its_rights_from_the_values() {
    let dir = tempfile::tempdir().unwrap();
    let cache = "---\nkind: CachePolicy\nspec: {resources: [widgets.example.com]}\n";
    fs::write(dir.path().join("own.yaml"), cache).unwrap();
    let every_taint = r#"[{"operator":"Exists"}]"#;
    let not_ready = "node.kubernetes.io/not-ready";
    let cases: [(&str, &[&str], &[&str]); 9] = [
        (
            "--set=publishService={fd00::1},publishServiceCA=pem",
            &[
                "https://[fd00::1]:8443/",
                "DaemonSet",
                every_taint,
                "sharedGuardState:\n",
            ],
            &["PodDisruptionBudget"],
        ),
        (
            "--set=publishService={10.0.0.1},publishServiceCA=pem,replicas=3",
            &["replicas: 3", not_ready],
            &["DaemonSet", every_taint],
        ),
        (
            "--set=tolerations[0].key=own",
            &[r#"[{"key":"own"}]"#],
            &[every_taint],
        ),
        // Never one pod on every node of the cluster.
        (
            "--set=nodeSelector=null",
            &["replicas: 2"],
            &["DaemonSet", "nodeAffinity"],
        ),
        // As with --reuse-values from a chart that lacked these.
        (
            "--set=mode=null,inCluster=null,sharedGuardState=null",
            &["DaemonSet", "sharedGuardState: false"],
            &["-guard-state"],
        ),
        (
            "--set=mode=inCluster",
            &["hostNetwork: false", "kind: Guards"],
            &["control-plane", "impersonate"],
        ),
        (
            "--set=mode=inCluster,observe=true,admissionPolicy=true",
            &["mode: observe\n      resources", "roots, mode: observe"],
            &["mode: enforce", "[Deny]"],
        ),
        (
            "--set=mode=inCluster,observe={guards}",
            &["mode: enforce\n      resources", "roots, mode: observe"],
            &["mode: enforce,"],
        ),
        (
            "--set=mode=inCluster,inCluster.defaultRules={cache} --set-file=rules.own=own.yaml",
            &[r#"apiGroups: ["example.com"], resources: ["widgets"]"#],
            &["cache.yaml", r#"resources: ["*"], verbs"#],
        ),
    ];
    assert_renderings(dir.path(), &cases);
}

#[test]
#[ignore = "needs helm"]
fn helm_keeps_the_pods_on_linux_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let linux = r#"nodeSelector: {"kubernetes.io/os":"linux"}"#;
    let arm = r#"nodeSelector: {"kubernetes.io/arch":"arm64","kubernetes.io/os":"linux"}"#;
    let anywhere = "nodeSelector: {}";
    let cases: [(&str, &[&str], &[&str]); 3] = [
        ("--set=mode=inCluster", &[linux], &[anywhere]),
        ("--set=nodeSelector=null", &[linux], &[anywhere]),
        (
            r"--set=nodeSelector.kubernetes\.io/arch=arm64",
            &[arm, "DaemonSet"],
            &[linux],
        ),
    ];
    assert_renderings(dir.path(), &cases);
}

#[test]
#[ignore = "needs helm"]
fn helm_gives_each_replica_its_own_state_or_warns() {
    let dir = tempfile::tempdir().unwrap();
    let chown = "command: [chown";
    let warning = "are lost with its pod";
    let cases: [(&str, &[&str], &[&str]); 7] = [
        (
            "--set=stateVolume.persistentVolumeClaim.claimName=shared",
            &["all replicas write to this one"],
            &[chown, "singleGateway:"],
        ),
        (
            "--set=mode=controlPlane",
            &["path: /var/lib/sluice-chart/sluice.default", chown],
            &["emptyDir", warning],
        ),
        (
            "--set=mode=inCluster",
            &["emptyDir", warning],
            &["hostPath", "runAsUser: 0"],
        ),
        (
            "--set=mode=inCluster,stateVolume.hostPath.path=/state",
            &[chown, "podAntiAffinity", "maxSurge: 0"],
            &[warning],
        ),
        (
            "--set=mode=inCluster,stateClaim.resources.requests.storage=1Gi",
            &["kind: StatefulSet", "volumeClaimTemplates", "ReadWriteOnce"],
            &["emptyDir", warning],
        ),
        (
            "--set=replicas=1,stateVolume.persistentVolumeClaim.claimName=own",
            &["claimName: own", "shutdownDelay: 0s", "singleGateway: true"],
            &[chown, warning],
        ),
        (
            r#"--set-json=stateVolume={"emptyDir":{}}"#,
            &["DaemonSet", warning],
            &[chown],
        ),
    ];
    assert_renderings(dir.path(), &cases);
}

#[test]
#[ignore = "needs helm"]
fn helm_says_how_much_memory_a_replica_needs() {
    let dir = tempfile::tempdir().unwrap();
    let policy = "kind: CachePolicy\nspec: {resources: [pods], memoryLimit: 1.5GiB}";
    std::fs::write(dir.path().join("cache.yaml"), policy).unwrap();
    let warning = "the cache gets less";
    let no_room = "no room for the tables";
    let cases: [(&str, &[&str], &[&str]); 6] = [
        (
            "--set=mode=inCluster",
            &["each replica 2560Mi", r#"{"memory":"2560Mi"}"#],
            &[warning, no_room],
        ),
        (
            "--set=mode=inCluster,resources.limits.memory=2Gi",
            &[r#"{"memory":"2Gi"}"#, no_room, "limits.memory=2560Mi"],
            &[warning],
        ),
        (
            "--set=mode=inCluster,resources.limits=null",
            &[r#"resources: {"requests":"#],
            &[warning, no_room],
        ),
        (
            "--set-file=rules.cache=cache.yaml --set=resources.limits.memory=3G",
            &[no_room],
            &[warning],
        ),
        (
            "--set-file=rules.cache=cache.yaml",
            &[warning, "resources.limits.memory=3328Mi"],
            &[],
        ),
        (
            "--set-file=rules.cache=cache.yaml --set=resources.limits.memory=4G",
            &["each replica 3328Mi"],
            &[warning, no_room],
        ),
    ];
    assert_renderings(dir.path(), &cases);
}

#[test]
#[ignore = "needs helm"]
fn helm_fits_the_defaults_to_the_cluster_and_warns_of_a_short_grace_period() {
    let dir = tempfile::tempdir().unwrap();
    let warning = "still draining";
    let off = r#"mode: "off""#;
    let cases: [(&str, &[&str], &[&str]); 6] = [
        (
            "--set=mode=controlPlane",
            &[],
            &[warning, "drainTimeout", off],
        ),
        (
            "--set=mode=inCluster,inCluster.defaultRules={guards}",
            &["kind: OverloadPolicy", off],
            &[],
        ),
        (
            "--set=mode=inCluster,config.audit.path=-",
            &["exclude: [secrets]", "path: '-'"],
            &["- secrets "],
        ),
        ("--set=config.drainTimeout=1m25s", &["take 90 s"], &[]),
        (
            "--set=mode=inCluster,terminationGracePeriodSeconds=40",
            &["take 55 s"],
            &["overload-off"],
        ),
        (
            "--set=certificateSecrets.admin=own,serviceMonitor.enabled=true,admin.readOnlyUsers={a}",
            &[r#"{ name: "own", key: ca.crt }"#],
            &["key: admin-ca.crt"],
        ),
    ];
    assert_renderings(dir.path(), &cases);
    for (version, is_off) in [("1.30.9-eks-1", true), ("1.31.0-gke.1", false)] {
        let mut helm = tool("helm", dir.path());
        helm.arg("template").arg(deploy("helm/sluice")).arg(OWN_CA);
        let objects = succeeds(helm.args(["--set=mode=inCluster", "--kube-version", version]));
        assert_eq!(objects.contains(r#"mode: "off""#), is_off, "{version}");
    }
}

#[test]
#[ignore = "needs helm"]
fn helm_grants_the_right_to_patch_volumes_only_with_retain_volumes() {
    let dir = tempfile::tempdir().unwrap();
    let right: &[&str] = &["resources: [persistentvolumes], verbs: [patch]"];
    let flags = "--set=mode=inCluster --set-file=rules.bin=bin.yaml";
    for (key, present, absent) in [
        ("", &[][..], right),
        ("retainVolumes: false", &[], right),
        ("retainVolumes: true", right, &[]),
    ] {
        let bin = format!("kind: RecycleBin\nspec: {{cluster: '*', {key}}}\n");
        fs::write(dir.path().join("bin.yaml"), bin).unwrap();
        assert_renderings(dir.path(), &[(flags, present, absent)]);
    }
}

/// Each case has Helm's flags, and what the objects and notes must and must not contain.
#[track_caller]
fn assert_renderings(dir: &Path, cases: &[(&str, &[&str], &[&str])]) {
    for (flags, present, absent) in cases {
        let mut helm = tool("helm", dir);
        helm.args(["install", "sluice", "--dry-run=client"]);
        helm.args(flags.contains("mode=inCluster").then_some(OWN_CA));
        let objects = succeeds(helm.arg(deploy("helm/sluice")).args(flags.split(' ')));
        for it in *present {
            assert!(objects.contains(it), "{flags}: no {it}");
        }
        for it in *absent {
            assert!(!objects.contains(it), "{flags}: {it}");
        }
    }
}

#[test]
#[ignore = "needs promtool"]
fn promtool_passes_the_alert_tests() {
    let dir = tempfile::tempdir().unwrap();
    let mut promtool = tool("promtool", dir.path());
    succeeds(
        promtool
            .args(["test", "rules"])
            .arg(deploy("alerts.test.yaml")),
    );
}

#[test]
#[ignore = "needs promtool"]
fn promtool_accepts_the_job_for_the_apiservers() {
    let dir = tempfile::tempdir().unwrap();
    let page = read(repository("docs/in-cluster-clients.md"));
    let mut blocks = page.split("```");
    let job = blocks
        .find_map(|block| block.strip_prefix("text\n"))
        .unwrap();
    let file = dir.path().join("prometheus.yml");
    fs::write(&file, job).unwrap();
    let mut promtool = tool("promtool", dir.path());
    succeeds(
        promtool
            .args(["check", "config", "--syntax-only"])
            .arg(file),
    );
}

#[test]
fn every_alert_is_tested_and_links_to_its_runbook() {
    let alerts = read(deploy("alerts.yaml"));
    let tests = read(deploy("alerts.test.yaml"));
    let runbook = read(repository("docs/troubleshooting.md"));
    let rules: Vec<&str> = alerts.split("- alert: ").skip(1).collect();
    assert!(rules.len() > 10);
    for rule in rules {
        let name = rule.lines().next().unwrap();
        let link = format!(
            "runbook_url: docs/troubleshooting.md#{}\n",
            name.to_lowercase()
        );
        assert!(rule.contains(&link), "{name} has no link");
        assert!(
            runbook.contains(&format!("\n### {name}\n")),
            "{name} has no runbook"
        );
        assert!(tests.contains(&format!("\"{name}\"")), "{name} has no test");
    }
}

#[test]
fn the_chart_and_the_static_pod_name_this_version() {
    let version = env!("CARGO_PKG_VERSION");
    let chart = read(deploy("helm/sluice/Chart.yaml"));
    assert!(chart.contains(&format!("appVersion: \"{version}\"")));
    assert!(read(deploy("static-pod.yaml")).contains(&format!("image: sluice:{version}")));
}

#[test]
#[ignore = "needs systemd-analyze"]
fn systemd_verifies_the_units() {
    let dir = tempfile::tempdir().unwrap();
    let mut verify = Command::new("systemd-analyze");
    verify.args(["verify", "--man=no"]);
    for unit in ["sluice.service", "sluice.socket", "sluice-admin.socket"] {
        // It checks that the program exists.
        let text = read(deploy("systemd").join(unit));
        let text = text.replace("/usr/local/bin/sluice", binary().to_str().unwrap());
        fs::write(dir.path().join(unit), text).unwrap();
        verify.arg(dir.path().join(unit));
    }
    // An unknown key is only a warning. The host's own units may have some too.
    let warnings = succeeds(&mut verify);
    assert!(!warnings.contains("sluice"), "{warnings}");
}
