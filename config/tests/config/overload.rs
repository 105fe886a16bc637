//! `OverloadPolicy`, and the fields of `RateRules` for expensive lists.

#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

use sluice_config::{RuleSet, lint_rules};

fn load(kind: &str, specs: &[&str]) -> Result<RuleSet, String> {
    let dir = tempfile::tempdir().unwrap();
    for (n, spec) in specs.iter().enumerate() {
        let head =
            format!("apiVersion: sluice.io/v1alpha1\nkind: {kind}\nmetadata: {{name: a{n}}}");
        let file = dir.path().join(format!("{n}.yaml"));
        std::fs::write(file, format!("{head}\nspec: {{{spec}}}\n")).unwrap();
    }
    lint_rules(dir.path()).map_err(|errors| errors.render())
}

#[test]
fn a_policy_needs_only_a_cluster() {
    let rules = load("OverloadPolicy", &["cluster: prod"]).unwrap();
    let spec = &rules.overloads.first().unwrap().spec;
    assert_eq!(spec.max_wait.get().as_secs(), 10);
    assert!(spec.client_breakers.is_none());
}

#[test]
fn writers_are_held_for_memory_only_on_request() {
    use sluice_config::Mode;

    for (keys, expected) in [
        ("", Mode::Observe),
        (", apiserverMemory: {limit: 8Gi}", Mode::Observe),
        (", apiserverMemory: {mode: enforce}", Mode::Enforce),
    ] {
        let rules = load("OverloadPolicy", &[&format!("cluster: prod{keys}")]).unwrap();
        let spec = &rules.overloads.first().unwrap().spec;
        assert_eq!(spec.apiserver_memory.mode, expected, "{keys}");
    }
}

#[test]
fn a_wrong_policy_is_explained() {
    for (specs, expected) in [
        (
            &["cluster: prod", "cluster: prod"][..],
            "second OverloadPolicy",
        ),
        (&["cluster: local"], "not the embedded API server"),
        (
            &["cluster: prod, maxWait: 2m"],
            "maxWait is longer than 60s",
        ),
        (
            &["cluster: prod, systemUsers: []"],
            "`systemUsers` is empty",
        ),
        (&["cluster: prod, clientBreakers: {after: 0s}"], "after"),
        (
            &["cluster: prod, apiserverMemory: {limit: 8Mi}"],
            "apiserverMemory.limit is less than 64Mi",
        ),
    ] {
        let error = load("OverloadPolicy", specs).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn shapes_and_networks_make_a_rule_narrower() {
    let rules = |first: &str, second: &str| {
        let rule = |name, matches| format!("{{name: {name}, match: {{{matches}}}, refuse: busy}}");
        let spec = format!(
            "cluster: prod, rules: [{}, {}]",
            rule("a", first),
            rule("b", second)
        );
        load("RateRules", &[&spec])
    };
    for narrow in [
        "listShape: {unpaged: true}",
        "sourceNetworks: [10.0.0.0/8, -10.0.0.1]",
    ] {
        assert!(rules(narrow, "").is_ok());
        assert!(rules("", narrow).unwrap_err().contains("can never match"));
    }
}

#[test]
fn a_wrong_rule_is_explained() {
    for (rule, expected) in [
        (
            "message: no, exempt: true",
            "has a `message` but no limit or `refuse`",
        ),
        ("bytes: {perSecond: 0B}", "bytes.perSecond is zero"),
        ("refuse: busy, cost: {perSecond: 1}", "combines `refuse`"),
        (
            "refuse: busy, match: {verbs: [get], listShape: {}}",
            "applies only to lists",
        ),
        (
            "refuse: busy, match: {sourceNetworks: [10.0.0.1/8]}",
            "write 10.0.0.0/8",
        ),
    ] {
        let spec = format!("cluster: prod, rules: [{{name: a, {rule}}}]");
        let error = load("RateRules", &[&spec]).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
