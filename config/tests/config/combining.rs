//! `continue`, `sendTo` alone, and the warning about a hidden ban.

#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

use sluice_config::lint_rules;

/// The warnings or errors of one object for each list of rules.
fn lint(objects: &[&str]) -> Result<Vec<String>, String> {
    let dir = tempfile::tempdir().unwrap();
    for (number, rules) in objects.iter().enumerate() {
        let text = format!(
            "apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: {{name: r{number}}}\n\
             spec: {{cluster: prod, rules: [{rules}]}}\n"
        );
        // Also tests that the case of the extension does not matter.
        std::fs::write(dir.path().join(format!("{number}.YAML")), text).unwrap();
    }
    let rules = lint_rules(dir.path()).map_err(|errors| errors.render())?;
    assert_eq!(rules.rates.len(), objects.len());
    Ok(rules.warnings.iter().map(ToString::to_string).collect())
}

#[test]
fn a_limit_that_overlaps_a_later_ban_gets_a_warning() {
    let wide = "listShape: {clusterWide: true}";
    for (limit, ban, is_hidden) in [
        ("users: [a]", "groups: [g]", true),
        ("users: [a]", "users: [b]", false),
        ("users: [a]", "users: [-a]", false),
        ("users: [a, b]", "users: [-a]", true),
        ("users: ['a*']", "users: ['*z']", true),
        ("users: ['a*']", "users: ['b*']", false),
        ("groups: [g]", "groups: [h]", true),
        ("groups: [g]", "groups: [h, -g]", false),
        ("verbs: [get]", "verbs: [patch]", false),
        ("resources: ['*.apps']", "resources: [deployments]", true),
        ("resources: [pods]", "resources: [pods/exec]", false),
        ("nonResourcePaths: [/x]", "resources: [pods]", false),
        (
            "sourceNetworks: [10.1.0.0/16]",
            "sourceNetworks: [10.0.0.0/8]",
            true,
        ),
        (
            "sourceNetworks: [10.1.0.0/16]",
            "sourceNetworks: [-10.0.0.0/8]",
            false,
        ),
        ("verbs: [list]", wide, true),
        ("verbs: [patch]", wide, false),
        ("namespaces: [ci]", wide, false),
        ("listShape: {clusterWide: false}", wide, false),
    ] {
        let ban = format!("{{name: ban, match: {{{ban}}}, refuse: forbidden}}");
        let rule =
            |more| format!("{{name: slow, match: {{{limit}}}, rate: {{perSecond: 1}}{more}}}");
        let warnings = lint(&[&rule(""), &ban]).unwrap().concat();
        assert_eq!(
            warnings.contains("`ban` of `r1`"),
            is_hidden,
            "{limit} {ban}"
        );
        for more in [", continue: true", ", mode: observe"] {
            assert_eq!(lint(&[&rule(more), &ban]), Ok(Vec::new()));
        }
    }
}

#[test]
fn an_exception_or_allow_list_within_one_object_gets_no_warning() {
    for (admit, ban) in [
        ("exempt: true", "verbs: [list]"),
        ("rate: {perSecond: 1}", ""),
    ] {
        let admit = format!("{{name: a, match: {{users: [a]}}, {admit}}}");
        let ban = format!("{{name: ban, match: {{{ban}}}, refuse: forbidden}}");
        assert_eq!(lint(&[&format!("{admit}, {ban}")]), Ok(Vec::new()));
        assert_eq!(lint(&[&admit, &ban]).unwrap().len(), 1);
    }
}

#[test]
fn only_limits_and_routes_continue() {
    let last = "{name: last, rate: {perSecond: 1}}";
    for (first, error) in [
        ("sendTo: [{subset: s}]", ""),
        ("storedBytes: {perSecond: 1Ki}, continue: true", ""),
        ("storedBytes: {perSecond: 1Ki}", "can never match"),
        (
            "storedBytes: {perSecond: 0Ki}",
            "storedBytes.perSecond is zero",
        ),
        ("sendTo: [{subset: s}], exempt: true", "can never match"),
        ("sendTo: [{subset: s}], continue: false", "always continues"),
        ("exempt: true, continue: true", "cannot continue"),
        ("refuse: busy, continue: true", "cannot continue"),
        ("continue: true", "has no limit"),
    ] {
        let errors = lint(&[&format!("{{name: first, {first}}}"), last]).err();
        assert_eq!(errors.is_none(), error.is_empty(), "{first}: {errors:?}");
        assert!(errors.unwrap_or_default().contains(error), "{first}");
    }
}

#[test]
fn a_ban_without_match_loads_with_a_warning() {
    for (more, warns) in [
        ("", true),
        (", mode: observe", true),
        (", mode: off", false),
        (", match: {}", false),
        (", match: {users: [a]}", false),
    ] {
        let warnings = lint(&[&format!("{{name: ban, refuse: busy{more}}}")]).unwrap();
        assert_eq!(
            warnings.concat().contains("refuses everybody"),
            warns,
            "{more}"
        );
    }
}
