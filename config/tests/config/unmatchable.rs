//! Terms and files that can have no effect are warnings.

#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

use std::fs;

use sluice_config::lint_rules;

fn warnings(kind: &str, spec: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let text = format!(
        "apiVersion: sluice.io/v1alpha1\nkind: {kind}\nmetadata: {{name: a}}\nspec: {{cluster: '*', {spec}}}\n"
    );
    fs::write(dir.path().join("a.yaml"), text).unwrap();
    let warnings = lint_rules(dir.path()).unwrap().warnings.into_iter();
    warnings.map(|warning| warning.message).collect()
}

#[test]
fn an_http_method_in_place_of_a_verb_is_reported() {
    let of = |terms: &str| {
        let rules = format!("rules: [{{name: a, exempt: true, match: {{{terms}}}}}]");
        warnings("RateRules", &rules)
    };
    assert!(of("verbs: [post]").starts_with("verb `post` matches no"));
    assert!(of("verbs: [get, put], resources: [pods]").starts_with("verb `put`"));
    assert!(of("verbs: [-post]").starts_with("verb `post`"));
    assert_eq!(of("verbs: [create, post]"), "");
    assert_eq!(of("verbs: [post], nonResourcePaths: ['*']"), "");
}

#[test]
fn a_change_window_on_a_path_through_a_list_is_reported() {
    let of = |field: &str| {
        let guards = "guards: [{name: a, changeWindow: {fields: [FIELD], timeZone: UTC, \
            windows: [{from: '09:00', to: '17:00'}]}}]";
        warnings("Guards", &guards.replace("FIELD", field))
    };
    assert!(of("spec.template.spec.containers.image").ends_with("`containers` is a list"));
    assert!(of("spec.containers.0.env.value").ends_with("`env` is a list"));
    assert_eq!(of("image, spec.containers, spec.containers.0.image"), "");
}

#[test]
fn yaml_in_a_subdirectory_is_reported_unless_that_is_hidden() {
    let dir = tempfile::tempdir().unwrap();
    for file in ["a/x.yaml", "b/c/x.yml", "..data/x.yaml", "tls/ca.crt"] {
        let file = dir.path().join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "").unwrap();
    }
    std::os::unix::fs::symlink(".", dir.path().join("tls/loop")).unwrap();
    // A file that is linked into the directory is read.
    fs::create_dir(dir.path().join("linked")).unwrap();
    fs::write(dir.path().join("linked/x.yaml"), "# no rules").unwrap();
    std::os::unix::fs::symlink("linked/x.yaml", dir.path().join("x.yaml")).unwrap();
    let warnings = lint_rules(dir.path()).unwrap().warnings.into_iter();
    let files = Vec::from_iter(warnings.map(|warning| warning.file));
    assert_eq!(
        files,
        ["a/x.yaml", "b/c/x.yml"].map(|file| dir.path().join(file))
    );
}

#[test]
fn a_guard_for_an_impossible_namespace_is_reported() {
    let guards = "guards: [{name: a, match: {namespaces: [Prod]}, cascadingDelete: {}}]";
    assert_eq!(
        warnings("Guards", guards),
        "\"Prod\" can match no namespace"
    );
}

#[test]
fn a_caller_that_cannot_exist_is_reported() {
    let group = "is a group, not a user";
    let user = "is a user, not a group";
    let account = "names no service account";
    for (key, term, problem) in [
        ("users", "system:masters", Some(group)),
        ("users", "-system:nodes", Some(group)),
        ("users", "system:serviceaccounts:ops", Some(group)),
        ("users", "system:serviceaccount:ops", Some(account)),
        ("users", "system:serviceaccount:ops:", Some(account)),
        ("groups", "system:serviceaccount:ops", Some(user)),
        ("groups", "system:node:*", Some(user)),
        ("users", "system:serviceaccount:ops:agent", None),
        ("users", "system:serviceaccount:ops*", None),
        ("users", "system:node:a", None),
        ("groups", "system:masters", None),
        ("groups", "system:serviceaccounts:ops", None),
    ] {
        let name = term.trim_start_matches('-');
        let expected = problem.map_or_else(String::new, |problem| format!("{name:?} {problem}"));
        let matches = format!("match: {{{key}: ['{term}']}}");
        let rules = format!("rules: [{{name: a, exempt: true, {matches}}}]");
        assert_eq!(warnings("RateRules", &rules), expected);
        let guards = format!("guards: [{{name: a, cascadingDelete: {{}}, {matches}}}]");
        assert_eq!(warnings("Guards", &guards), expected);
        assert_eq!(warnings("RecycleBin", &matches), expected);
    }
}
