//! The edits of `--edit-only`, in a site without keys, on files as people save them.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::process::Command;

use sluice_e2e::sluice::binary;

use crate::setup::nodes::contains;

const CONFIG: &str = "\
apiVersion: sluice.io/v1alpha1
kind: GatewayConfig
listen: {address: '127.0.0.1:8443', tls: {certFile: tls/server.crt, keyFile: tls/server.key}}
rulesDir: rules
stateDir: state
";

const KUBECONFIG: &str = "\
contexts: [{name: sluice-admin, context: {cluster: admin}}]
clusters: [{name: admin, cluster: {server: 'https://127.0.0.1:1', certificate-authority: tls/admin-ca.crt}}]
";

const CLUSTER: &str = "\
apiVersion: sluice.io/v1alpha1
kind: UpstreamCluster
metadata: {name: prod}
spec:
  default: true
  endpoints: [{url: 'https://127.0.0.1:1'}]
  tls: {caFile: ../tls/ca.crt}
  credentials: {tokenFile: ../tls/token}
  clients: {anonymous: true}
";

const HEAD: &str = "apiVersion: sluice.io/v1alpha1\nmetadata: {name: default}\n";
const FILE: &str = "site/rules/edited.yaml";

/// A site as Git has it.
struct Checkout(tempfile::TempDir);

impl Checkout {
    fn new() -> Self {
        let checkout = Checkout(tempfile::tempdir().unwrap());
        fs::create_dir_all(checkout.path("site/rules")).unwrap();
        checkout.write("site/sluice.yaml", CONFIG);
        checkout.write("site/admin.kubeconfig", KUBECONFIG);
        checkout.write("site/rules/cluster.yaml", CLUSTER);
        checkout
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, contents: impl AsRef<[u8]>) {
        fs::write(self.path(name), contents).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    #[track_caller]
    fn edit(&self, arguments: &str, code: i32) -> String {
        let mut command = Command::new(binary());
        command.args(arguments.split(' ')).arg("--edit-only");
        let output = command.env_clear().current_dir(self.0.path()).output();
        let output = output.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{arguments}\n{text}");
        text
    }
}

fn object(kind: &str, spec: &str) -> String {
    format!("{HEAD}kind: {kind}\nspec:{spec}")
}

/// Files in which `MODE` is the cache's mode, and `<...>` its key where a file may lack that.
fn layouts() -> Vec<String> {
    let cache = |spec| object("CachePolicy", spec);
    let block = cache("\n  cluster: prod  # mode: observe<\n  mode: MODE>\n  automatic: true\n");
    let other = object("OverloadPolicy", " {cluster: prod, mode: observe}\n");
    let item = block.trim_end().replace('\n', "\n  ");
    vec![
        format!("# Gr\u{fc}\u{df}e \u{1f600}\n{block}"),
        format!("%YAML 1.2\n---\n{other}---\n# nothing\n---\n{block}...\n"),
        format!("apiVersion: v1\nkind: List\nitems:\n- {item}\n"),
        cache("\n    automatic: true\n    cluster: 'prod'   # ours<\n    mode: MODE>"),
        cache(" {cluster: \"prod\"<, mode: MODE> , automatic: true}  # flow\n"),
        cache("\n  mode:\t'MODE'  # observe, then enforce\n  automatic: true\n  cluster: prod\n"),
        cache("\n  mode:\n    !!str MODE\n  automatic: true\n  cluster: prod\n"),
        r#"{"apiVersion":"sluice.io/v1alpha1","kind":"CachePolicy","metadata":{"name":"a"},
            "spec":{"automatic":true,"cluster":"prod"<, "mode": "MODE">}}"#
            .to_owned(),
    ]
}

fn encodings(text: &str) -> [Vec<u8>; 5] {
    let windows = text.replace('\n', "\r\n");
    let marked = format!("\u{feff}{windows}");
    [
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        marked.into(),
        windows.into(),
        text.into(),
    ]
}

#[test]
fn an_edit_changes_only_the_mode_in_any_layout_and_encoding() {
    let checkout = Checkout::new();
    for layout in layouts() {
        let with = |mode| layout.replace(['<', '>'], "").replace("MODE", mode);
        let without = match layout.split_once('<').zip(layout.split_once('>')) {
            Some(((before, _), (_, after))) => format!("{before}{after}"),
            None => with("enforce"),
        };
        let [first, observed, enforced] =
            [without, with("observe"), with("enforce")].map(|text| encodings(&text));
        for ((first, observed), enforced) in first.iter().zip(&observed).zip(&enforced) {
            checkout.write(FILE, first);
            for (command, expected) in [("observe cache", observed), ("enforce cache", enforced)] {
                checkout.edit(command, 0);
                let found = fs::read(checkout.path(FILE)).unwrap();
                let shown = String::from_utf8_lossy(&found);
                assert!(found == *expected, "{command} of\n{layout}\ngave\n{shown}");
            }
        }
    }
}

