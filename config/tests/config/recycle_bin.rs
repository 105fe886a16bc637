//! `kind: RecycleBin`: its defaults, and the errors for settings that would save nothing.

#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

use std::time::Duration;

use sluice_config::{RuleSet, lint_rules};

fn load(spec: &str) -> Result<RuleSet, String> {
    let dir = tempfile::tempdir().unwrap();
    let text = format!(
        "apiVersion: sluice.io/v1alpha1\nkind: RecycleBin\nmetadata: {{name: b}}\nspec: {{{spec}}}\n"
    );
    std::fs::write(dir.path().join("b.yaml"), text).unwrap();
    lint_rules(dir.path()).map_err(|it| it.render())
}

#[test]
fn a_cluster_is_all_that_a_bin_needs() {
    let rules = load("cluster: prod").unwrap();
    let spec = &rules.bins.first().unwrap().spec;
    assert_eq!(spec.keep_for.get(), Duration::from_secs(72 * 3600));
    assert_eq!(spec.max_size.bytes(), 1 << 30);
    assert!(!spec.required && spec.secrets_key_file.is_none());
}

#[test]
fn mistakes_are_errors_with_advice() {
    for (spec, expected) in [
        ("cluster: local", "name an UpstreamCluster"),
        ("cluster: a, keepFor: 0s", "keepFor is zero"),
        ("cluster: a, maxSize: 1Ki", "at least 1Mi"),
        ("cluster: a, secretsKeyFile: none.key", "cannot be read"),
        ("cluster: a, match: {resources: [pods/log]}", "subresource"),
        ("cluster: a, match: {resources: [secret]}", "`secrets`"),
    ] {
        let error = load(spec).unwrap_err();
        assert!(error.contains(expected), "{spec}: {error}");
    }
}
