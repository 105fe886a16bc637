//! A controller deletes all objects of a kind, and the operator does what `status` says.

use std::process::Command;

use super::*;

const CONTROLLER: &str = "system:serviceaccount:ops:sync";
const TEMPLATES: &str = "/api/v1/namespaces/default/podtemplates";
const METRIC: &str = "sluice_bin_mass_deletions";

/// The first ones belong to a Helm release.
const RELEASED: usize = 22;
const ALL: usize = RELEASED + 20;

fn address(rig: &Rig, section: &str) -> String {
    let config = fs::read_to_string(rig.path("sluice.yaml")).unwrap();
    let (_, rest) = config.split_once(section).unwrap();
    let (_, rest) = rest.split_once("address: ").unwrap();
    rest.lines().next().unwrap().to_owned()
}

/// Runs a line in the operator's shell, and expects success.
fn shell(rig: &Rig, line: &str) -> String {
    let script = format!("sluice() {{ \"$0\" \"$@\"; }}; {line}");
    let mut command = Command::new("sh");
    command.args(["-c", &script]).arg(sluice::binary());
    command
        .current_dir(&rig.stack.dir)
        .env("HOME", &rig.stack.dir);
    let output = command
        .env("SLUICE_KUBECONFIG", "operator.kubeconfig")
        .output()
        .unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn write_kubeconfigs(rig: &Rig) {
    let server = format!("https://{}", address(rig, "admin:"));
    let config = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "clusters": [{"name": "c", "cluster": {"server": server, "certificate-authority": "sluice-ca.crt"}}],
        "users": [{"name": "u", "user": {"client-certificate": "operator.crt", "client-key": "operator.key"}}],
    });
    fs::write(rig.path("operator.kubeconfig"), config.to_string()).unwrap();
    fs::create_dir_all(rig.path(".kube")).unwrap();
    fs::copy(&rig.direct.config, rig.path(".kube/config")).unwrap();
}

/// In one transaction of the store, because an apiserver would set their age.
fn store_old_templates(rig: &Rig) {
    let put = |number| {
        let release = json!({"meta.helm.sh/release-name": "old", "meta.helm.sh/release-namespace": "default"});
        let object = json!({
            "apiVersion": "v1", "kind": "PodTemplate", "template": {"spec": at(&pod("", &[]), "/spec")},
            "metadata": {"name": format!("t{number}"), "namespace": "default", "uid": format!("t{number}"),
                "creationTimestamp": "2020-01-01T00:00:00Z", "annotations": (number < RELEASED).then_some(release)},
        });
        format!(
            "put /registry/podtemplates/default/t{number} {:?}",
            object.to_string()
        )
    };
    let puts = Vec::from_iter((0..ALL).map(put)).join("\n");
    fs::write(rig.path("templates.txn"), format!("\n{puts}\n\n\n")).unwrap();
    let line = format!(
        "'{}' --endpoints https://{} --cacert sluice-ca.crt --cert operator.crt --key operator.key \
         --dial-timeout 60s --command-timeout 60s txn <templates.txn",
        Parts::require(&["etcdctl"]).path("etcdctl").display(),
        address(rig, "etcd:"),
    );
    shell(rig, &line);
}

async fn uninstall_release(rig: &Rig) {
    let helm = rig.person("uninstaller");
    let name = "sh.helm.release.v1.old.v1";
    let record = |status| json!({"metadata": {"name": name, "labels": {"owner": "helm", "name": "old", "status": status}}});
    rig.create(SECRETS, record("deployed")).await;
    let path = format!("{SECRETS}/{name}");
    let body = record("uninstalling").to_string();
    assert_eq!(send(&helm, "PUT", &path, &body).await.status, 200);
    for number in 0..RELEASED {
        delete(&helm, &format!("{TEMPLATES}/t{number}")).await;
    }
}

pub(super) async fn the_commands_of_its_note_undo_a_mass_deletion(rig: &Rig) {
    write_kubeconfigs(rig);
    store_old_templates(rig);
    uninstall_release(rig).await;
    assert_eq!(
        Metrics::fetch(&rig.stack.gateway.admin)
            .await
            .sum::<u64>(METRIC, &[]),
        0
    );
    let controller = rig.person(CONTROLLER);
    delete(&controller, &format!("{TEMPLATES}/t{RELEASED}")).await;
    delete(&controller, TEMPLATES).await;
    let expected = format!("{CONTROLLER} deleted 20 PodTemplate in main, which then had 0 left");
    let note = eventually("the note", LIMIT, || async {
        let status = send(&rig.stack.gateway.admin, "GET", "/admin/v1/status", "")
            .await
            .json();
        let sections = at(&status, "/sections").as_array().unwrap().iter();
        let mut lines = sections.flat_map(|it| at(it, "/lines").as_array().unwrap());
        let note = lines.find(|it| text(it, "/text") == expected);
        note.cloned().ok_or(status.to_string())
    })
    .await;
    assert_eq!(at(&note, "/needsAttention"), false);
    assert_eq!(
        Metrics::fetch(&rig.stack.gateway.admin)
            .await
            .sum::<u64>(METRIC, &[]),
        1
    );
    // Something else may need attention.
    let printed = shell(rig, "sluice status || true");
    assert!(
        printed.contains(&expected) && printed.contains(text(&note, "/fix")),
        "{printed}"
    );

    let commands = Vec::from_iter(text(&note, "/fix").split('`').skip(1).step_by(2));
    assert_eq!(commands.len(), 3);
    for command in commands {
        shell(rig, command);
    }
    assert_eq!(send(&controller, "DELETE", TEMPLATES, "").await.status, 429);
    let restored = send(&controller, "GET", TEMPLATES, "").await.json();
    assert_eq!(at(&restored, "/items").as_array().unwrap().len(), 20);
    shell(rig, &format!("sluice breaker reset client {CONTROLLER}"));
}