#[test]
fn guards_change_together_except_for_the_limit_on_nodes_and_those_that_are_off() {
    let guards = |others: &str, nodes: &str| {
        let spec = format!(
            "
  cluster: '*'
  guards:
  - {{name: roots, mode: {others}, cascadingDelete: {{}}}}
  - name: pods
    mode: {others}
    deletionLimit: {{resources: [pods], max: 5, per: 10m}}
  - {{name: unused, mode: off, scaleBeforeDelete: {{}}}}
  - {{name: machines, mode: {nodes}, deletionLimit: {{resources: [nodes], max: 5, per: 10m}}}}
"
        );
        object("Guards", &spec)
    };
    let checkout = Checkout::new();
    checkout.write("linked.yaml", guards("enforce", "enforce"));
    fs::set_permissions(
        checkout.path("linked.yaml"),
        fs::Permissions::from_mode(0o660),
    )
    .unwrap();
    symlink("../../linked.yaml", checkout.path(FILE)).unwrap();
    contains(
        &checkout.edit("observe guards", 0),
        &["admission policy is kept"],
    );
    assert_eq!(checkout.read("linked.yaml"), guards("observe", "observe"));

    let narrowed =
        "metadata: {labels: {app.kubernetes.io/part-of: sluice}}\nspec: {matchResources: {}}\n";
    checkout.write("site/admission.yaml", narrowed);
    contains(
        &checkout.edit("enforce guards", 1),
        &["would lose your matchResources"],
    );
    checkout.write("site/admission.yaml", "");
    let printed = checkout.edit("enforce guards", 0);
    contains(&printed, &["default/machines keeps observing"]);
    assert_eq!(checkout.read("linked.yaml"), guards("enforce", "observe"));
    contains(
        &checkout.read("site/admission.yaml"),
        &["validationActions: [Deny]"],
    );
    let metadata = fs::metadata(checkout.path("linked.yaml")).unwrap();
    assert_eq!(metadata.permissions().mode() & 0o777, 0o660);
}

#[test]
fn a_refusal_names_its_cause_and_changes_no_file() {
    let checkout = Checkout::new();
    let overload = object("OverloadPolicy", " {cluster: prod, mode: observe}\n");
    checkout.write("site/rules/overload.yaml", &overload);
    let shared = "
  cluster: prod
  guards:
  - {name: roots, mode: &trial observe, cascadingDelete: {}}
  - {name: nodes, mode: *trial, deletionLimit: {resources: [nodes], max: 5, per: 10m}}
";
    let off = " {cluster: prod, automatic: true, mode: off}";
    let keyless = " {cluster: prod, mode: off}";
    for (feature, kind, spec, cause) in [
        (
            "guards",
            "Guards",
            shared,
            "set `mode: enforce` for guard default/roots there by hand",
        ),
        (
            "cache",
            "CachePolicy",
            off,
            "has `mode: off` in site/rules/edited.yaml",
        ),
        (
            "cache",
            "CachePolicy",
            " {cluster: prod, mode: obsrve}",
            "site/rules/edited.yaml:4",
        ),
        ("cache", "RecycleBin", keyless, "has no CachePolicy"),
        ("bin", "RecycleBin", keyless, "secretsKeyFile"),
        ("pods", "RecycleBin", keyless, "pods have no mode in a file"),
    ] {
        let text = object(kind, spec);
        checkout.write(FILE, &text);
        contains(
            &checkout.edit(&format!("enforce overload {feature}"), 1),
            &[cause],
        );
        assert_eq!(checkout.read(FILE), text);
        assert_eq!(checkout.read("site/rules/overload.yaml"), overload);
    }

    let second = CLUSTER
        .replace("prod", "test")
        .replace("default: true", "hosts: [test.example]");
    checkout.write("site/rules/second.yaml", second);
    checkout.write(
        FILE,
        object("RecycleBin", " {cluster: '*', secretsKeyFile: ../tls/key}"),
    );
    contains(
        &checkout.edit("enforce overload", 1),
        &["(prod, test)", "--cluster"],
    );
    contains(
        &checkout.edit("observe bin --cluster prod", 1),
        &["other clusters too"],
    );
    contains(
        &checkout.edit("observe overload --cluster test", 1),
        &["has no OverloadPolicy"],
    );
    checkout.edit("enforce overload --cluster prod", 0);
    assert_eq!(
        checkout.read("site/rules/overload.yaml"),
        overload.replace("observe", "enforce")
    );
}
